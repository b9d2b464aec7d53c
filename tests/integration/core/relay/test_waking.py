"""A new event wakes the relay. If it does not, the relay finds the event by polling."""

import threading
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import pytest
from sqlalchemy import Connection, Engine, NullPool, create_engine, event, text

from pillarbox import Event, Outbox, Relay, RelaySettings, install, relay_for
from pillarbox.core.relay.pacing import Pacing
from pillarbox.core.relay.sql.wakeup import create_detector
from pillarbox.core.relay.store import Span
from pillarbox.db.connections import listener
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.notify import NOTIFY_SQL
from pillarbox.errors import DatabaseUnavailableError
from services.waiting import wait_until
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.databases.listeners import show_direct_statements
from tests.support.databases.mysql_sessions import list_other_sessions
from tests.support.deadlines import FOREVER
from tests.support.ops.doctor import DoctorHarness
from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.relay.running import running
from tests.support.servers.own_pgbouncer import own_pgbouncer

OLD_SERVERS = [pytest.param(name, marks=pytest.mark.long) for name in ("mysql57", "mariadb", "mariadb102")]
on_postgres = pytest.mark.parametrize("database_name", ["postgres"], indirect=True)


class Sleeper:
    """Stops the relays' polling, so that only a wake-up can make them read."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._asleep: set[Pacing] | None = None
        real_pause = Pacing.pause

        def pause(pacing: Pacing, now: float, relay_count: int = 1) -> float:
            if (asleep := self._asleep) is None:
                return real_pause(pacing, now, relay_count)
            asleep.add(pacing)
            return FOREVER

        monkeypatch.setattr(Pacing, "pause", pause)

    def send_to_sleep(self, *relays: Relay) -> None:
        asleep = self._asleep = set()
        wait_until(lambda: len(asleep) == len(relays))
        self._asleep = None


@pytest.fixture
def sleeper(monkeypatch: pytest.MonkeyPatch) -> Sleeper:
    return Sleeper(monkeypatch)


@pytest.fixture
def engine(database_url: str) -> Iterator[Engine]:
    engine = create_own_engine(database_url)
    install(engine, ["outbox"])
    yield engine
    engine.dispose()


@contextmanager
def started(url: str, broker: MemoryPublisher, count: int = 1, **options: Any) -> Iterator[list[Relay]]:
    """Run relays, and wait until they have divided the partitions. Afterwards, check that their watchers end."""
    threads_before = set(threading.enumerate())
    with ExitStack() as stack:
        relays = [stack.enter_context(running(relay_for(url, broker, **options), str(n))) for n in range(count)]
        wait_until(lambda: all(relay.stats.partitions == 16 // count for relay in relays))
        yield relays
    wait_until(lambda: "pillarbox-watcher" not in {t.name for t in set(threading.enumerate()) - threads_before})


def add(engine: Engine, key: int = 0, table_prefix: str = "") -> None:
    with engine.begin() as connection:
        Outbox(table_prefix=table_prefix).add(connection, Event({}, type="t", aggregate=("order", key)), to="orders")


def wait_for_sent(relays: list[Relay], count: int) -> None:
    wait_until(lambda: sum(relay.stats.sent for relay in relays) == count)


def assert_events_wake(engine: Engine, relays: list[Relay], sleeper: Sleeper, table_prefix: str = "") -> None:
    sent = sum(relay.stats.sent for relay in relays)
    for number in range(1, 5):
        sleeper.send_to_sleep(*relays)
        add(engine, sent + number, table_prefix)
        wait_for_sent(relays, sent + number)


def add_with_plain_sql(connection: Connection) -> None:
    values = f"'{uuid.uuid4()}', 't', 1, 'orders', 'text/plain', :payload, CURRENT_TIMESTAMP, CURRENT_TIMESTAMP"
    columns = "event_id, event_type, schema_version, destination, content_type, payload, occurred_at, recorded_at"
    connection.execute(text(f"INSERT INTO pillarbox_event ({columns}) VALUES ({values})"), {"payload": b"x"})
    ready = "pillarbox_ready (partition_no, id, destination_no, key_hash)"
    connection.execute(text(f"INSERT INTO {ready} SELECT 0, MAX(id), 0, 0 FROM pillarbox_event"))


@pytest.mark.matrix("once")
@pytest.mark.parametrize("database_name", ["sqlite", "postgres", "mysql", *OLD_SERVERS], indirect=True)
def test_an_event_wakes_a_relay_with_default_settings(
    database_url: str, engine: Engine, broker: MemoryPublisher, sleeper: Sleeper, caplog: pytest.LogCaptureFixture
) -> None:
    with started(database_url, broker) as relays:
        assert_events_wake(engine, relays, sleeper)
        sleeper.send_to_sleep(*relays)
        with engine.begin() as connection:
            add_with_plain_sql(connection)
            if engine.name == "postgresql":
                connection.execute(text(f"SELECT {NOTIFY_SQL}"))
        wait_for_sent(relays, 5)
        sleeper.send_to_sleep(*relays)  # The relay must also stop without waiting for its pause to end.
    assert "wake-up connection" not in caplog.text
    assert "not waiting for the relay" not in caplog.text


@pytest.mark.long
def test_events_wake_each_of_several_relays_of_an_outbox_with_a_prefix(
    database_url: str, engine: Engine, broker: MemoryPublisher, sleeper: Sleeper
) -> None:
    install(engine, ["outbox"], table_prefix="crm_")
    with started(database_url, broker, 2, table_prefix="crm_") as relays:
        while not all(relay.stats.sent for relay in relays):
            assert_events_wake(engine, relays, sleeper, "crm_")


@on_postgres
def test_an_event_wakes_a_relay_behind_pgbouncer_with_one_server_connection(
    database_url: str, engine: Engine, broker: MemoryPublisher, sleeper: Sleeper
) -> None:
    """A watcher that kept the only server connection would block the relay."""
    with own_pgbouncer(database_url, "max_db_connections = 1") as url, started(url, broker) as relays:
        assert_events_wake(engine, relays, sleeper)


@pytest.mark.long
@on_postgres
@pytest.mark.parametrize("change", ["psycopg2", "notify-off"])
def test_a_relay_that_cannot_listen_is_woken_without_notifications(
    database_url: str, engine: Engine, broker: MemoryPublisher, sleeper: Sleeper, change: str
) -> None:
    url = database_url.replace("+psycopg", "+psycopg2")
    with started(url if change == "psycopg2" else f"{database_url}?options=-cpillarbox.notify%3Doff", broker) as relays:
        for count in range(1, 4):
            sleeper.send_to_sleep(*relays)
            with engine.begin() as connection:
                add_with_plain_sql(connection)
            wait_for_sent(relays, count)


@pytest.mark.long
def test_the_grants_that_the_doctor_suggests_are_enough_for_waking(
    database_url: str, broker: MemoryPublisher, sleeper: Sleeper
) -> None:
    doctor = DoctorHarness(database_url)
    with doctor.user() as (writer, writer_url), doctor.user() as (relay, relay_url):
        doctor.apply_fix(doctor.assert_verdict("privileges", "fail", roles={"writer": writer, "relay": relay}))
        engine = create_own_engine(writer_url)
        with started(relay_url, broker) as relays:
            assert_events_wake(engine, relays, sleeper)
        engine.dispose()
    doctor.engine.dispose()


@pytest.mark.matrix("each_case_and_database")
@pytest.mark.parametrize("database_name", ["mysql", "mysql57", "mariadb"], indirect=True)
def test_waiting_for_an_event_is_no_slow_query_and_needs_no_further_privilege(database_url: str) -> None:
    """Except for MySQL 5.7, the servers count slow queries even while they do not log them."""
    doctor = DoctorHarness(database_url)
    with doctor.user() as (relay, relay_url):
        doctor.apply_fix(doctor.assert_verdict("privileges", "fail", roles={"relay": relay}))
        engine = create_engine(relay_url, poolclass=NullPool, isolation_level="AUTOCOMMIT")
        with engine.connect() as connection:
            connection.exec_driver_sql("SET SESSION long_query_time = 0.01")
            detector = create_detector(connection)

            count_slow_queries = text("SHOW SESSION STATUS LIKE 'Slow_queries'")
            before = connection.execute(count_slow_queries).one()
            assert not detector.wait(slowdown=1.0)
            assert connection.execute(count_slow_queries).one() == before
            assert connection.scalar(text("SELECT @@long_query_time")) == 10
    doctor.engine.dispose()


def test_a_woken_relay_runs_only_its_read_before_it_publishes(
    database_url: str, engine: Engine, broker: MemoryPublisher, sleeper: Sleeper, monkeypatch: pytest.MonkeyPatch
) -> None:
    show_direct_statements(monkeypatch)
    log: list[str] = []
    real_publish = broker.publish

    def publish(*arguments: Any) -> Any:
        log.append("publish")
        return real_publish(*arguments)

    def record(_connection: object, _cursor: object, statement: str, *_rest: object) -> None:
        if threading.current_thread().name == "relay-0":
            log.append("read" if "e.payload" in statement else "write" if "low_watermark =" in statement else "other")

    def statements_before_publish() -> set[str]:
        sent = relays[0].stats.sent
        sleeper.send_to_sleep(*relays)
        log.clear()
        add(engine, key=sent)
        wait_for_sent(relays, sent + 1)
        return set(log[: log.index("publish")])

    broker.publish = publish  # type: ignore[method-assign]
    event.listen(Engine, "before_cursor_execute", record)
    try:
        with started(database_url, broker, settings=RelaySettings(poll_max=FOREVER)) as relays:
            statements_before_publish()  # The first batch records that events may be in flight, for all partitions.
            assert "write" not in statements_before_publish() | statements_before_publish()
            # A late wake-up for the previous event can make the relay run its periodic tasks, so try again if needed.
            wait_until(lambda: statements_before_publish() == {"read"})
    finally:
        event.remove(Engine, "before_cursor_execute", record)


def test_a_late_commit_with_a_lower_id_is_published(database_url: str, engine: Engine, broker: MemoryPublisher) -> None:
    with started(database_url, broker) as relays, engine.connect() as late:
        Outbox().add(late, Event({}, type="late"), to="orders")
        add(engine)
        wait_for_sent(relays, 1)
        late.commit()
        wait_for_sent(relays, 2)
    assert [message.event_type for message in broker.arrived] == ["t", "late"]


@on_postgres
def test_a_relay_polls_while_its_watcher_fails_and_is_woken_again_afterwards(
    database_url: str,
    engine: Engine,
    broker: MemoryPublisher,
    sleeper: Sleeper,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    listeners = "FROM pg_stat_activity WHERE datname = current_database() AND query LIKE 'LISTEN%'"

    def query(columns: str) -> list[Any]:
        with engine.connect() as connection:
            return [tuple(row) for row in connection.execute(text(f"SELECT {columns} {listeners}"))]

    with started(database_url, broker) as relays:
        # The listener has neither a transaction nor a snapshot nor a lock, so it cannot delay vacuum or DDL.
        lock_count = "(SELECT count(*) FROM pg_locks l WHERE l.pid = pg_stat_activity.pid)"
        wait_until(lambda: query(f"state, backend_xmin, {lock_count}") == [("idle", None, 0)])
        with monkeypatch.context() as patch:
            patch.setattr(listener, "IS_ENABLED_SQL", "1 / 0")
            query("pg_terminate_backend(pid)")
            wait_until(lambda: "waits for its wake-up connection" in caplog.text)
            add(engine)
            wait_for_sent(relays, 1)
            assert relays[0].health().ready
        assert_events_wake(engine, relays, sleeper)


def is_waiting(connection: Connection) -> bool:
    return any(session.State == "User sleep" for session in list_other_sessions(connection))


@pytest.mark.parametrize("database_name", ["mysql", *OLD_SERVERS], indirect=True)
def test_the_waiting_statement_sees_inserts_and_is_not_slow_and_blocks_neither_writers_nor_ddl(
    database_url: str, engine: Engine, broker: MemoryPublisher
) -> None:
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        detector = create_detector(connection)
        assert not detector.wait(1.0)
        with engine.connect() as writer:
            add_with_plain_sql(writer)
            assert detector.wait(1.0)
            assert not detector.wait(1.0)
        assert not detector.wait(1.0)  # A rollback is not a new event.

        # One statement must see a row that is inserted while it runs. Otherwise waking would take up to MAX_WAIT.
        results: list[bool] = []
        with pytest.MonkeyPatch.context() as patch, engine.connect() as writer:
            patch.setattr("pillarbox.core.relay.sql.wakeup.MAX_WAIT", 9.0)
            patch.setattr("pillarbox.core.relay.sql.wakeup._MAX_CHECKS", 90)
            thread = threading.Thread(target=lambda: results.append(detector.wait(20.0)))
            thread.start()
            wait_until(lambda: is_waiting(writer))
            add_with_plain_sql(writer)
            thread.join()
        assert results == [True]
        assert connection.execute(text("SHOW SESSION STATUS LIKE 'Slow_queries'")).one()[1] == "0"
        connection.invalidate()

    with started(database_url, broker), engine.connect() as connection:
        wait_until(lambda: is_waiting(connection))
        connection.execute(text("ALTER TABLE pillarbox_event COMMENT = 'changed'"))  # Fails after a lock timeout.


def test_the_read_after_a_wake_up_returns_nothing_if_the_database_has_lost_commits(database_url: str) -> None:
    outbox = SqlOutbox(database_url)
    relay, spans = outbox.relay(), [Span(number, 0) for number in range(16)]
    add(outbox.engine)
    relay.settle(sent=relay.read())
    assert not relay.store.has_work(spans).ready
    outbox.run(f"UPDATE pillarbox_event SET event_id = '{uuid.uuid4()}'")  # Another event has reused the row ID.
    add(outbox.engine)

    assert not relay.store.read(spans, 10, 10_000, ()).deliveries
    with pytest.raises(DatabaseUnavailableError, match="lost commits"):
        relay.store.has_work(spans)
    outbox.close()
