"""`pillarbox debezium` with a real Kafka Connect: switching to Debezium and back, and every way to lose a position."""

import threading
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import UTC, datetime
from typing import Any

import pytest
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource
from sqlalchemy import create_engine

from pillarbox import Event, Outbox, relay_for
from pillarbox.core.relay.sql.debezium import use_connector
from pillarbox.errors import UnsupportedWithDebeziumError
from pillarbox.ops.debezium import manager
from services.own_connect import delete_topics_of
from services.own_mysql import own_mysql
from services.own_postgres import own_postgres
from services.waiting import wait_until
from tests.support.ops.debezium import DebeziumHarness, OpenHarness
from tests.support.outbox.state_query import DELIVERIES

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]
on_postgres_and_mysql = pytest.mark.parametrize("database_name", ["postgres", "mysql"], indirect=True)


def confirm_events_and_stop_connector(harness: DebeziumHarness) -> list[str]:
    harness.register()
    harness.debezium("confirm")  # without the lock, an event may be in both snapshot and stream
    added = harness.add(3)
    assert harness.debezium("confirm").json == {"confirmed": 3}
    harness.connector.stop()
    return added


def assert_a_snapshot_closes_the_gap(harness: DebeziumHarness, added: list[str]) -> None:
    assert "--snapshot" in harness.problems()["position-lost"]
    harness.debezium("confirm", code=1).assert_stderr("PB-113")
    harness.register(code=1).assert_stderr("PB-102", "--snapshot")
    harness.register("--snapshot")
    harness.debezium("confirm")
    assert (harness.sent(), harness.problems()) == (added, {})


@pytest.mark.parametrize("database_name", ["postgres", "mysql", "mariadb"], indirect=True)
def test_events_arrive_in_order_after_a_switch_to_debezium_and_back(
    harness_for: OpenHarness, database_url: str
) -> None:
    with harness_for(database_url, "shop_") as harness:
        added = harness.add(2)
        relay_for(harness.url, harness.kafka, table_prefix="shop_").run(until_empty=True)
        added += harness.add(3)
        assert [*harness.problems()] == ["not-registered"]

        harness.register()
        wait_until(lambda: len(harness.sent()) == 5, seconds=120, interval=0.3)
        added += harness.add(4)
        assert harness.debezium("confirm").json == {"confirmed": 7}
        assert (harness.sent(), harness.problems()) == (added, {})
        assert harness.sql(f"SELECT status FROM {DELIVERIES}") == ["SENT"] * 9
        assert "task RUNNING" in harness.run("debezium", "check", "--connect", harness.connect).out

        harness.connector.stop()
        added += harness.add(2)
        assert [*harness.problems()] == ["not-running"]
        assert harness.run("prune", "--keep", "0s").code == 0
        assert harness.sql(f"SELECT status FROM {DELIVERIES}") == ["PENDING"] * 2
        harness.debezium("remove")
        relay_for(harness.url, harness.kafka, table_prefix="shop_").run(until_empty=True)
        assert (harness.sent(), harness.connector.settings()) == (added, None)


@on_postgres_and_mysql
def test_concurrent_writer_loses_no_events_and_keeps_their_order(harness: DebeziumHarness) -> None:
    switch_and_switch_back_while_writing(harness, lock=False)


def test_concurrent_writer_loses_no_events_with_the_mysql_snapshot_lock(harness_for: OpenHarness) -> None:
    with own_mysql() as server, harness_for(server.url) as harness:
        switch_and_switch_back_while_writing(harness, lock=True)


def switch_and_switch_back_while_writing(harness: DebeziumHarness, *, lock: bool) -> None:
    added, done = [], threading.Event()

    def write() -> None:
        while not done.wait(0.01):
            added.extend(harness.add())

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            harness.register(lock=lock)
            harness.debezium("confirm")
            harness.register("--snapshot", lock=lock)
            harness.debezium("confirm")
            harness.debezium("remove")
        finally:
            done.set()
        writer.result()
    relay_for(harness.url, harness.kafka).run(until_empty=True)
    assert harness.sent() == added


@on_postgres_and_mysql
def test_open_transactions_delay_neither_confirm_nor_the_switch_back_and_lose_nothing(harness: DebeziumHarness) -> None:
    harness.register()
    harness.debezium("confirm")
    with harness.engine.begin() as connection:
        added = [str(Outbox().add(connection, Event({}, type="slow"), harness.topic).id), *harness.add()]
        assert harness.debezium("confirm").json == {"confirmed": 1}
    assert harness.debezium("confirm").json == {"confirmed": 1}
    assert harness.run("prune", "--keep", "0s").code == 0
    counts = [harness.sql(f"SELECT COUNT(*) FROM pillarbox_{table}")[0] for table in ("ready", "event", "receipt")]
    assert counts == [0, 1, 1]  # The newest event is never pruned.

    with harness.engine.begin() as connection:
        added += [str(Outbox().add(connection, Event({}, type="slow"), harness.topic).id), *harness.add()]
        harness.debezium("remove")
        relay_for(harness.url, harness.kafka).run(until_empty=True)
    relay_for(harness.url, harness.kafka).run(until_empty=True)
    assert set(harness.sent()) == set(added)


@on_postgres_and_mysql
@pytest.mark.parametrize("adds_before_the_switch", [True, False])
def test_a_transaction_that_is_open_during_the_switch_cannot_give_debezium_a_scheduled_event(
    harness: DebeziumHarness, monkeypatch: pytest.MonkeyPatch, adds_before_the_switch: bool
) -> None:
    """Either the application or `register` is refused. The transaction starts after `register` has made its checks."""
    is_open, refused = threading.Event(), list[str]()

    def write() -> None:
        with application.begin() as connection:
            connection.exec_driver_sql("SELECT COUNT(*) FROM pillarbox_event")  # This takes the snapshot.
            if not adds_before_the_switch:
                is_open.set()
                wait_until(lambda: harness.sql("SELECT mode FROM pillarbox_meta") == ["debezium"])
            try:
                Outbox().add(
                    connection, Event({}, type="t"), harness.topic, available_at=datetime(2200, 1, 1, tzinfo=UTC)
                )
            except UnsupportedWithDebeziumError:
                refused.append("add")
            is_open.set()
            wait_until(lambda: len(attempts) > 1 or harness.sql("SELECT mode FROM pillarbox_meta") == ["debezium"])

    def switch_during_the_transaction(*arguments: Any, **options: Any) -> None:
        if not attempts:
            writers.append(pool.submit(write))
            assert is_open.wait(60)
        attempts.append(None)
        use_connector(*arguments, **options)

    attempts, writers = list[None](), list[Future[None]]()
    application = create_engine(harness.url, isolation_level="REPEATABLE READ")
    monkeypatch.setattr(manager, "use_connector", switch_during_the_transaction)
    with ThreadPoolExecutor(1) as pool:
        result = harness.run(
            "debezium",
            "register",
            "--expose-password",
            "--connect",
            harness.connect,
            "--set",
            "snapshot.locking.mode=none",
        )
        writers[0].result()
    application.dispose()

    if refused:
        assert (result.code, harness.sql("SELECT id FROM pillarbox_event")) == (0, [])
    else:
        result.assert_stderr("PB-114")
        assert (harness.sql("SELECT mode FROM pillarbox_meta"), harness.connector.settings()) == (["polling"], None)
    assert harness.sent() == []


@on_postgres_and_mysql
def test_an_event_that_is_uncommitted_when_register_starts_is_published(harness: DebeziumHarness) -> None:
    with ThreadPoolExecutor(1) as pool:
        with harness.engine.begin() as connection:
            added = [str(Outbox().add(connection, Event({}, type="slow"), harness.topic).id), *harness.add()]
            registering = pool.submit(harness.register)
            # On PostgreSQL, `register` waits for the transaction.
            wait_until(
                harness.connector.settings if connection.dialect.name == "postgresql" else registering.done, seconds=120
            )
        registering.result()
    assert harness.debezium("confirm").json == {"confirmed": 2}
    assert set(harness.sent()) == set(added)


@on_postgres_and_mysql
def test_connector_that_lost_its_offset_publishes_the_events_without_a_receipt(harness: DebeziumHarness) -> None:
    added = confirm_events_and_stop_connector(harness) + harness.add(2)
    harness.connector.reset_offset()
    harness.connector.start()
    harness.debezium("confirm")
    assert harness.sent() == added


@on_postgres_and_mysql
def test_an_event_that_is_too_large_stops_the_connector_and_is_not_lost(
    harness: DebeziumHarness, kafka_admin: AdminClient
) -> None:
    def set_max_message_size(size: int) -> None:
        entry = ConfigEntry("max.message.bytes", str(size), incremental_operation=AlterConfigOpType.SET)
        topic = ConfigResource("topic", harness.topic, incremental_configs=[entry])
        kafka_admin.incremental_alter_configs([topic])[topic].result(30)

    set_max_message_size(200_000)
    harness.register()
    harness.debezium("confirm")
    added = harness.add(1, "x" * 300_000) + harness.add()
    harness.debezium("confirm", code=1).assert_stderr("RecordTooLargeException", "max.message.bytes")
    set_max_message_size(1_000_000)
    harness.register()
    assert harness.debezium("confirm").json == {"confirmed": 2}
    assert set(harness.sent()) == set(added)


@on_postgres_and_mysql
def test_failed_login_leaves_the_outbox_in_polling_mode(harness: DebeziumHarness) -> None:
    result = harness.register(
        "--set", "database.user=nobody", "--set", "database.password=s3cret", code=1
    ).assert_stderr("PB-113")
    assert "s3cret" not in result.err
    assert harness.sql("SELECT mode FROM pillarbox_meta") == ["polling"]


def test_manually_changed_settings_and_a_dropped_slot_are_detected(harness_for: OpenHarness, postgres_url: str) -> None:
    with harness_for(postgres_url) as harness:
        added = confirm_events_and_stop_connector(harness) + harness.add(2)
        harness.connector.configure(harness.connector.settings() | {"errors.tolerance": "all"})
        assert "settings-changed" in harness.problems()
        harness.sql(f"SELECT pg_drop_replication_slot('{harness.connector.name}')")
        assert_a_snapshot_closes_the_gap(harness, added)
        harness.debezium("remove")
        assert harness.sql("SELECT 1 FROM pg_replication_slots WHERE database = current_database()") == []


def test_heartbeats_advance_an_idle_slot_and_an_invalidated_slot_is_detected(harness_for: OpenHarness) -> None:
    with own_postgres(wal_level="logical", max_slot_wal_keep_size="64MB") as server, harness_for(server.url) as harness:
        harness.register()
        harness.debezium("confirm")
        (end,) = harness.sql("SELECT pg_switch_wal()")
        wait_until(
            lambda: harness.sql(f"SELECT 1 FROM pg_replication_slots WHERE confirmed_flush_lsn > '{end}'"),
            seconds=120,
            interval=0.3,
        )
        harness.connector.stop()
        added = []
        for _ in range(7):
            added += harness.add()
            harness.sql("SELECT pg_switch_wal()")
        harness.sql("CHECKPOINT")
        assert_a_snapshot_closes_the_gap(harness, added)


def test_purged_binary_log_is_detected(harness_for: OpenHarness) -> None:
    with own_mysql() as server, harness_for(server.url) as harness:
        added = confirm_events_and_stop_connector(harness) + harness.add(2)

        def purged() -> bool:  # fails until the server notices that the connector has disconnected
            server.execute("FLUSH BINARY LOGS")
            server.execute(f"PURGE BINARY LOGS TO '{harness.sql('SHOW BINARY LOGS')[-1]}'")
            return len(harness.sql("SHOW BINARY LOGS")) == 1

        wait_until(purged, seconds=120, interval=0.3)
        assert_a_snapshot_closes_the_gap(harness, added)


def test_deleted_schema_history_is_detected(harness_for: OpenHarness, mysql_url: str) -> None:
    with harness_for(mysql_url) as harness:
        added = confirm_events_and_stop_connector(harness) + harness.add(2)
        delete_topics_of(f"{harness.connector.name}.history", harness.kafka)
        harness.register(code=1).assert_stderr("PB-113")
        assert "--snapshot" in harness.problems()["task-failed"]
        harness.register("--snapshot")
        harness.debezium("confirm")
        assert harness.sent() == added


def assert_skipped_events_are_reported_and_recovered(harness: DebeziumHarness, skipped: list[str]) -> None:
    later = harness.add()
    harness.debezium("confirm", code=1).assert_stderr("PB-135", f"{len(skipped)} events")
    assert "--snapshot" in harness.problems()["events-skipped"]
    assert harness.run("prune", "--keep", "0s").code == 0
    assert harness.sql(f"SELECT event_id FROM {DELIVERIES} WHERE status = 'PENDING' ORDER BY id") == skipped

    harness.register("--snapshot")
    assert harness.debezium("confirm").json == {"confirmed": len(skipped)}
    assert harness.problems() == {}
    assert set(harness.sent()) >= {*skipped, *later}


@pytest.mark.parametrize(
    ("database_name", "setting"),
    [("mariadb", "binlog_format = 'MIXED'"), ("mysql", "sql_log_bin = 0")],
    indirect=["database_name"],
)
def test_events_of_a_session_that_logs_no_rows_get_no_receipt(harness: DebeziumHarness, setting: str) -> None:
    harness.register()
    harness.debezium("confirm")
    application = create_engine(harness.url, connect_args={"init_command": f"SET SESSION {setting}"})
    with application.begin() as connection:
        skipped = [str(event.id) for event in Outbox().add_all(connection, [Event({}, type="t")] * 2, harness.topic)]
    application.dispose()
    wait_until(lambda: "events-overdue" in harness.problems(), seconds=40, interval=0.3)
    assert_skipped_events_are_reported_and_recovered(harness, skipped)


@pytest.mark.parametrize("change", ["DROP TABLE pillarbox_event", "SET TABLE pillarbox_event WHERE (id < 0)"])
def test_events_temporarily_excluded_from_the_publication_get_no_receipt(
    harness_for: OpenHarness, postgres_url: str, change: str
) -> None:
    with harness_for(postgres_url) as harness:
        harness.register()
        harness.debezium("confirm")
        harness.sql(f"ALTER PUBLICATION {harness.connector.name} {change}")
        skipped = harness.add(2)
        assert "position-lost" in harness.problems()
        harness.sql(f"ALTER PUBLICATION {harness.connector.name} SET TABLE pillarbox_event")
        assert_skipped_events_are_reported_and_recovered(harness, skipped)


def test_events_from_before_a_re_created_slot_get_no_receipt(harness_for: OpenHarness, postgres_url: str) -> None:
    with harness_for(postgres_url) as harness:
        added = confirm_events_and_stop_connector(harness) + harness.add(2)
        wait_until(
            lambda: (
                not harness.sql(
                    f"SELECT 1 FROM pg_replication_slots WHERE active AND slot_name = '{harness.connector.name}'"
                )
            ),
            seconds=120,
            interval=0.3,
        )
        harness.sql(f"SELECT pg_drop_replication_slot('{harness.connector.name}')")
        harness.sql(f"SELECT pg_create_logical_replication_slot('{harness.connector.name}', 'pgoutput')")
        harness.register(code=1).assert_stderr("PB-113")
        assert "--snapshot" in harness.problems()["task-failed"]
        harness.debezium("confirm", code=1).assert_stderr("PB-113")
        harness.register("--snapshot")
        assert harness.debezium("confirm").json == {"confirmed": 2}
        assert harness.sent() == added
