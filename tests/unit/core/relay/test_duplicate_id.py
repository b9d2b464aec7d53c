"""Two relays with the same ID: a crashed predecessor is waited for, and of two running relays, one exits."""

from __future__ import annotations

import threading

import pytest

from pillarbox.core.relay.leases import DuplicateIdDetector
from pillarbox.core.relay.store import Members, PartitionState
from pillarbox.errors import DuplicateRelayIdError
from services.waiting import wait_until
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.memory_store.outbox import MemoryOutbox
from tests.support.relay.in_memory import make_relay

LEASE = 60.0


def members(**free_in: float | None) -> Members:
    """Return a membership in which each partition of relay a has the given seconds left, or None if it is free."""
    states = [PartitionState(int(name[1:]), "a", seconds is None, seconds or 0.0) for name, seconds in free_in.items()]
    return Members(["a"], states)


def test_crashed_predecessor_is_waited_for_until_its_leases_expire() -> None:
    detector = DuplicateIdDetector("a", LEASE)
    for now in range(60):
        assert detector.check(members(p0=60.0 - now, p1=60.0 - now), set(), now) == "waiting"
    assert detector.partitions == [0, 1]
    assert detector.check(members(p0=None, p1=None), set(), 60.0) == "none"


def test_predecessor_with_a_longer_lease_is_waited_for_accordingly() -> None:
    detector = DuplicateIdDetector("a", LEASE)
    assert [detector.check(members(p0=600.0 - now), set(), now) for now in (0.0, 300.0, 599.0)] == ["waiting"] * 3


def test_relay_that_keeps_renewing_its_leases_is_a_duplicate() -> None:
    detector = DuplicateIdDetector("a", LEASE)
    results = [detector.check(members(p0=55.0), set(), float(now)) for now in range(0, 100, 10)]
    assert results == ["waiting"] * 10
    assert detector.check(members(p0=55.0), set(), 91.0) == "duplicate"


@pytest.mark.parametrize(("mine", "finding"), [({2}, "duplicate"), ({2, 3}, "duplicate"), ({2, 3, 4}, "waiting")])
def test_duplicate_with_fewer_partitions_exits(mine: set[int], finding: str) -> None:
    detector = DuplicateIdDetector("a", LEASE)
    detector.check(members(p0=55.0, p1=55.0), mine, 0.0)
    assert detector.check(members(p0=55.0, p1=55.0), mine, 91.0) == finding


def test_of_two_duplicates_with_equally_many_partitions_exactly_one_exits() -> None:
    for mine, finding in (({1}, "waiting"), ({2}, "duplicate")):
        detector = DuplicateIdDetector("a", LEASE)
        detector.check(members(p1=55.0, p2=55.0), mine, 0.0)
        assert detector.check(members(p1=55.0, p2=55.0), mine, 91.0) == finding


def test_second_relay_with_the_same_id_exits_and_the_first_continues() -> None:
    outbox = MemoryOutbox()
    first, second = (make_relay(outbox, MemoryPublisher(), "a", lease=0.6, broker_timeout=0.2) for _ in range(2))
    raised: list[BaseException] = []

    def run() -> None:
        try:
            second.run()
        except DuplicateRelayIdError as error:
            raised.append(error)

    with first.running():
        wait_until(lambda: first.stats.partitions == 16)
        thread = threading.Thread(target=run)
        thread.start()
        thread.join(60)
        assert not thread.is_alive()
        assert [error.code for error in raised] == ["PB-034"]
        assert first.stats.partitions == 16
