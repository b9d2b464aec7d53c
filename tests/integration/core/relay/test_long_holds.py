"""Large numbers of held events are parked in bulk, do not delay other keys, and are released in order."""

import resource
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count as count_up
from itertools import islice

import pytest
from sqlalchemy import Engine
from sqlalchemy import event as sqlalchemy_event

from pillarbox.brokers.publishing import Rejected
from pillarbox.core.outbox.sql import insert
from pillarbox.core.relay.runner import RelayRunner
from pillarbox.core.relay.sql.store import SqlStore
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.events.partitions import hash_of, partition_of
from services.waiting import wait_until
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.relay.process_harness import RelayHarness
from tests.support.relay.running import find_delivery_problems, running_relay, settings
from tests.support.store.harness import event

pytestmark = pytest.mark.matrix("each_case")

KIB_PER_MIB = 1024
EVENTS = 1_000
LONG_ERRORS = 200
SMALL_PACKET = 1024 * 1024


def add_events(harness: RelayHarness, key: str, count: int, payload: bytes = b"{}") -> None:
    for start in range(0, count, 1_000):
        rows = [
            insert.build_row(event(key=key, payload=payload, destination="orders"), ())
            for _ in range(min(1_000, count - start))
        ]
        with harness.database.engine.begin() as connection:
            insert.insert(connection, rows)


@pytest.mark.timeout(600)
@pytest.mark.parametrize("count", [5_000, pytest.param(100_000, marks=pytest.mark.long)])
def test_events_behind_a_dead_letter_are_parked_and_released_in_order(
    harness: RelayHarness, broker: MemoryPublisher, count: int
) -> None:
    """Events are parked and released in bulk, not with a statement each, and other keys are still published."""
    broker.answer = lambda message: (
        Rejected("no", scope="event", certain=True) if message.payload == b"poison" else None
    )
    add_events(harness, "k", 1, b"poison")
    add_events(harness, "k", count)
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    with writes_of_relays() as writes, running_relay(harness.url, broker) as active_relay:
        wait_until(lambda: active_relay.stats.held > 0, 20, "parking")
        harness.add("other")
        wait_until(lambda: any(message.key == "other" for message in broker.arrived), 20, "another key")
        wait_until(
            lambda: harness.scalar("SELECT COUNT(*) FROM pillarbox_parked WHERE state = 'HELD'") == count,
            120,
            "parking",
        )
        broker.answer = None
        assert harness.database.replay_dead() == 1
        wait_until(lambda: harness.waiting() == 0, 120, "draining")
    assert find_delivery_problems(harness, broker) == []
    assert (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) / KIB_PER_MIB < 150
    assert 0 < len(writes) < count / 10


@contextmanager
def writes_of_relays() -> Iterator[list[str]]:
    """Collect the statements with which relays change ``pillarbox_parked`` or ``pillarbox_ready``."""
    writes: list[str] = []

    def record(_connection: object, _cursor: object, statement: str, *_: object) -> None:
        is_write = any(verb in statement for verb in ("INSERT", "DELETE", "UPDATE pillarbox_"))
        if is_write and ("pillarbox_parked" in statement or "pillarbox_ready" in statement):
            writes.append(statement)

    sqlalchemy_event.listen(Engine, "before_cursor_execute", record)
    try:
        yield writes
    finally:
        sqlalchemy_event.remove(Engine, "before_cursor_execute", record)


@contextmanager
def statements_of_relays() -> Iterator[list[str]]:
    """Collect the statements that all threads except the test's own execute inside the block."""
    test_thread = threading.current_thread()
    executed: list[str] = []

    def record(_connection: object, _cursor: object, statement: str, *_: object) -> None:
        if threading.current_thread() is not test_thread:
            executed.append(statement)

    sqlalchemy_event.listen(Engine, "before_cursor_execute", record)
    try:
        yield executed
    finally:
        sqlalchemy_event.remove(Engine, "before_cursor_execute", record)


def test_crash_tracking_needs_no_write_per_event(harness: RelayHarness, broker: MemoryPublisher) -> None:
    """The in-flight marker is written with the previous settlement, so it costs only a few writes per batch."""
    with running_relay(harness.url, broker, batch=500) as active_relay:
        add_events(harness, "warm", 10)
        wait_until(lambda: harness.sent() == 10)
        with statements_of_relays() as executed:
            for start in range(0, 5_000, 100):
                with harness.database.engine.begin() as connection:
                    messages = [event(key=f"k{n}", destination="orders") for n in range(start, start + 100)]
                    insert.insert(connection, [insert.build_row(message, ()) for message in messages])
            wait_until(lambda: harness.sent() == 5_010)
            calls = broker.calls
    assert active_relay.stats.sent == 5_010
    writes = [
        sql for sql in executed if not sql.lstrip().upper().startswith(("SELECT", "BEGIN", "COMMIT", "SET", "START"))
    ]
    assert writes
    print(f"{len(writes)} writing statements for 5,000 events in {calls} batches")
    assert not [sql for sql in writes if "isolated_attempts" in sql and "UPDATE pillarbox_ready" in sql]
    partition_updates = [sql for sql in writes if sql.lstrip().startswith("UPDATE") and "pillarbox_partition" in sql]
    assert len(partition_updates) <= 2 * calls + 60  # the settlements and renewals, and once for each partition


@pytest.mark.fault  # While its long statements run, MySQL 9.7 cannot list its sessions for any other test.
def test_thousand_events_are_parked_with_few_statements_of_limited_size(harness: RelayHarness) -> None:
    reason = "'\\ü€𝄞" * 400  # 2,000 characters, the maximum that is stored
    accepted_key, *others = islice(
        (key for key in map(str, count_up()) if partition_of_key(key) == partition_of_key("k")), LONG_ERRORS + 1
    )
    harness.add(
        *(["k"] * (EVENTS - LONG_ERRORS)), *others, accepted_key
    )  # all in one partition, and therefore in one batch
    broker = MemoryPublisher(
        lambda message: (
            None
            if message.key == accepted_key
            else Rejected(reason if message.key != "k" else "no", scope="event", certain=True)
        )
    )
    engine = create_own_engine(harness.database.url, pool_size=2)
    parked: list[int] = []
    sqlalchemy_event.listen(
        engine, "after_cursor_execute", lambda c, cursor, sql, *rest: parked.extend(park_statement_sizes(cursor, sql))
    )
    RelayRunner(SqlStore(engine, relay_id="a", lease=3.0), broker, settings()).run(until_empty=True)
    states = dict(harness.rows("SELECT state, COUNT(*) FROM pillarbox_parked GROUP BY state"))
    assert states == {"DEAD": LONG_ERRORS + 1, "HELD": EVENTS - LONG_ERRORS - 1}
    assert harness.scalar("SELECT MAX(CHAR_LENGTH(error)) FROM pillarbox_parked") >= 1_900
    if not harness.database.is_postgres:
        assert max(parked) < SMALL_PACKET
        assert len(parked) <= 4


def partition_of_key(key: str) -> int:
    return partition_of(hash_of(key))


def park_statement_sizes(cursor: object, sql: str) -> list[int]:
    """Return the statement's size in bytes as a one-element list if it parks rows, and an empty list otherwise."""
    sent = getattr(cursor, "_executed", None)  # an attribute of PyMySQL
    if not sql.startswith("INSERT INTO pillarbox_parked") or sent is None:
        return []
    return [len(sent if isinstance(sent, bytes) else sent.encode())]
