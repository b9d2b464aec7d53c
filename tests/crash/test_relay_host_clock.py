"""Leases use only the database's clock, so relays work even if their hosts' clocks are an hour off."""

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from pillarbox.events.partitions import PARTITIONS
from services.apt import unpack
from services.layout import Layout
from services.waiting import wait_until
from tests.support.relay.process_harness import RelayHarness

pytestmark = pytest.mark.matrix("each_case")


@pytest.fixture(scope="session")
def libfaketime() -> Path:
    """Unpack Debian's libfaketime into the download cache, so that it does not have to be installed."""
    return next(unpack(Layout.of_checkout(), ["libfaketime"], "libfaketime").rglob("libfaketimeMT.so.1"))


@pytest.fixture(params=["postgres", pytest.param("mysql", marks=pytest.mark.long)])
def harness(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[RelayHarness]:
    harness = RelayHarness(request.getfixturevalue(f"{request.param}_url"), "orders", tmp_path)
    yield harness
    harness.close()


def test_relays_with_wrong_clocks_share_and_take_over_partitions(harness: RelayHarness, libfaketime: Path) -> None:
    broker = f"database+sqlite:///{harness.folder / 'log.db'}"

    def relay(name: str, shift: str):  # type: ignore[no-untyped-def]
        env = {"LD_PRELOAD": str(libfaketime), "FAKETIME": shift, "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
        return harness.relay(name, broker, lease=3.0, timeout=1.0, env=env)

    with relay("ahead", "+1h") as ahead, relay("behind", "-1h"):
        with harness.load(0.05):
            wait_until(
                lambda: harness.owned_by("ahead") == harness.owned_by("behind") == PARTITIONS // 2, 30, "sharing"
            )
            ahead.process.send_signal(signal.SIGKILL)
            wait_until(lambda: harness.owned_by("behind") == PARTITIONS, 60, "the takeover")
        wait_until(lambda: harness.waiting() == 0, 20, "an empty outbox")
    assert harness.sent() == harness.scalar("SELECT COUNT(*) FROM pillarbox_event")
    assert harness.scalar("SELECT COUNT(*) FROM pillarbox_parked") == 0
