"""A settlement is repeated because its response was lost, and an operator has acted on its result in between."""

from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Protocol

import pytest

from pillarbox.core.outbox.sql import insert
from pillarbox.core.relay.sql.repair.changes import replay
from pillarbox.core.relay.sql.store import SqlStore
from pillarbox.core.relay.store import Store
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.migrations.install import install
from pillarbox.events.message import Message
from tests.support.databases.migrations import execute
from tests.support.memory_store.outbox import MemoryOutbox
from tests.support.memory_store.store import MemoryStore
from tests.support.store.harness import ManualRelay, hold_on, ordering_key_of, park

HEAD = Message("e-1", "t", 1, None, None, "k", datetime(2026, 1, 1, tzinfo=UTC), None, "x/y", b"x", "orders", None)


class Harness(Protocol):
    """An outbox that contains the event HEAD."""

    store: Store

    def replay(self) -> None: ...


class MemoryHarness:
    def __init__(self) -> None:
        self._outbox = MemoryOutbox()
        self._outbox.add([HEAD])
        self.store: Store = MemoryStore(self._outbox, relay_id="a")

    def replay(self) -> None:
        self._outbox.replay(1)


class SqliteHarness:
    def __init__(self, path: Path) -> None:
        self.engine = create_own_engine(f"sqlite:///{path / 'outbox.db'}")
        install(self.engine, ["outbox"])
        with self.engine.begin() as connection:
            insert.insert(connection, [insert.build_row(HEAD)])
        self.store: Store = SqlStore(self.engine, relay_id="a", lease=60.0)

    def replay(self) -> None:
        with self.engine.begin() as connection:
            assert replay(connection, ["e-1"], by="test", reason="test") == 1


@pytest.fixture(params=["memory", "sqlite"])
def harness(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Harness]:
    if request.param == "memory":
        yield MemoryHarness()
        return
    on_sqlite = SqliteHarness(tmp_path)
    yield on_sqlite
    on_sqlite.engine.dispose()


def test_repeated_settlement_does_not_restore_the_hold_of_a_replayed_event(harness: Harness) -> None:
    """Otherwise the key would be blocked forever by an event that is no longer a dead letter."""
    relay = ManualRelay(harness.store).enter()
    (head,) = relay.read()
    ordering_key = ordering_key_of(head)
    settlement = relay.settlement(parked=[park(head, "DEAD")], holds=[hold_on(head, "dead")])
    harness.store.settle(settlement)
    harness.replay()

    harness.store.settle(settlement)

    assert [hold.mode for hold in harness.store.holds([ordering_key.partition_no], drain_only=False)] == ["drain"]
    assert [delivery.key for delivery in harness.store.read_parked(ordering_key, 10, 1_000).deliveries] == [head.key]


def test_repeated_settlement_of_a_last_retry_does_not_undo_a_replay(harness: Harness) -> None:
    relay = ManualRelay(harness.store).enter()
    (head,) = relay.read()
    partition_nos = [head.key.partition_no]
    relay.settle(parked=[park(head, "RETRY", 0.0)], holds=[hold_on(head, "backoff", 0.0)])
    settlement = relay.settlement(parked_again=[park(head, "DEAD")], holds=[hold_on(head, "dead")])
    harness.store.settle(settlement)
    harness.replay()

    harness.store.settle(settlement)

    assert [hold.mode for hold in harness.store.holds(partition_nos, drain_only=False)] == ["drain"]
    parked = harness.store.read_parked(ordering_key_of(head), 10, 1_000)
    assert [delivery.key for delivery in parked.deliveries] == [head.key]


def test_repeated_settlement_does_not_undo_a_replay_if_both_failures_have_the_same_time(tmp_path: Path) -> None:
    harness = SqliteHarness(tmp_path)
    relay = ManualRelay(harness.store).enter()
    (head,) = relay.read()
    relay.settle(parked=[park(head, "RETRY", 0.0)], holds=[hold_on(head, "backoff", 0.0)])
    settlement = relay.settlement(parked_again=[park(head, "DEAD")], holds=[hold_on(head, "dead")])
    use_one_time = "UPDATE pillarbox_parked SET error_at = '2026-01-01 00:00:00.000'"
    execute(harness.engine, use_one_time)
    harness.store.settle(settlement)
    execute(harness.engine, use_one_time)
    harness.replay()

    harness.store.settle(settlement)

    assert [hold.mode for hold in harness.store.holds([head.key.partition_no], drain_only=False)] == ["drain"]
    harness.engine.dispose()
