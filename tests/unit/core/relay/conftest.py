"""Fixtures for all relay unit tests."""

import pytest

from pillarbox.core.relay import crash_recovery
from tests.support.relay.parts import RelayParts


@pytest.fixture(autouse=True)
def short_crash_recovery(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the warm-up of crash recovery, and lengthen the window in which a crash is attributed to an event.

    With a lease of 6 s, a relay runs for 60 ms (then 120 and 240 ms) before it publishes a suspect in isolation. The
    window is a whole lease, so that the tests also pass on a busy machine.
    """
    monkeypatch.setattr(crash_recovery, "WARMUP_FRACTION", 0.01)
    monkeypatch.setattr(crash_recovery, "BLAME_WINDOW_FRACTION", 1.0)


@pytest.fixture
def relay() -> RelayParts:
    return RelayParts()
