"""The relay's store recovers from a database failure at any statement."""

import logging
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
from sqlalchemy import Connection, Engine, event
from sqlalchemy.exc import DBAPIError

from pillarbox.core.relay.sql.store import SqlStore
from pillarbox.core.relay.store import Delivery, PendingWork, Settlement, SettleResult, Span
from pillarbox.db.connections.engines import Timeouts, create_own_engine
from pillarbox.errors import DatabaseBusyError
from services.access import DATABASES
from services.waiting import wait_until
from tests.support.databases.mysql_sessions import list_other_sessions
from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.store.harness import ManualRelay, hold_on, park
from tests.support.store.harness import event as message

pytestmark = [pytest.mark.services, pytest.mark.matrix("each_case_on_mysql_and_postgres")]
each_server = pytest.mark.parametrize("shared_outbox", DATABASES, indirect=True)
each_dialect = pytest.mark.parametrize("shared_outbox", ["postgres", "mysql", "mariadb102"], indirect=True)
MAX_STATEMENTS = 40


class FaultInjector:
    """Runs an action once on the store's connection, before or after a chosen statement."""

    def __init__(self, engine: Engine) -> None:
        self.remaining = 0
        self.action: Callable[[Connection], None] | None = None
        self.after = False
        self.statements: list[str] = []
        event.listen(engine, "before_cursor_execute", self._before)
        event.listen(engine, "after_cursor_execute", self._after)

    def arm(self, number: int, action: Callable[[Connection], None], *, after: bool = False) -> None:
        self.remaining, self.action, self.after, self.statements = number, action, after, []

    @property
    def fired(self) -> bool:
        return self.action is None

    def _before(self, connection: Connection, cursor: object, statement: str, *rest: object) -> None:
        self.statements.append(statement)
        if not self.after:
            self._count(connection)

    def _after(self, connection: Connection, cursor: object, statement: str, *rest: object) -> None:
        if self.after:
            self._count(connection)

    def _count(self, connection: Connection) -> None:
        if self.action is None:
            return
        self.remaining -= 1
        if self.remaining < 0:
            action, self.action = self.action, None
            action(connection)


class Harness:
    """A relay whose database connection can be killed or made to fail."""

    def __init__(self, outbox: SqlOutbox) -> None:
        self.outbox = outbox
        self.engine = create_own_engine(outbox.url)
        self.store = SqlStore(self.engine, relay_id="a", lease=60.0, pause=lambda _: None)
        self.relay = ManualRelay(self.store).enter()
        self.faults = FaultInjector(self.engine)

    def close(self) -> None:
        self.store.close()

    def kill(self, connection: Connection) -> None:
        """End the session on the server, as an administrator, a failover or a firewall would."""
        driver = connection.connection.driver_connection
        with self.outbox.engine.begin() as other:
            if self.outbox.dialect == "postgresql":
                other.exec_driver_sql(f"SELECT pg_terminate_backend({driver.info.backend_pid}, 5000)")
            else:
                with suppress(DBAPIError):  # error 1094: the session has already ended
                    other.exec_driver_sql(f"KILL {driver.thread_id()}")
        if self.outbox.dialect != "postgresql":
            self._wait_until_gone(driver.thread_id())

    def _wait_until_gone(self, thread_id: int) -> None:
        def is_gone() -> bool:
            with self.outbox.engine.begin() as other:
                return all(session.Id != thread_id for session in list_other_sessions(other))

        wait_until(is_gone, interval=0.005)

    def conflict(self, kind: str) -> Callable[[Connection], None]:
        """Return an action that raises the driver's error for a deadlock or a lock timeout."""

        def fail(connection: Connection) -> None:
            if self.outbox.dialect == "postgresql":
                import psycopg.errors as errors

                raise {"deadlock": errors.DeadlockDetected, "lock": errors.LockNotAvailable}[kind](kind)
            import pymysql

            raise pymysql.err.OperationalError({"deadlock": 1213, "lock": 1205}[kind], kind)

        return fail


def mixed_batch(harness: Harness, number: int) -> tuple[Settlement, list[Delivery]]:
    """Build a settlement with sent, retried and held deliveries and a hold."""
    key = f"key-{number}"
    harness.outbox.add([message(key=key) for _ in range(3)] + [message(key=f"other-{n}") for n in range(20)])
    deliveries = harness.relay.read()
    first, second, third = [delivery for delivery in deliveries if delivery.message.key == key]
    others = [delivery for delivery in deliveries if delivery.message.key != key]
    settlement = harness.relay.settlement(
        sent=[first, *others],
        parked=[park(second, "RETRY", 600.0), park(third, "HELD")],
        holds=[hold_on(second, "backoff", 600.0)],
    )
    return settlement, [*others, first, second, third]


def all_sent_batch(harness: Harness, number: int) -> tuple[Settlement, list[Delivery]]:
    """Build the most common settlement, in which every delivery was sent."""
    harness.outbox.add([message(key=f"other-{n}") for n in range(20)])
    deliveries = harness.relay.read()
    return harness.relay.settlement(sent=deliveries), deliveries


def states_of(outbox: SqlOutbox, deliveries: list[Delivery]) -> list[str]:
    states = outbox.states()
    return [states[delivery.key.id, delivery.key.destination_no] for delivery in deliveries]


@pytest.mark.parametrize("kind", ["kill", "kill after", "deadlock", "lock"])
@pytest.mark.parametrize("make", [mixed_batch, all_sent_batch])
@each_dialect
def test_a_settlement_is_written_exactly_once_after_a_failure_at_any_statement(
    outbox: SqlOutbox, make: Any, kind: str
) -> None:
    """The fault is injected before and after each statement, which includes losing the response to COMMIT."""
    harness = Harness(outbox)
    for number in range(MAX_STATEMENTS):
        settlement, deliveries = make(harness, number)
        action = harness.kill if kind.startswith("kill") else harness.conflict(kind)
        harness.faults.arm(number, action, after=kind == "kill after")
        settled = harness.relay.store.settle(settlement)
        assert settled == SettleResult(len(settlement.sent), len(settlement.parked)), harness.faults.statements
        expected = ["SENT"] * len(settlement.sent) + ["RETRY", "HELD"][: len(settlement.parked)]
        assert states_of(outbox, deliveries) == expected, harness.faults.statements
        assert harness.relay.read() == []
        if not harness.faults.fired:
            harness.close()
            return
    raise AssertionError("the settlement ran more than MAX_STATEMENTS statements")


@pytest.mark.matrix("once")
@each_dialect
def test_other_store_methods_survive_a_lost_connection_at_any_statement(outbox: SqlOutbox) -> None:
    harness = Harness(outbox)
    outbox.add([message(key=f"key-{n}") for n in range(4)])
    store, relay = harness.relay.store, harness.relay
    spans = [Span(number, 0) for number in range(16)]
    calls: dict[str, tuple[Callable[[], object], object]] = {
        "register": (lambda: store.register(60.0), None),
        "release and acquire": (lambda: release_and_acquire(relay, [0, 1]), [0, 1]),
        "renew": (lambda: list(store.renew(60.0, relay.leases[:2])), []),
        "refresh_members": (lambda: list(store.refresh_members().relays), ["a"]),
        "read": (lambda: len(relay.read()), 4),
        "has_work": (lambda: store.has_work(spans), PendingWork(ready=True, due=False, drain=False, relays=1)),
        "open_transactions": (lambda: lists_transactions(harness, outbox.dialect), True),
        "find_stragglers": (lambda: list(store.find_stragglers(spans)), []),
        "holds": (lambda: list(store.holds(range(16), drain_only=False)), []),
        "move_due": (lambda: dict(store.move_due(relay.leases[:2], 10)), {}),
    }
    for name, (call, expected) in calls.items():
        for number in range(MAX_STATEMENTS):
            # Replace a connection that was killed after its last statement.
            store.refresh_members()
            store.renew(60.0, [])

            harness.faults.arm(number, harness.kill, after=number % 2 == 1)
            assert call() == expected, (name, number, harness.faults.statements)
            if not harness.faults.fired:
                harness.faults.action = None  # Otherwise the next method would lose its connection twice.
                break
        else:
            raise AssertionError(f"{name} ran more than {MAX_STATEMENTS} statements")
    harness.close()


def lists_transactions(harness: Harness, dialect: str) -> bool:
    if dialect != "mysql":
        return harness.relay.store.open_transactions() is not None
    # The reads of other tests can keep the server's list stale, and then None is the correct result.
    time.sleep(0.15)  # The store reuses its last result for 0.12 s.
    harness.relay.store.open_transactions()
    return any("innodb_trx" in sql for sql in harness.faults.statements)


def release_and_acquire(relay: ManualRelay, numbers: list[int]) -> list[int]:
    relay.store.release(relay.progress(numbers))
    return [progress.lease.partition_no for progress in relay.acquire(numbers)]


@pytest.mark.matrix("once")
@each_server
def test_a_lock_conflict_is_retried_and_raises_database_busy_if_it_persists(outbox: SqlOutbox) -> None:
    engine = create_own_engine(outbox.url, timeouts=Timeouts(lock=1))
    store = SqlStore(engine, relay_id="a", lease=60.0, pause=lambda _: None)
    outbox.add([message(key="k")])
    relay = ManualRelay(store).enter()
    deliveries = relay.read()
    with outbox.engine.connect() as other:
        other.exec_driver_sql("UPDATE pillarbox_partition SET crashes = crashes")
        unblocking_store = SqlStore(engine, relay_id="a", lease=60.0, pause=lambda _: other.rollback())
        assert unblocking_store.settle(relay.settlement(sent=deliveries)) == SettleResult(1, 0)
        unblocking_store.database.close()
        other.exec_driver_sql("UPDATE pillarbox_partition SET crashes = crashes")
        with pytest.raises(DatabaseBusyError):
            store.renew(60.0, relay.leases)
        other.rollback()
    assert list(store.renew(60.0, relay.leases)) == []
    store.close()


@each_server
def test_a_lost_lease_is_logged_with_both_fencing_tokens(outbox: SqlOutbox, caplog: pytest.LogCaptureFixture) -> None:
    outbox.add([message(key="k")])
    stale = outbox.relay("stale")
    (delivery,) = stale.read()
    outbox.advance_time(61)
    outbox.relay("owner")
    with caplog.at_level(logging.WARNING, "pillarbox.db"):
        stale.settle(sent=[delivery])
    (warning,) = [record.getMessage() for record in caplog.records if "taken over" in record.getMessage()]
    assert "token 1" in warning
    assert "owner now has token 2" in warning
