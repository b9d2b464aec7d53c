"""The two steps of an inbox record. Each database has its own statements for one event and for a batch."""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from uuid import uuid4

import pytest
from sqlalchemy import Connection, Engine, MetaData, select
from sqlalchemy.exc import DBAPIError, IntegrityError

from pillarbox.core.inbox.sql import parking
from pillarbox.core.inbox.sql.records import (
    ROWS_PER_STATEMENT,
    delete_records,
    find_applied,
    find_unfinished,
    finish_records,
    insert_record,
    insert_records,
    start_records,
    start_records_with_lock_timeout,
    start_records_without_gap_locks,
)
from pillarbox.db.errors import ErrorKind, classify_error
from pillarbox.db.schema import inbox_event
from pillarbox.errors import HandlerEndedTransactionError, InvalidEventError
from tests.support.deadlines import FOREVER
from tests.support.outbox.shop import on_drivers

pytestmark = pytest.mark.matrix("each_case_and_database")

Start = Callable[[Connection, str, Sequence[str]], set[str]]

start_with_timeout = partial(start_records_with_lock_timeout, idle_timeout=FOREVER)

SIZES = [1, 3, ROWS_PER_STATEMENT + 2]
ID_HASH, KEY_HASH = 7, 8


@pytest.fixture
def connection(engine: Engine) -> Iterator[Connection]:
    """A connection whose transaction is rolled back after the test."""
    with engine.connect() as connection:
        if engine.name != "sqlite":
            connection.execution_options(isolation_level="READ COMMITTED")
        yield connection


def list_starts(connection: Connection) -> list[Start]:
    starts: list[Start] = [start_records, start_with_timeout]
    if connection.dialect.name in ("mysql", "mariadb"):
        starts.append(start_records_without_gap_locks)
    return starts


def make_ids(count: int) -> list[str]:
    return [f"e-{number:03}" for number in range(count)]


def read_records(connection: Connection, consumer: str) -> dict[str, str]:
    query = select(inbox_event.c.event_id, inbox_event.c.applied_at).where(inbox_event.c.consumer == consumer)
    return {event_id: "applied" if applied_at else "unfinished" for event_id, applied_at in connection.execute(query)}


def add_hold(connection: Connection, consumer: str, key_hash: int) -> None:
    parking.park(connection, consumer, [parking.NewEvent(key_hash, uuid4().hex, "orders", "", "k", {}, b"")])


# Starting


def test_started_records_are_new_once_and_unfinished(connection: Connection) -> None:
    insert_records(connection, "mail", make_ids(max(SIZES)))

    for start in list_starts(connection):
        for ids in map(make_ids, SIZES):
            consumer = uuid4().hex
            assert start(connection, consumer, ids) == set(ids)
            assert start(connection, consumer, ids[:3]) == set()
            assert read_records(connection, consumer) == dict.fromkeys(ids, "unfinished")


def test_start_leaves_existing_records_as_they_are(connection: Connection) -> None:
    for start in list_starts(connection):
        consumer = uuid4().hex
        insert_record(connection, consumer, "b")
        start_records(connection, consumer, ["c"])

        assert start(connection, consumer, ["b"]) == set()
        assert start(connection, consumer, ["d", "c", "b", "a", "d"]) == {"a", "d"}
        assert start(connection, consumer, ["e", "e"]) == {"e"}
        assert read_records(connection, consumer) == dict.fromkeys("acde", "unfinished") | {"b": "applied"}


def test_new_event_behind_a_full_statement_of_duplicates_is_started(connection: Connection) -> None:
    *duplicates, new_id = make_ids(ROWS_PER_STATEMENT + 1)
    insert_records(connection, "stock", duplicates)

    assert start_with_timeout(connection, "stock", [*duplicates, new_id]) == {new_id}


def test_hold_on_any_hash_starts_no_record(connection: Connection) -> None:
    for held_hash in (ID_HASH, KEY_HASH):
        consumer = uuid4().hex
        add_hold(connection, consumer, held_hash)

        for ids in map(make_ids, SIZES):
            hashes = [1, 2] * (len(ids) - 1) + [ID_HASH, KEY_HASH]
            assert start_with_timeout(connection, consumer, ids, unless_held=hashes) == set()
            assert start_with_timeout(connection, consumer, ids, unless_held=hashes[::-1]) == set()

        assert read_records(connection, consumer) == {}


def test_holds_of_other_keys_and_other_consumers_stop_no_record(connection: Connection) -> None:
    add_hold(connection, "mail", KEY_HASH)

    for ids in map(make_ids, SIZES):
        consumer = uuid4().hex
        add_hold(connection, consumer, 0)

        assert start_with_timeout(connection, consumer, ids, unless_held=[ID_HASH, KEY_HASH] * len(ids)) == set(ids)
        assert start_with_timeout(connection, consumer, ["claimed"]) == {"claimed"}
        assert read_records(connection, consumer) == dict.fromkeys([*ids, "claimed"], "unfinished")


def test_duplicate_is_not_reported_as_new_by_the_statements_that_check_for_holds(connection: Connection) -> None:
    for ids in map(make_ids, SIZES):
        for duplicate in {ids[0], ids[-1]}:
            consumer = uuid4().hex
            insert_record(connection, consumer, duplicate)

            new_ids = start_with_timeout(connection, consumer, ids, unless_held=[ID_HASH, KEY_HASH] * len(ids))

            assert new_ids in (set(), set(ids) - {duplicate})
            assert read_records(connection, consumer) == dict.fromkeys(new_ids, "unfinished") | {duplicate: "applied"}


@on_drivers("postgres-psycopg", "mysql-pymysql", "mariadb-pymysql")
def test_record_that_is_newer_than_the_snapshot_is_a_duplicate(engine: Engine) -> None:
    for level in ["REPEATABLE READ", "SERIALIZABLE"] if engine.name == "postgresql" else ["REPEATABLE READ"]:
        consumer = uuid4().hex
        with engine.connect().execution_options(isolation_level=level) as connection:
            assert read_records(connection, consumer) == {}
            with engine.begin() as other:
                insert_records(other, consumer, ["b", "c"])

            assert not insert_record(connection, consumer, "b")
            assert start_records(connection, consumer, ["a", "c", "d"]) == {"a", "d"}
            assert find_unfinished(connection, consumer, ["a", "d"]) == {"a", "d"}


def test_trailing_space_is_refused_because_mysql_would_find_a_duplicate(connection: Connection) -> None:
    for start in list_starts(connection):
        for consumer, ids in [("stock", ["a "]), ("stock", ["a", "b "]), ("stock ", ["a"])]:
            with pytest.raises(InvalidEventError, match="ends in a space"):
                start(connection, consumer, ids)


@on_drivers("sqlite-pysqlite", "postgres-psycopg", "mysql-pymysql")
def test_key_violation_in_a_trigger_is_not_a_duplicate(engine: Engine) -> None:
    audit = "INSERT INTO audit VALUES (1)"
    trigger = "CREATE TRIGGER audit AFTER INSERT ON pillarbox_inbox_event FOR EACH ROW"
    create_trigger = {
        "sqlite": [f"{trigger} BEGIN {audit}; END"],
        "mysql": [f"{trigger} {audit}"],
        "postgresql": [
            f"CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN {audit}; RETURN NULL; END'",
            f"{trigger} EXECUTE FUNCTION audit()",
        ],
    }[engine.name]

    with engine.connect().execution_options(isolation_level="SERIALIZABLE") as connection:
        for sql in ("CREATE TABLE audit (id int PRIMARY KEY)", audit, *create_trigger):
            connection.exec_driver_sql(sql)

        try:
            with pytest.raises(IntegrityError):
                insert_record(connection, "stock", "a")
        finally:
            if engine.name == "mysql":  # The other databases roll back their DDL.
                connection.exec_driver_sql("DROP TRIGGER audit")


@pytest.mark.parametrize(
    ("engine", "start", "ids"),
    [
        ("postgres-psycopg", start_with_timeout, ["b"]),
        ("postgres-psycopg", start_with_timeout, ["a", "b"]),
        ("mysql-pymysql", start_with_timeout, ["b"]),
        ("mariadb-pymysql", start_with_timeout, ["b"]),
        ("mariadb-pymysql", start_records_without_gap_locks, ["b"]),
    ],
    ids=["postgres-one", "postgres-batch", "mysql-at once", "mariadb-read committed", "mariadb-stricter level"],
    indirect=["engine"],
)
@pytest.mark.services
def test_locked_record_is_an_error_and_not_a_duplicate(
    engine: Engine, connection: Connection, start: Start, ids: list[str]
) -> None:
    if engine.name != "postgresql":
        connection.exec_driver_sql(f"SET innodb_lock_wait_timeout = {FOREVER}")

    with engine.connect() as frozen:
        start_records(frozen, "stock", ["b"])
        assert start(connection, "stock", ["c"]) == {"c"}
        assert start(connection, "mail", ids) == set(ids)
        with pytest.raises(DBAPIError) as caught:
            start(connection, "stock", ids)

    assert classify_error(caught.value) is ErrorKind.LOCK_CONFLICT


@on_drivers("postgres-psycopg")
@pytest.mark.parametrize("ids", [["a"], ["a", "b"]], ids=["one", "batch"])
def test_handler_keeps_the_applications_timeouts_and_otherwise_gets_only_an_idle_timeout(
    connection: Connection, ids: list[str]
) -> None:
    timeouts = "SELECT current_setting('lock_timeout'), current_setting('idle_in_transaction_session_timeout')"

    start_records_with_lock_timeout(connection, "stock", ids, idle_timeout=3600)
    assert connection.exec_driver_sql(timeouts).one() == ("0", "1h")

    connection.exec_driver_sql("SET lock_timeout = '2h'; SET idle_in_transaction_session_timeout = '3h'")
    start_records_with_lock_timeout(connection, "mail", ids, idle_timeout=3600)
    assert connection.exec_driver_sql(timeouts).one() == ("2h", "3h")


# Finishing, finding and deleting


def test_only_the_given_records_of_the_consumer_are_finished(connection: Connection) -> None:
    all_ids = make_ids(max(SIZES))
    start_records(connection, "mail", all_ids)

    for ids in map(make_ids, SIZES):
        consumer = uuid4().hex
        start_records(connection, consumer, [*ids, "other"])
        finish_records(connection, consumer, ids)
        assert read_records(connection, consumer) == dict.fromkeys(ids, "applied") | {"other": "unfinished"}

    assert read_records(connection, "mail") == dict.fromkeys(all_ids, "unfinished")


def test_record_that_is_missing_or_that_another_process_has_finished_fails_the_attempt(connection: Connection) -> None:
    for *started_ids, last_id in map(make_ids, SIZES):
        for applied_ids in ([], [last_id]):
            consumer = uuid4().hex
            start_records(connection, consumer, started_ids)
            insert_records(connection, consumer, applied_ids)

            with pytest.raises(HandlerEndedTransactionError, match="rolled back"), connection.begin_nested():
                finish_records(connection, consumer, [*started_ids, last_id])


def test_lookups_return_only_the_given_records_of_the_consumer_in_that_state(connection: Connection) -> None:
    ids = make_ids(ROWS_PER_STATEMENT + 2)
    applied, unfinished = ids[::2], ids[1::2]
    insert_records(connection, "stock", [*applied, "not wanted 1"])
    start_records(connection, "stock", [*unfinished, "not wanted 2"])
    insert_records(connection, "mail", ["other 1"])
    start_records(connection, "mail", ["other 2"])
    if connection.dialect.name in ("mysql", "mariadb"):
        connection.exec_driver_sql("SET sql_select_limit = 1")

    assert find_applied(connection, "stock", [*ids, "other 1"]) == set(applied)
    assert find_unfinished(connection, "stock", [*ids, "other 2"]) == set(unfinished)


def test_only_the_given_records_of_the_consumer_are_deleted(connection: Connection) -> None:
    for consumer in ("stock", "mail"):
        start_records(connection, consumer, "ac")
        insert_records(connection, consumer, "bd")

    delete_records(connection, "stock", "ab")

    assert set(read_records(connection, "stock")) == set("cd")
    assert set(read_records(connection, "mail")) == set("abcd")


def test_records_are_found_and_finished_in_the_given_table(connection: Connection) -> None:
    table = inbox_event.to_metadata(MetaData(), name=f"inbox_{uuid4().hex}")
    table.create(connection)
    connection.execute(table.insert(), [{"consumer": "stock", "event_id": event_id} for event_id in "abcd"])

    finish_records(connection, "stock", ["a"], table.name)
    finish_records(connection, "stock", ["b", "c"], table.name)

    assert find_unfinished(connection, "stock", "abcd", table.name) == {"d"}
