"""A settlement that is repeated because its answer was lost, after an operator has acted on what it wrote."""

from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Protocol

import pytest

from pillarbox.db.engines import relay_engine
from pillarbox.db.migrations.install import install
from pillarbox.events.message import Message
from pillarbox.ops.sql.repair import replay
from pillarbox.outbox.sql import insert
from pillarbox.relay.polling.store import PollingStore
from pillarbox.relay.store import Store
from pillarbox_lab.conformance.store_harness import Owner, hold_on, ordering_key_of, park
from pillarbox_lab.memory_store.outbox import MemoryOutbox
from pillarbox_lab.memory_store.store import MemoryStore

HEAD = Message("e-1", "t", 1, None, None, "k", datetime(2026, 1, 1, tzinfo=UTC), None, "x/y", b"x", "orders", None)


class Place(Protocol):
    """An outbox with the event HEAD in it."""

    store: Store

    def replay(self) -> None: ...


class InMemory:
    def __init__(self) -> None:
        self._outbox = MemoryOutbox()
        self._outbox.add([HEAD])
        self.store: Store = MemoryStore(self._outbox, relay_id="a")

    def replay(self) -> None:
        self._outbox.replay(1)


class OnSqlite:
    def __init__(self, path: Path) -> None:
        self.engine = relay_engine(f"sqlite:///{path / 'outbox.db'}")
        install(self.engine, ["outbox"])
        with self.engine.begin() as connection:
            insert.insert(connection, [insert.build_row(HEAD)])
        self.store: Store = PollingStore(self.engine, relay_id="a", lease=60.0)

    def replay(self) -> None:
        with self.engine.begin() as connection:
            assert replay(connection, ["e-1"], by="test", reason="test") == 1


@pytest.fixture(params=["memory", "sqlite"])
def place(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Place]:
    if request.param == "memory":
        yield InMemory()
        return
    on_sqlite = OnSqlite(tmp_path)
    yield on_sqlite
    on_sqlite.engine.dispose()


def test_it_does_not_hold_again_what_was_replayed_since(place: Place) -> None:
    """Else the key would wait for ever, for a head that nobody has given up."""
    relay = Owner(place.store).enter()
    (head,) = relay.read()
    ordering_key = ordering_key_of(head)
    settlement = relay.settlement(parked=[park(head, "DEAD")], holds=[hold_on(head, "dead")])
    place.store.settle(settlement)
    place.replay()

    place.store.settle(settlement)

    assert [hold.mode for hold in place.store.holds([ordering_key.partition_no], drain_only=False)] == ["drain"]
    assert [one.key for one in place.store.read_parked(ordering_key, 10, 1_000).deliveries] == [head.key]
