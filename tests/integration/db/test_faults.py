"""What a relay's store does when the database fails it at each single statement."""

import logging
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
from sqlalchemy import Connection, Engine, event
from sqlalchemy.exc import DBAPIError

from pillarbox.db.engines import Timeouts, relay_engine
from pillarbox.errors import DatabaseBusyError
from pillarbox.relay.polling.store import PollingStore
from pillarbox.relay.store import Delivery, Settlement, SettleResult, Span
from pillarbox_lab.conformance.store_harness import ManualRelay, hold_on, park
from pillarbox_lab.conformance.store_harness import event as message
from tests.servers import DATABASES
from tests.sql_outbox import SqlOutbox

pytestmark = [pytest.mark.services, pytest.mark.matrix("each_case_on_mysql_and_postgres")]
each_server = pytest.mark.parametrize("shared_outbox", DATABASES, indirect=True)
each_kind = pytest.mark.parametrize("shared_outbox", ["postgres", "mysql", "mariadb102"], indirect=True)
MOST_STATEMENTS = 40


class Faults:
    """Does something to the store's connection at its n-th statement from now on, once."""

    def __init__(self, engine: Engine) -> None:
        self.left = 0
        self.act: Callable[[Connection], None] | None = None
        self.after = False
        self.heard: list[str] = []
        event.listen(engine, "before_cursor_execute", self._before)
        event.listen(engine, "after_cursor_execute", self._after)

    def arm(self, number: int, act: Callable[[Connection], None], *, after: bool = False) -> None:
        self.left, self.act, self.after, self.heard = number, act, after, []

    @property
    def fired(self) -> bool:
        return self.act is None

    def _before(self, connection: Connection, cursor: object, statement: str, *rest: object) -> None:
        self.heard.append(statement)
        if not self.after:
            self._count(connection)

    def _after(self, connection: Connection, cursor: object, statement: str, *rest: object) -> None:
        if self.after:
            self._count(connection)

    def _count(self, connection: Connection) -> None:
        if self.act is None:
            return
        self.left -= 1
        if self.left < 0:
            act, self.act = self.act, None
            act(connection)


class Place:
    """A relay whose connection can be broken."""

    def __init__(self, outbox: SqlOutbox) -> None:
        self.outbox = outbox
        self.engine = relay_engine(outbox.url)
        self.store = PollingStore(self.engine, relay_id="a", lease=60.0, pause=lambda _: None)
        self.relay = ManualRelay(self.store).enter()
        self.faults = Faults(self.engine)

    def close(self) -> None:
        self.store.close()

    def kill(self, connection: Connection) -> None:
        """As an administrator, a failover or a firewall does: the server forgets the session."""
        driver = connection.connection.driver_connection
        with self.outbox.engine.begin() as other:
            if self.outbox.dialect == "postgresql":
                other.exec_driver_sql(f"SELECT pg_terminate_backend({driver.info.backend_pid}, 5000)")
            else:
                with suppress(DBAPIError):  # it is gone already: 1094
                    other.exec_driver_sql(f"KILL {driver.thread_id()}")
        if self.outbox.dialect != "postgresql":
            self._wait_until_gone(driver.thread_id())

    def _wait_until_gone(self, number: int) -> None:
        deadline = time.monotonic() + 5
        sql = f"SELECT 1 FROM information_schema.processlist WHERE id = {number}"
        while time.monotonic() < deadline:
            with self.outbox.engine.begin() as other:
                if other.exec_driver_sql(sql).first() is None:
                    return
            time.sleep(0.005)
        raise AssertionError("the connection would not die")

    def conflict(self, kind: str) -> Callable[[Connection], None]:
        """The driver's own error for a deadlock or a lock time-out."""

        def fail(connection: Connection) -> None:
            if self.outbox.dialect == "postgresql":
                import psycopg.errors as errors

                raise {"deadlock": errors.DeadlockDetected, "lock": errors.LockNotAvailable}[kind](kind)
            import pymysql

            raise pymysql.err.OperationalError({"deadlock": 1213, "lock": 1205}[kind], kind)

        return fail


def mixed_batch(place: Place, number: int) -> tuple[Settlement, list[Delivery]]:
    """Something of everything."""
    key = f"key-{number}"
    place.outbox.add([message(key=key) for _ in range(3)] + [message(key=f"other-{n}") for n in range(20)])
    found = place.relay.read()
    first, second, third = [one for one in found if one.message.key == key]
    others = [one for one in found if one.message.key != key]
    settlement = place.relay.settlement(
        sent=[first, *others],
        parked=[park(second, "RETRY", 600.0), park(third, "HELD")],
        holds=[hold_on(second, "backoff", 600.0)],
    )
    return settlement, [*others, first, second, third]


def only_sent(place: Place, number: int) -> tuple[Settlement, list[Delivery]]:
    """The usual batch."""
    place.outbox.add([message(key=f"other-{n}") for n in range(20)])
    found = place.relay.read()
    return place.relay.settlement(sent=found), found


def states_of(outbox: SqlOutbox, deliveries: list[Delivery]) -> list[str]:
    states = outbox.states()
    return [states[one.key.id, one.key.destination_no] for one in deliveries]


@pytest.mark.parametrize("kind", ["kill", "kill after", "deadlock", "lock"])
@pytest.mark.parametrize("make", [mixed_batch, only_sent])
@each_kind
def test_a_settlement_that_fails_at_any_statement_is_whole_in_the_end(outbox: SqlOutbox, make: Any, kind: str) -> None:
    """Before each statement and after it, the COMMIT's lost answer included: everything is written, and once."""
    place = Place(outbox)
    for number in range(MOST_STATEMENTS):
        settlement, deliveries = make(place, number)
        act = place.kill if kind.startswith("kill") else place.conflict(kind)
        place.faults.arm(number, act, after=kind == "kill after")
        settled = place.relay.store.settle(settlement)
        assert settled == SettleResult(len(settlement.sent), len(settlement.parked)), place.faults.heard
        expected = ["SENT"] * len(settlement.sent) + ["RETRY", "HELD"][: len(settlement.parked)]
        assert states_of(outbox, deliveries) == expected, place.faults.heard
        assert place.relay.read() == []
        if not place.faults.fired:
            place.close()
            return
    raise AssertionError("a settlement has more statements than that?")


@each_kind
def test_whatever_else_is_called_survives_one_lost_connection_at_any_statement(outbox: SqlOutbox) -> None:
    place = Place(outbox)
    outbox.add([message(key=f"key-{n}") for n in range(4)])
    store, relay = place.relay.store, place.relay
    spans = [Span(number, 0) for number in range(16)]
    calls: dict[str, tuple[Callable[[], object], object]] = {
        "enter": (lambda: store.register(60.0), None),
        "release and acquire": (lambda: take_again(relay, [0, 1]), [0, 1]),
        "stay": (lambda: list(store.renew(60.0, relay.leases[:2])), []),
        "members": (lambda: list(store.members().relays), ["a"]),
        "read": (lambda: len(relay.read()), 4),
        "look for work": (lambda: store.has_work(spans), (True, False, False, 1)),
        "writers": (lambda: store.open_transactions() is not None, True),
        "stragglers": (lambda: list(store.find_stragglers(spans)), []),
        "holds": (lambda: list(store.holds(range(16), drain_only=False)), []),
        "move": (lambda: dict(store.move_due(relay.leases[:2], 10)), {}),
    }
    for name, (call, expected) in calls.items():
        for number in range(MOST_STATEMENTS):
            store.members(), store.renew(60.0, [])  # whichever was killed last, after its last statement, is well again
            place.faults.arm(number, place.kill, after=number % 2 == 1)
            assert call() == expected, (name, number, place.faults.heard)
            if not place.faults.fired:
                break
        else:
            raise AssertionError(f"{name} has more statements than that?")
    place.close()


def take_again(relay: ManualRelay, numbers: list[int]) -> list[int]:
    relay.store.release(relay.progress(numbers))
    return [one.lease.partition_no for one in relay.acquire(numbers)]


@each_server
@pytest.mark.matrix("each_case_and_database")
def test_a_lock_that_somebody_keeps_is_waited_for_and_then_told(outbox: SqlOutbox) -> None:
    engine = relay_engine(outbox.url, timeouts=Timeouts(lock=1))
    store = PollingStore(engine, relay_id="a", lease=60.0, pause=lambda _: None)
    outbox.add([message(key="k")])
    relay = ManualRelay(store).enter()
    found = relay.read()
    with outbox.engine.connect() as other:
        other.exec_driver_sql("UPDATE outbox_partition SET crashes = crashes")
        impatient = PollingStore(engine, relay_id="a", lease=60.0, pause=lambda _: other.rollback())
        assert impatient.settle(relay.settlement(sent=found)) == SettleResult(1, 0)
        impatient._database.close()
        other.exec_driver_sql("UPDATE outbox_partition SET crashes = crashes")
        with pytest.raises(DatabaseBusyError):
            store.renew(60.0, relay.leases)
        other.rollback()
    assert list(store.renew(60.0, relay.leases)) == []
    store.close()


@each_server
def test_a_lost_partition_is_told_with_both_tokens(outbox: SqlOutbox, caplog: pytest.LogCaptureFixture) -> None:
    """C084."""
    outbox.add([message(key="k")])
    stale = outbox.relay("stale")
    (found,) = stale.read()
    outbox.advance_time(61)
    outbox.relay("owner")
    with caplog.at_level(logging.WARNING, "pillarbox.db"):
        stale.settle(sent=[found])
    (told,) = [record.getMessage() for record in caplog.records if "lost" in record.getMessage()]
    assert "token 1" in told
    assert "owner's under token 2" in told
