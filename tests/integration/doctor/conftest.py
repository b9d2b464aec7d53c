from collections.abc import Iterator

import pytest

from tests.integration.doctor.harness import Patient


@pytest.fixture
def patient(database_url: str) -> Iterator[Patient]:
    made = Patient(database_url)
    yield made
    made.engine.dispose()
