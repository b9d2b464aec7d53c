"""The SQL of parking and claiming, with two connections whose transactions overlap."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from typing import Any
from uuid import uuid4

import pytest
from sqlalchemy import Connection, Engine, event, inspect, select, text, update

from pillarbox.core.consumer.handling.inbox_connection import InboxConnection
from pillarbox.core.inbox import operator_actions, parking
from pillarbox.core.inbox.claims import Claimant, ClaimedHold, Release
from pillarbox.core.inbox.deduplication_sql import insert_records
from pillarbox.core.inbox.operator_actions import Operator
from pillarbox.core.inbox.parking import Failure, Hold, NewEvent
from pillarbox.db.dialects import POSTGRES
from pillarbox.db.schema import inbox_hold, inbox_parked
from services.access import DATABASES
from services.waiting import wait_until
from tests.conformance.shared_database import shared_database

KEY = 7
WAIT = 30.0
Work = Callable[[Connection], Any]

_LOCK_WAITS_SQL = {
    "postgresql": "SELECT COUNT(*) FROM pg_stat_activity"
    " WHERE datname = current_database() AND wait_event_type = 'Lock'",
    # InnoDB's tables of lock waits are cached. While the hold is locked, any running statement on it is waiting.
    "mysql": "SELECT COUNT(*) FROM information_schema.processlist"
    " WHERE db = DATABASE() AND id <> CONNECTION_ID() AND info LIKE '%pillarbox_inbox_hold%'",
}


@pytest.fixture(scope="module", params=["sqlite", *DATABASES])
def database(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, request.param, tmp_path_factory) as engine:
        yield engine


class Key:
    """The hold of one key. `park`, `claim`, `release` and `discard` return the work of a transaction."""

    def __init__(self, engine: Engine) -> None:
        self.engine, self.consumer = engine, uuid4().hex

    def park(self, *event_ids: str) -> Work:
        events = [NewEvent(KEY, event_id, "orders", "", "k", {}, b"") for event_id in event_ids]
        return partial(parking.park, consumer=self.consumer, events=events)

    def claim(self, token: str, delay: float = 0.0) -> Callable[[Connection], list[ClaimedHold]]:
        def delay_if_due(hold: Hold) -> float | None:
            return delay if hold.due_in is not None and hold.due_in <= 0 else None

        return partial(self._claimant(token).claim, hashes=[KEY], delay_of=delay_if_due, page_size=10)

    def release(self, token: str, *finished: str, failed: tuple[str, Failure] | None = None) -> Work:
        return partial(self._claimant(token).release, releases=[Release(KEY, finished, failed, unrecorded=finished)])

    def discard(self, event_id: str) -> Work:
        by = Operator("ann", "")
        return partial(operator_actions.act, consumer=self.consumer, event_ids=[event_id], action="discard", by=by)

    def _claimant(self, token: str) -> Claimant:
        return Claimant(self.consumer, ["orders"], token, lease=3600, skip_locked=False)

    def run(self, work: Work) -> Any:
        with closing(InboxConnection(self.engine)) as inbox:
            return inbox.write(work)

    def overlap(self, first: Work, second: Work) -> tuple[Any, Any]:
        """Run ``first``, and commit it only when ``second`` is waiting for its lock. Return both results."""
        with ThreadPoolExecutor(1) as pool:

            def run_first(connection: Connection) -> Any:
                result, connected = first(connection), threading.Event()
                event.listen(self.engine, "checkout", lambda *_: connected.set(), once=True)
                future = pool.submit(self.run, second)
                assert connected.wait(WAIT)
                wait_until(lambda: future.done() or self._is_waiting(), WAIT)
                return result, future

            result, future = self.run(run_first)
            return result, future.result(WAIT)

    def _is_waiting(self) -> bool:
        if self.engine.dialect.name == "sqlite":  # The second transaction cannot even begin.
            return True
        with self.engine.connect() as connection:
            return bool(connection.scalar(text(_LOCK_WAITS_SQL[self.engine.dialect.name])))

    def expire(self, crashes: int = 0) -> None:
        expired = {"due_at": inbox_hold.c.since, "crashes": crashes}
        with self.engine.begin() as connection:
            connection.execute(update(inbox_hold).where(inbox_hold.c.consumer == self.consumer).values(expired))

    def read(self) -> tuple[list[str], list[str]]:
        """Return the hold's claim, if there is a hold, and the IDs of the parked events."""
        claims = select(inbox_hold.c.claim).where(inbox_hold.c.consumer == self.consumer)
        events = select(inbox_parked.c.event_id).where(inbox_parked.c.consumer == self.consumer)
        with self.engine.connect() as connection:
            return [*connection.scalars(claims)], [*connection.scalars(events.order_by(inbox_parked.c.key_position))]


@pytest.fixture
def key(database: Engine) -> Key:
    return Key(database)


@pytest.mark.parametrize("park_first", [True, False])
@pytest.mark.parametrize("ending", ["release", "discard"])
def test_event_that_is_parked_while_its_hold_ends_keeps_a_due_hold(key: Key, ending: str, park_first: bool) -> None:
    key.run(key.park("1"))
    if ending == "release":
        assert key.run(key.claim("a"))
    end = key.release("a", "1") if ending == "release" else key.discard("1")
    key.overlap(*((key.park("2"), end) if park_first else (end, key.park("2"))))
    assert key.read() == ([""], ["2"])
    assert key.run(key.claim("b"))


def test_event_that_is_redelivered_during_its_release_is_not_parked_again(key: Key) -> None:
    key.run(key.park("1"))
    key.run(key.claim("a"))
    key.overlap(key.release("a", "1"), key.park("1"))
    assert key.read() == ([], [])


def test_two_processes_that_park_the_same_events_store_each_once_and_in_order(key: Key) -> None:
    key.overlap(key.park("1", "2"), key.park("1", "2", "3"))
    assert key.read() == ([""], ["1", "2", "3"])


def test_only_one_of_two_competing_claims_succeeds(key: Key) -> None:
    key.run(key.park("1"))
    first, second = key.overlap(key.claim("a"), key.claim("b"))
    assert (len(first), second, key.read()) == (1, [], (["a"], ["1"]))


def test_release_that_overlaps_with_a_takeover_leaves_the_new_claim(key: Key) -> None:
    key.run(key.park("1"))
    key.run(key.claim("a"))
    key.expire()
    key.overlap(key.claim("b"), key.release("a", failed=("1", Failure("failed", 1, None))))
    assert key.read() == (["b"], ["1"])


def test_crashes_of_a_finished_event_do_not_count_for_the_next_one(key: Key) -> None:
    key.run(key.park("1", "2"))
    key.run(key.claim("a"))
    key.run(partial(insert_records, consumer=key.consumer, event_ids=["1"]))
    key.expire(crashes=5)
    (claimed,) = key.run(key.claim("b"))
    assert (claimed.crashes, [(each.event_id, each.attempts) for each in claimed.events]) == (0, [("2", 0)])


def test_hold_is_deleted_instead_of_postponed_if_the_crashed_process_had_finished_its_events(key: Key) -> None:
    key.run(key.park("1"))
    key.run(key.claim("a"))
    key.run(partial(insert_records, consumer=key.consumer, event_ids=["1"]))
    key.expire(crashes=2)
    assert key.run(key.claim("b", delay=30)) == []
    assert key.read() == ([], [])


@pytest.mark.parametrize("database", ["postgres"], indirect=True)
def test_finishing_an_event_does_not_read_the_parked_events_of_another_key(database: Engine) -> None:
    """If one key has nearly all parked events, the statistics suggest that any row matches any key."""
    key, count = Key(database), 2_000
    blocked = [NewEvent(KEY + 1, f"held-{number}", "orders", "", "other", {}, b"") for number in range(count)]
    key.run(partial(parking.park, consumer=key.consumer, events=blocked))
    key.run(lambda connection: connection.execute(text("ANALYZE pillarbox_inbox_parked")))
    key.run(key.park("a"))
    key.run(key.claim("first"))

    def count_rows_read(connection: Connection) -> int:
        sql = (
            "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables"
            " WHERE relid = 'pillarbox_inbox_parked'::regclass"
        )
        before = connection.scalar(text(sql))
        key.release("first", "a")(connection)
        return int(connection.scalar(text(sql)) - before)

    assert key.run(count_rows_read) < count / 100


@pytest.mark.parametrize("database", ["postgres"], indirect=True)
def test_parking_does_not_read_all_parked_events_with_a_plan_for_an_empty_table(database: Engine) -> None:
    """The table is usually empty. After a vacuum, the server plans a prepared statement again for that state."""
    consumer, count = Key(database).consumer, 200
    with database.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        connection.execute(text("VACUUM FULL ANALYZE pillarbox_inbox_parked"))
    with database.connect() as connection:
        connection.connection.driver_connection.prepare_threshold = 0
        POSTGRES.prefer_indexes(connection)
        connection.execute(text("SET LOCAL plan_cache_mode = force_generic_plan"))
        for number in range(count):
            parking.park(connection, consumer, [NewEvent(KEY + number, f"e-{number}", "orders", "", "k", {}, b"")])
        sql = "SELECT pg_stat_get_xact_tuples_returned('pillarbox_inbox_parked_state'::regclass)"
        assert connection.scalar(text(sql)) == 0
        # For an empty table, the other indexes cost as little, and the choice depends on the server's version.
        for constraint in (
            inspect(connection).get_pk_constraint("pillarbox_inbox_parked")["name"],
            "pillarbox_inbox_parked_event",
        ):
            connection.execute(
                text(f"ALTER TABLE pillarbox_inbox_parked DROP CONSTRAINT {constraint}")
            )  # never committed
        parking.read_usage(connection, consumer)
        assert connection.scalar(text(sql)) >= count, "counting must be able to use the partial index"
        connection.invalidate()
