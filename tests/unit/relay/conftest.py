"""What the relays of these tests have in common."""

import pytest

from pillarbox.relay import crash_recovery


@pytest.fixture(autouse=True)
def quick_to_judge(monkeypatch: pytest.MonkeyPatch) -> None:
    """With a lease of 6 s, a relay lives for 60 ms before it sends a suspect alone, then for 120 and 240.

    A busy machine has a whole lease to die of it.
    """
    monkeypatch.setattr(crash_recovery, "WARMUP_FRACTION", 0.01)
    monkeypatch.setattr(crash_recovery, "BLAME_WINDOW_FRACTION", 1.0)
