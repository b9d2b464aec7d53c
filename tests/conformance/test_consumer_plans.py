"""The hold check and the parking statements read only the rows they need, even without current statistics."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from sqlalchemy import Connection

from pillarbox.core.consumer.parking.early_retries import schedule_similar
from pillarbox.core.inbox import operator_actions, parking
from pillarbox.core.inbox.claims import PAGE_SIZE, Claimant, Release
from pillarbox.core.inbox.deduplication_sql import start_records_with_lock_timeout
from pillarbox.core.inbox.operator_actions import Operator
from pillarbox.core.inbox.parking import Failure, NewEvent
from pillarbox.db.dialects import dialect_of
from pillarbox.db.raw_sql import chunked
from pillarbox.db.schema import inbox_metadata
from tests.support.consumer.shared_database import shared_database

EVENTS = 10_000
LONG_KEY = 0
"""The hash of the key that has 10,000 events. The hashes from 1 to 10,000 have one event each."""

CLAIMANT = Claimant("stock", ["orders"], "token", 30.0, skip_locked=False)
FAILURE = Failure("down", 1, 3600.0, fingerprint=1, min_delay=0)

pytestmark = pytest.mark.services


def new_event(key_hash: int, event_id: str, failure: Failure | None = None) -> NewEvent:
    return NewEvent(key_hash, event_id, "orders", "", "key", {}, b"{}", failure)


@pytest.fixture(scope="module", params=["postgres", "mysql"])
def connection(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Connection]:
    with shared_database(request, request.param, tmp_path_factory) as engine, engine.connect() as connection:
        connection.execution_options(isolation_level="READ COMMITTED")
        events = [new_event(LONG_KEY, f"long-{n}") for n in range(EVENTS)]
        events += [new_event(n, f"short-{n}", FAILURE) for n in range(1, EVENTS + 1)]
        for chunk in chunked(events, 400):
            parking.park(connection, "stock", chunk)
        connection.commit()
        yield connection


@contextmanager
def reads_at_most(connection: Connection, limit: int, *, writes: bool = True) -> Iterator[None]:
    """Assert on the server's count of the rows that the block reads, and roll the block back."""

    def count_rows() -> int:
        if connection.dialect.name == "mysql":
            return sum(int(count) for _, count in connection.exec_driver_sql("SHOW STATUS LIKE 'Handler_read%%'"))
        sql = (
            "SELECT SUM(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class"
            " WHERE starts_with(relname, 'pillarbox_inbox_')"
        )
        return int(connection.exec_driver_sql(sql).scalar_one())

    try:
        if writes:  # as InboxConnection.write() does
            connection.exec_driver_sql(dialect_of(connection).limit_transaction(lock_wait=5, idle=600).apply)
        for table in inbox_metadata.tables:  # MySQL also counts the dictionary rows that it reads to open a table.
            connection.exec_driver_sql(f"SELECT 1 FROM {table} LIMIT 0")
        before = count_rows()
        yield
        assert 0 < count_rows() - before <= limit
    finally:
        connection.rollback()


@pytest.mark.long
@pytest.mark.parametrize("key_hash", [LONG_KEY, 5_000, EVENTS + 1])
def test_parking_does_not_scan(connection: Connection, key_hash: int) -> None:
    with reads_at_most(connection, 50):
        assert parking.park(connection, "stock", [new_event(key_hash, "new")]).stored == {"new"}


@pytest.mark.parametrize("key_hash", [LONG_KEY, 5_000])
def test_hold_check_does_not_scan(connection: Connection, key_hash: int) -> None:
    with reads_at_most(connection, 50, writes=False):
        hashes = [parking.hash_event_id("a"), key_hash]
        assert not start_records_with_lock_timeout(connection, "stock", ["a"], 600, unless_held=hashes)
        assert not start_records_with_lock_timeout(connection, "stock", ["a", "b"], 600, unless_held=hashes * 2)
        assert parking.find_holds(connection, "stock", hashes) == {key_hash}


def test_finding_due_holds_does_not_scan(connection: Connection) -> None:
    with reads_at_most(connection, 50, writes=False):
        assert CLAIMANT.find_next(connection, 5, excluded=[1, 2])[0][0] == LONG_KEY


@pytest.mark.parametrize(("key_hash", "events"), [(LONG_KEY, PAGE_SIZE), (5_000, 1)])
def test_claiming_and_releasing_do_not_scan(connection: Connection, key_hash: int, events: int) -> None:
    with reads_at_most(connection, 50 + 7 * events):  # MySQL also counts each row of the DELETE's list of keys.
        (hold,) = CLAIMANT.claim(connection, [key_hash], lambda _: 0.0, PAGE_SIZE)
        *finished, failed = (event.event_id for event in hold.events)
        assert CLAIMANT.renew(connection, [key_hash]) == ({key_hash}, set())
        assert CLAIMANT.release(connection, [Release(key_hash, finished, (failed, FAILURE))])[0] == {failed}
    assert len(hold.events) == events


def test_counting_shared_events_does_not_scan(connection: Connection) -> None:
    with reads_at_most(connection, 100):
        parking.park(connection, "stock", [new_event(LONG_KEY, "new")], is_shared=True)
        assert CLAIMANT.count_shared_events(connection, most_per_key=200) == 200


def test_scheduling_early_retries_does_not_scan(connection: Connection) -> None:
    with reads_at_most(connection, 50):
        schedule_similar(connection, CLAIMANT, fingerprint=1, max_attempts=2, count=2)


@pytest.mark.parametrize("event_id", ["long-0", "short-5000"])
def test_discarding_does_not_scan(connection: Connection, event_id: str) -> None:
    with reads_at_most(connection, 50):
        assert operator_actions.act(connection, "stock", [event_id], "discard", Operator("ann", "")) == [event_id]
