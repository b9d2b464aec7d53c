"""The relay on a dedicated MySQL server that crashes, rejects writes, runs out of disk or has unusual settings.

The relay waits and then continues by itself. It loses no events and counts no attempts.
"""

import os
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from sqlalchemy import Engine, create_engine
from sqlalchemy.exc import DBAPIError

from pillarbox import Event, Outbox
from pillarbox.core.inbox.sql import records as inbox
from pillarbox.core.relay.sql.store import SqlStore
from pillarbox.core.relay.watermark import WatermarkTracker
from pillarbox.core.retention.pruner import Pruner
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.migrations.install import install
from pillarbox.support.config.models import RetentionConfig
from pillarbox_lab.sandboxes import database_sandbox
from services.access import fresh_database, wait_for_removals
from services.own_mysql import OwnMySQL, own_mysql
from services.process import ServiceError
from services.versions import get_version
from services.waiting import wait_until
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.cli.fixtures import inline as inline
from tests.support.cli.processes import Inline
from tests.support.databases.revisions import add_next_revision
from tests.support.outbox.pruning import run
from tests.support.relay.prepared_transactions import prepared_transaction
from tests.support.relay.process_harness import RelayHarness
from tests.support.relay.running import find_delivery_problems, running_relay

pytestmark = [pytest.mark.services, pytest.mark.timeout(180)]


@pytest.fixture(scope="module")
def server() -> Iterator[OwnMySQL]:
    try:
        with own_mysql() as server:
            yield server
    except (FileNotFoundError, ServiceError) as error:
        if os.environ.get("PILLARBOX_REQUIRE_SERVICES") == "1":
            raise
        pytest.skip(f"MySQL is not installed: {error}")


@pytest.fixture
def harness(server: OwnMySQL, tmp_path: Path) -> Iterator[RelayHarness]:
    """Yield an empty database on the dedicated server."""
    harness = RelayHarness(server.url, "orders", tmp_path)
    yield harness
    harness.close()
    server.execute("DROP DATABASE pillarbox", "CREATE DATABASE pillarbox")


def wait_for_progress(harness: RelayHarness) -> None:
    sent = harness.sent()
    wait_until(lambda: harness.sent() > sent + 50, 30, "publishing to continue")


def assert_all_published_in_order(harness: RelayHarness, broker: MemoryPublisher) -> None:
    """Assert that all events were published in order and that there are no dead letters."""
    wait_until(lambda: harness.waiting() == 0, 30, "all events to be published")
    assert find_delivery_problems(harness, broker) == []


def test_a_server_that_is_killed_twice_under_load_loses_nothing(
    server: OwnMySQL, harness: RelayHarness, broker: MemoryPublisher
) -> None:
    with running_relay(harness.url, broker, "a") as active_relay, running_relay(harness.url, broker, "b"):
        with harness.load() as load:
            for _ in range(2):
                wait_for_progress(harness)
                errors = active_relay.stats.database_errors
                server.kill()
                wait_until(lambda: load.lost > 0, 10, "a lost server")
                # The relay's own retries would hide a short outage.
                wait_until(lambda errors=errors: active_relay.stats.database_errors > errors, 30, "the relay's error")
                server.start()
                load.lost = 0
            wait_for_progress(harness)
        assert_all_published_in_order(harness, broker)
    assert active_relay.stats.retried == active_relay.stats.dead == 0


def test_prepared_transaction_that_survives_a_restart_keeps_its_order(
    server: OwnMySQL, harness: RelayHarness, broker: MemoryPublisher
) -> None:
    """The restart changes the transaction's ID. A relay that lost track of it would advance past its event."""
    with running_relay(harness.url, broker, lease=10.0) as active_relay:
        with harness.load() as load:
            wait_for_progress(harness)
            with prepared_transaction(harness):
                wait_for_progress(harness)
                server.kill()
                wait_until(lambda: load.lost > 0, 10, "a lost server")
                server.start()
                wait_for_progress(harness)
                time.sleep(3)  # long enough for a watermark to pass the event
            harness.add("late")
            wait_for_progress(harness)
        assert_all_published_in_order(harness, broker)
    assert active_relay.stats.stragglers == 0


def test_relay_waits_while_the_server_is_read_only(
    server: OwnMySQL, harness: RelayHarness, broker: MemoryPublisher
) -> None:
    """As after a failover to a replica, connections stay open and every write fails with error 1290."""
    with running_relay(harness.url, broker) as active_relay:
        with harness.load() as load:
            wait_for_progress(harness)
            server.execute("SET GLOBAL super_read_only = ON")
            wait_until(lambda: load.lost > 0 and active_relay.stats.database_errors > 1, 20, "a refused write")
            before = harness.sent()
            time.sleep(1)  # longer than a third of the lease
            assert harness.sent() == before
            server.execute("SET GLOBAL super_read_only = OFF", "SET GLOBAL read_only = OFF")
            wait_for_progress(harness)
        assert_all_published_in_order(harness, broker)
    assert active_relay.stats.retried == active_relay.stats.dead == 0


def test_sql_select_limit_does_not_truncate_results(
    server: OwnMySQL, harness: RelayHarness, broker: MemoryPublisher
) -> None:
    server.execute("SET GLOBAL sql_select_limit = 3")
    engine = create_engine(harness.url)
    try:
        install(engine)
        events = [Event({}, type="order.created", aggregate=("order", str(n))) for n in range(60)]
        ids = [f"e{n}" for n in range(20)]
        with engine.begin() as connection:
            Outbox().add_all(connection, events, to="orders")
            for event_id in ids:
                inbox.insert_record(connection, "stock", event_id)
            assert inbox.find_applied(connection, "stock", ids) == set(ids)
        with running_relay(harness.url, broker) as active_relay:
            wait_until(lambda: active_relay.stats.sent == 60)
    finally:
        server.execute("SET GLOBAL sql_select_limit = DEFAULT")
        engine.dispose()


def test_sql_safe_updates_does_not_block_any_statement(
    server: OwnMySQL, harness: RelayHarness, broker: MemoryPublisher, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """With sql_safe_updates, MySQL rejects each UPDATE and DELETE that does not use a key (error 1175)."""
    server.execute("SET GLOBAL sql_safe_updates = 1")
    try:
        with running_relay(harness.url, broker) as active_relay:
            with harness.load():
                wait_for_progress(harness)
            assert_all_published_in_order(harness, broker)
        assert active_relay.stats.database_errors == 0
        pruner = Pruner(create_own_engine(harness.url), RetentionConfig(keep=0, keep_dead=0))
        assert run(pruner).finished
        assert pruner.removed > 50
        add_next_revision(monkeypatch, tmp_path)
        assert install(create_own_engine(harness.url))[0].startswith("Migrated")
    finally:
        server.execute("SET GLOBAL sql_safe_updates = 0")


def test_autocommit_is_detected_correctly_when_it_is_globally_disabled(server: OwnMySQL, harness: RelayHarness) -> None:
    """The server's handshake wrongly reports to each new connection that autocommit is on."""
    server.execute("SET GLOBAL autocommit = 0")
    app_engine, pillarbox_engine = create_engine(harness.url), create_own_engine(harness.url)
    try:
        with app_engine.begin() as connection:
            Outbox().add(connection, Event({}, type="t"), to="orders")
        with (
            pillarbox_engine.connect().execution_options(isolation_level="AUTOCOMMIT") as autocommit,
            pillarbox_engine.connect() as other,
        ):
            assert [
                connection.exec_driver_sql("SELECT @@autocommit").scalar() for connection in (autocommit, other)
            ] == [1, 0]
    finally:
        server.execute("SET GLOBAL autocommit = 1")
        app_engine.dispose()
        pillarbox_engine.dispose()


@pytest.mark.long
def test_relay_waits_while_the_disk_is_full(server: OwnMySQL, harness: RelayHarness, broker: MemoryPublisher) -> None:
    """A settlement fails with error 1114 because there is no space for receipts, while writers continue."""
    space = server.small_tablespace()
    harness.execute(f"ALTER TABLE pillarbox_receipt TABLESPACE {space}")
    try:
        with running_relay(harness.url, broker) as active_relay:
            with harness.load():
                wait_for_progress(harness)
                fill_tablespace(harness, space)
                wait_until(lambda: active_relay.stats.database_errors > 0, 30, "a full disk")
                harness.execute("DROP TABLE filler")
                wait_for_progress(harness)
            assert_all_published_in_order(harness, broker)
        assert active_relay.stats.retried == active_relay.stats.dead == 0
    finally:
        harness.execute("DROP TABLE IF EXISTS filler")
        harness.execute("DROP TABLE pillarbox_receipt")
        server.drop_small_tablespace()


def fill_tablespace(harness: RelayHarness, space: str) -> None:
    """Insert large rows and then smaller ones until the tablespace is full."""
    harness.execute(f"CREATE TABLE filler (id INT AUTO_INCREMENT PRIMARY KEY, f LONGBLOB) TABLESPACE {space}")
    for size in (60_000, 10_000, 200):
        with pytest.raises(DBAPIError, match="1114"):
            insert_until_full(harness, size)


def insert_until_full(harness: RelayHarness, size: int) -> None:
    while True:
        harness.execute(f"INSERT INTO filler (f) VALUES (REPEAT('x', {size}))")


# Statements with an emoji. They affect every client of the server, so these tests cannot use the shared one.


@contextmanager
def statement_with_emoji(engine: Engine) -> Iterator[None]:
    """Keep a statement that contains an emoji running, by making it wait for a row lock."""
    if get_version("mysql") in ("8.0", "8.4"):
        pytest.skip("MySQL 8 can list such statements")

    def update_comment() -> None:
        with engine.begin() as connection:
            connection.exec_driver_sql("UPDATE comment SET body = '\N{FIRE}'")

    def is_list_unreadable() -> bool:
        try:
            with engine.connect() as connection:
                connection.exec_driver_sql("SELECT id FROM information_schema.processlist").all()
        except DBAPIError as error:
            return "3854" in str(error.orig)
        return False

    with ThreadPoolExecutor() as pool, engine.connect() as blocker:
        blocker.exec_driver_sql("CREATE TABLE comment (body TEXT) CHARACTER SET utf8mb4")
        blocker.exec_driver_sql("INSERT INTO comment VALUES ('')")
        update = pool.submit(update_comment)
        wait_until(is_list_unreadable)
        yield
    update.result()


def test_emoji_in_another_statement_is_no_outage_and_stops_the_watermark(harness: RelayHarness) -> None:
    engine = create_own_engine(harness.url)
    with closing(SqlStore(engine, relay_id="a", lease=60.0, host="here", version="1.2.3")) as store:
        tracker = WatermarkTracker(store.open_transactions, late_commit=900.0)
        tracker.propose({0: 7}, now=0.0)

        with statement_with_emoji(harness.database.engine):
            assert not tracker.take_safe(now=1000.0)

        wait_until(lambda: tracker.take_safe(now=1001.0))
    engine.dispose()


@pytest.mark.long
def test_emoji_in_another_statement_leaves_status_healthy(
    harness: RelayHarness, broker: MemoryPublisher, inline: Inline, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG", logger="pillarbox")
    with statement_with_emoji(harness.database.engine), running_relay(harness.url, broker, "a") as relay:
        with harness.load():
            wait_until(lambda: "3854" in caplog.text, 30, "the relay to list the transactions")
        assert_all_published_in_order(harness, broker)
        status = inline.run("status", "--database", harness.url)

    assert relay.stats.database_errors == 0
    assert status.code == 0, status.out


def test_emoji_in_another_statement_makes_status_report_locks_as_not_checked(
    server: OwnMySQL, harness: RelayHarness, inline: Inline
) -> None:
    with harness.database.engine.begin() as connection:
        Outbox().add(connection, Event({}, type="t"), to="orders")

    def read_not_checked() -> str:
        return " ".join(inline.run("status", "--database", harness.url, "--json").json["not_checked"])

    # `status` looks for locks only if an event is late.
    server.execute("UPDATE pillarbox_event SET recorded_at = recorded_at - INTERVAL 1 MINUTE")
    with statement_with_emoji(harness.database.engine):
        assert "database locks" in read_not_checked()
    assert "database locks" not in read_not_checked()


@pytest.mark.parametrize("check", ["replicas", "small-transactions", "idle-locks"])
def test_emoji_in_another_statement_makes_a_check_of_sessions_unknown(
    harness: RelayHarness, inline: Inline, check: str
) -> None:
    with statement_with_emoji(harness.database.engine):
        doctor = inline.run("doctor", "--database", harness.url, "--only", check)

    assert doctor.code == 0, doctor.out
    assert "1 unknown" in doctor.out
    assert "3854" in doctor.out
    assert "Cannot convert string" not in doctor.out, "the server's message quotes the other statement"


def test_emoji_in_another_statement_does_not_keep_a_temporary_database_from_being_dropped(
    harness: RelayHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    databases = harness.rows("SHOW DATABASES")

    with statement_with_emoji(harness.database.engine):
        with fresh_database(harness.url), database_sandbox(harness.url, "W2-S5"):
            assert len(harness.rows("SHOW DATABASES")) > len(databases) + 1
        wait_for_removals()

    assert harness.rows("SHOW DATABASES") == databases
