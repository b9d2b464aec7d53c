"""A replay runs in batches at a limited rate and visits each dead letter once."""

from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest
from sqlalchemy import text

from pillarbox import Event, Outbox, install
from pillarbox.core.relay.sql.repair.failures import FailureFilter
from pillarbox.core.relay.sql.store import SqlStore
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.connections.transactions import Transactions
from pillarbox.ops.repair.actions import BATCH_SIZE, apply, take_snapshot
from pillarbox.ops.sql.failures import Owner
from tests.support.store.harness import ManualRelay, park


class ManualClock:
    """A clock that advances only when `wait` is called."""

    def __init__(self) -> None:
        self.seconds, self.waits = 0.0, list[float]()

    def now(self) -> datetime:
        return datetime.fromtimestamp(self.seconds, UTC)

    def monotonic(self) -> float:
        return self.seconds

    def wait(self, seconds: float) -> None:
        self.waits.append(seconds)
        self.seconds += seconds


DeadLetters = tuple[Transactions, Callable[[], None]]


@pytest.fixture
def dead_letters(tmp_path: Path) -> Iterator[DeadLetters]:
    """Create 500 dead letters. Yield the database and a function that makes all replayed events fail again."""
    engine = create_own_engine(f"sqlite:///{tmp_path / 'a.db'}")
    install(engine)
    outbox = Outbox(bind=engine)
    relay = ManualRelay(SqlStore(engine, relay_id="r", lease=60)).enter()

    def fail_all() -> None:
        relay.store.move_due(relay.leases, 1_000)
        relay.settle(parked=[park(delivery, "DEAD") for delivery in relay.read()])

    with engine.begin() as connection:
        for n in range(500):
            outbox.add(connection, Event({"n": n}, type="a" if n % 2 else "b", aggregate=("x", n)), to="t")
    fail_all()
    yield Transactions(engine), fail_all
    engine.dispose()


def replay_all(transactions: Transactions, selection: FailureFilter, **options: object) -> Iterator[int]:
    snapshot = take_snapshot(Owner(transactions), selection)[0]
    return (batch.changed for batch in apply(transactions, snapshot, "replay", by="me", reason="", **options))


def test_a_rate_of_100_takes_5_seconds_for_500(dead_letters: DeadLetters) -> None:
    clock = ManualClock()
    assert list(replay_all(dead_letters[0], FailureFilter(), rate=100, clock=clock, sleep=clock.wait)) == [
        100,
        100,
        100,
        100,
        100,
    ]
    assert clock.seconds == pytest.approx(5)


def test_unlimited_rate_never_waits_and_keeps_batches_bounded(dead_letters: DeadLetters) -> None:
    clock = ManualClock()
    moved = list(replay_all(dead_letters[0], FailureFilter(), rate=0, clock=clock, sleep=clock.wait))
    assert (sum(moved), max(moved), clock.waits) == (500, BATCH_SIZE, [])


def test_dead_letters_that_fail_again_during_a_replay_are_not_replayed_twice(dead_letters: DeadLetters) -> None:
    transactions, fail_all = dead_letters
    moved = 0
    for batch in replay_all(transactions, FailureFilter(event_type="a"), rate=0):
        moved += batch
        fail_all()
    assert moved == 250
    twice = "SELECT 1 FROM pillarbox_repair GROUP BY id HAVING COUNT(*) > 1"
    assert transactions.read(lambda c: c.execute(text(twice)).all()) == []
    assert len(take_snapshot(Owner(transactions), FailureFilter())[0]) == 500


def test_stopping_a_replay_early_leaves_the_remaining_dead_letters(dead_letters: DeadLetters) -> None:
    transactions, _ = dead_letters
    batches = replay_all(transactions, FailureFilter(), rate=0)
    assert next(batches) == BATCH_SIZE
    batches.close()
    assert len(take_snapshot(Owner(transactions), FailureFilter())[0]) == 500 - BATCH_SIZE


def test_a_rate_below_one_still_moves_one_at_a_time(dead_letters: DeadLetters) -> None:
    clock = ManualClock()
    batches = replay_all(dead_letters[0], FailureFilter(), rate=0.5, clock=clock, sleep=clock.wait)
    assert [next(batches) for _ in range(3)] == [1, 1, 1]
    assert clock.seconds == pytest.approx(4)
