"""Plugins that all tests share, and an alarm that none of them may set off."""

import gc
import logging
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import hypothesis
import pytest

pytest_plugins = ["tests.matrix", "tests.services_fixtures", "tests.tiers"]

# By default, Hypothesis fails a test whose examples are slow. That depends on how busy the machine is.
hypothesis.settings.register_profile("untimed", deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow])
hypothesis.settings.load_profile("untimed")


def pytest_configure() -> None:
    # A background job starts with SIGINT ignored, and so would every process that a test means to interrupt.
    signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_collection_finish() -> None:
    """Thousands of tests and all their imports stay for good: the collector need not stop each test to walk them."""
    gc.freeze()
    os.environ.setdefault("PYTHONPATH", str(Path(__file__).parent / "children"))


class _Alarms(logging.Handler):
    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.heard: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        if "below the watermark" in record.getMessage():
            self.heard.append(record.getMessage())


@pytest.fixture(autouse=True)
def no_event_is_below_a_watermark(request: pytest.FixtureRequest) -> Iterator[None]:
    """It would be sent behind later ones of its key. Tests that provoke it are marked ``marks_go_wrong``."""
    log, alarms = logging.getLogger("pillarbox.relay"), _Alarms()
    log.addHandler(alarms)
    yield
    log.removeHandler(alarms)
    assert not alarms.heard or request.node.get_closest_marker("marks_go_wrong"), alarms.heard
