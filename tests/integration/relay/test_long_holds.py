"""Very many events that wait: parked by few statements, out of the way of others, and drained in order."""

import resource
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count as count_up
from itertools import islice

import pytest
from sqlalchemy import Engine
from sqlalchemy import event as sqlalchemy_event

from pillarbox.brokers.memory.publisher import MemoryPublisher
from pillarbox.brokers.publishing import Rejected
from pillarbox.db.engines import relay_engine
from pillarbox.events.partitions import hash_of, partition_of
from pillarbox.outbox.sql import insert
from pillarbox.relay.loop import RelayLoop
from pillarbox.relay.polling.store import PollingStore
from pillarbox_lab.conformance.store_harness import event
from tests.crash.relay_harness import Lab
from tests.integration.relay.working import relay, settings, wrong
from tests.waiting import wait_until

MIB = 1024
EVENTS = 1_000
LONG = 200
SMALL_PACKET = 1024 * 1024


def written(lab: Lab, key: str, count: int, payload: bytes = b"{}") -> None:
    for start in range(0, count, 1_000):
        rows = [
            insert.build_row(event(key=key, payload=payload, destination="orders"), ())
            for _ in range(min(1_000, count - start))
        ]
        with lab.world.engine.begin() as connection:
            insert.insert(connection, rows)


@pytest.mark.timeout(600)
@pytest.mark.parametrize("count", [5_000, pytest.param(100_000, marks=pytest.mark.long)])
def test_successors_of_a_dead_event_are_parked_and_drained_in_order(
    lab: Lab, broker: MemoryPublisher, count: int
) -> None:
    """Events are parked and released in bulk, not with a statement each, and other keys are still published."""
    broker.answer = lambda one: Rejected("no", permanent=True) if one.payload == b"poison" else None
    written(lab, "k", 1, b"poison")
    written(lab, "k", count)
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    with writes_of_relays() as writes, relay(lab.url, broker) as one:
        wait_until(lambda: one.stats.held > 0, 20, "parking")
        lab.add("other")
        wait_until(lambda: any(message.key == "other" for message in broker.arrived), 20, "another key")
        wait_until(lambda: lab.one("SELECT COUNT(*) FROM outbox_parked WHERE state = 'HELD'") == count, 120, "parking")
        broker.answer = None
        assert lab.world.replay_dead() == 1
        wait_until(lambda: lab.waiting() == 0, 120, "draining")
    assert wrong(lab, broker) == []
    assert (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) / MIB < 150
    assert 0 < len(writes) < count / 10


@contextmanager
def writes_of_relays() -> Iterator[list[str]]:
    """Collect the statements with which relays change ``outbox_parked`` or ``outbox_ready``."""
    writes: list[str] = []

    def record(_connection: object, _cursor: object, statement: str, *_: object) -> None:
        is_write = any(verb in statement for verb in ("INSERT", "DELETE", "UPDATE outbox_"))
        if is_write and ("outbox_parked" in statement or "outbox_ready" in statement):
            writes.append(statement)

    sqlalchemy_event.listen(Engine, "before_cursor_execute", record)
    try:
        yield writes
    finally:
        sqlalchemy_event.remove(Engine, "before_cursor_execute", record)


@contextmanager
def statements(one: object) -> Iterator[list[str]]:
    """Everything that a relay's store executes inside the block."""
    engine = one._store._engine  # type: ignore[attr-defined]
    found: list[str] = []

    def note(_connection, _cursor, statement, *_) -> None:  # type: ignore[no-untyped-def]
        found.append(statement)

    sqlalchemy_event.listen(engine, "before_cursor_execute", note)
    yield found
    sqlalchemy_event.remove(engine, "before_cursor_execute", note)


def test_in_normal_running_nothing_is_written_for_crashes(lab: Lab, broker: MemoryPublisher) -> None:
    """How far events were handed out rides on the settlement before: a few writes for a batch, none for an event."""
    with relay(lab.url, broker, batch=500) as one:
        written(lab, "warm", 10)
        wait_until(lambda: lab.sent() == 10)
        with statements(one) as found:
            for start in range(0, 5_000, 100):
                with lab.world.engine.begin() as connection:
                    messages = [event(key=f"k{n}", destination="orders") for n in range(start, start + 100)]
                    insert.insert(connection, [insert.build_row(message, ()) for message in messages])
            wait_until(lambda: lab.sent() == 5_010)
            calls = broker.calls
        assert one.stats.sent == 5_010
    writes = [
        sql for sql in found if not sql.lstrip().upper().startswith(("SELECT", "BEGIN", "COMMIT", "SET", "START"))
    ]
    print(f"{len(writes)} writing statements for 5,000 events in {calls} batches")
    assert not [sql for sql in writes if "claims" in sql and "UPDATE outbox_ready" in sql]
    bounds = [sql for sql in writes if sql.lstrip().startswith("UPDATE") and "outbox_partition" in sql]
    assert len(bounds) <= 2 * calls + 60  # the settlements and renewals, and once for each partition


def test_a_thousand_events_are_parked_by_few_statements_and_long_reasons_by_small_ones(lab: Lab) -> None:
    reason = "'\\ü€𝄞" * 400  # 2,000 characters, the most that is kept
    taken, *others = islice((key for key in map(str, count_up()) if place(key) == place("k")), LONG + 1)
    lab.add(*(["k"] * (EVENTS - LONG)), *others, taken)  # of one partition, and so in one batch
    broker = MemoryPublisher(
        lambda message: (
            None if message.key == taken else Rejected(reason if message.key != "k" else "no", permanent=True)
        )
    )
    engine = relay_engine(lab.world.url, pool_size=2)
    parked: list[int] = []
    sqlalchemy_event.listen(
        engine, "after_cursor_execute", lambda c, cursor, sql, *rest: parked.extend(sizes(cursor, sql))
    )
    RelayLoop(PollingStore(engine, relay_id="a", lease=3.0), broker, settings()).run(until_empty=True)
    states = dict(lab.rows("SELECT state, COUNT(*) FROM outbox_parked GROUP BY state"))
    assert states == {"DEAD": LONG + 1, "HELD": EVENTS - LONG - 1}
    assert lab.one("SELECT MAX(CHAR_LENGTH(error)) FROM outbox_parked") >= 1_900
    if not lab.world.is_postgres:
        assert max(parked) < SMALL_PACKET
        assert len(parked) <= 4


def place(key: str) -> int:
    return partition_of(hash_of(key))


def sizes(cursor: object, sql: str) -> list[int]:
    """Bytes of the statement as it was sent, if it parked rows."""
    sent = getattr(cursor, "_executed", None)  # PyMySQL's
    if not sql.startswith("INSERT INTO outbox_parked") or sent is None:
        return []
    return [len(sent if isinstance(sent, bytes) else sent.encode())]
