from collections.abc import Iterator

import pytest

from tests.support.ops.doctor import DoctorHarness


@pytest.fixture
def doctor(database_url: str) -> Iterator[DoctorHarness]:
    harness = DoctorHarness(database_url)
    yield harness
    harness.engine.dispose()
