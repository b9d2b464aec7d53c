from collections.abc import Iterator

import pytest

from tests.integration.doctor.harness import Patient


@pytest.fixture
def patient(database_url: str) -> Iterator[Patient]:
    harness = Patient(database_url)
    yield harness
    harness.engine.dispose()
