"""A relay and an application never wait for each other's row locks. SQLite has a single lock and is excluded."""

from collections.abc import Iterator

import pytest
from sqlalchemy import Engine, create_engine
from sqlalchemy import event as sqlalchemy_event

from pillarbox.core.outbox.sql import insert
from pillarbox.core.relay import RelaySettings
from pillarbox.core.relay.runner import RelayRunner
from pillarbox.core.relay.sql.store import SqlStore
from pillarbox.db.connections.engines import Timeouts, create_own_engine
from services.access import DATABASES
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.deadlines import FOREVER
from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.store.harness import ManualRelay, event, hold_on, park

pytestmark = [
    pytest.mark.services,
    pytest.mark.parametrize("shared_outbox", DATABASES, indirect=True),
    pytest.mark.matrix("each_case_on_mysql_and_postgres"),
]


@pytest.fixture
def business(outbox: SqlOutbox) -> Iterator[Engine]:
    """Return the application's engine, which uses REPEATABLE READ and a one-second lock timeout."""
    engine = create_engine(outbox.url, isolation_level="REPEATABLE READ")
    postgres = outbox.dialect == "postgresql"

    @sqlalchemy_event.listens_for(engine, "begin")
    def set_lock_timeout(connection) -> None:  # type: ignore[no-untyped-def]
        sql = "SET LOCAL lock_timeout = '1s'" if postgres else "SET SESSION innodb_lock_wait_timeout = 1"
        connection.exec_driver_sql(sql)

    yield engine
    engine.dispose()


def test_an_application_adds_events_while_any_transaction_of_a_relay_is_open(
    outbox: SqlOutbox, business: Engine
) -> None:
    """The relay takes no gap locks, not even at the end of the table."""
    engine, inserted = create_own_engine(outbox.url), list[int]()

    def add_before_commit(conn: object, cursor: object, statement: str, *rest: object) -> None:
        if statement == "COMMIT":
            with business.begin() as application:
                rows = [insert.build_row(event(key=f"key-{n}")) for n in range(20)]
                inserted.append(len(insert.insert(application, rows)))

    outbox.add([event(key=f"key-{n}") for n in range(100)])
    sqlalchemy_event.listen(engine, "before_cursor_execute", add_before_commit)
    relay = ManualRelay(SqlStore(engine, relay_id="a", lease=60.0)).enter()
    first, second, *sent = relay.read()
    relay.settle(
        sent=sent, parked=[park(first, "RETRY", 0.0), park(second, "HELD")], holds=[hold_on(second, "backoff", 9.0)]
    )
    assert relay.store.move_due(relay.leases, 10)
    relay.leave()
    relay.store.close()
    assert len(inserted) >= 5
    assert len(outbox.states()) == 100 + sum(inserted)


@pytest.mark.matrix("once")
def test_a_relay_does_not_wait_for_events_that_are_not_committed(outbox: SqlOutbox, business: Engine) -> None:
    """On a small table MySQL prefers a full scan, which would wait for each locked row."""
    publisher = MemoryPublisher()
    store = SqlStore(
        create_own_engine(outbox.url, timeouts=Timeouts(lock=FOREVER, statement=FOREVER)), relay_id="r", lease=30.0
    )
    expected = 0
    with business.connect() as application:
        insert.insert(application, [insert.build_row(event(key=f"open-{n}")) for n in range(40)])
        for count in (1, 10, 30, 100, 300):
            outbox.add([event(key=f"key-{n}") for n in range(count)])
            expected += count
            settings = RelaySettings(batch=max(5, count // 2), lease=30.0, broker_timeout=10.0)
            RelayRunner(store, publisher, settings).run(until_empty=True)
            assert len(publisher.arrived) == expected
        application.rollback()


def test_no_rows_are_locked_while_events_are_in_flight(outbox: SqlOutbox, business: Engine) -> None:
    """The relay publishes outside of any transaction."""
    outbox.add([event(key=f"key-{n}") for n in range(50)])
    relay = outbox.relay()
    deliveries = relay.read()
    with business.begin() as other:
        for table in ("pillarbox_ready", "pillarbox_event", "pillarbox_partition"):
            assert other.exec_driver_sql(f"SELECT 1 FROM {table} FOR UPDATE").fetchall()
    assert relay.settle(sent=deliveries).sent == 50
