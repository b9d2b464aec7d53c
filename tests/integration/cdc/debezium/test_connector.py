"""`pillarbox cdc` against a real Kafka Connect: there and back, and each way to lose a position."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource
from sqlalchemy import create_engine

from pillarbox import Event, Outbox, relay_for
from tests.integration.cdc.debezium.shop import OpenShop, Shop
from tests.kafka_connect import delete_topics_of
from tests.own_mysql import own_mysql
from tests.own_postgres import own_postgres
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]
BOTH = pytest.mark.parametrize("database_name", ["postgres", "mysql"], indirect=True)


def settled_and_stopped(shop: Shop) -> list[str]:
    shop.register()
    shop.cdc("settle")  # without the lock, an event may be in both snapshot and stream
    added = shop.add(3)
    assert shop.cdc("settle").json == {"settled": 3}
    shop.connector.stop()
    return added


def assert_a_snapshot_closes_the_gap(shop: Shop, added: list[str]) -> None:
    assert "--snapshot" in shop.problems()["position-lost"]
    shop.cdc("settle", code=1).says("PB-113")
    shop.register(code=4).says("PB-102", "--snapshot")
    shop.register("--snapshot")
    shop.cdc("settle")
    assert (shop.sent(), shop.problems()) == (added, {})


@pytest.mark.parametrize("database_name", ["postgres", "mysql", "mariadb"], indirect=True)
def test_from_polling_to_debezium_and_back_every_event_arrives_in_order(shop_on: OpenShop, database_url: str) -> None:
    with shop_on(database_url, "shop_") as shop:
        added = shop.add(2)
        relay_for(shop.url, shop.kafka, table_prefix="shop_").run(until_empty=True)
        added += shop.add(3)
        assert [*shop.problems()] == ["not-registered"]

        shop.register()
        wait_until(lambda: len(shop.sent()) == 5, seconds=120, interval=0.3)
        added += shop.add(4)
        assert shop.cdc("settle").json == {"settled": 7}
        assert (shop.sent(), shop.problems()) == (added, {})
        assert shop.sql("SELECT status FROM outbox_status") == ["SENT"] * 9
        assert "task RUNNING" in shop.run("cdc", "status", "--connect", shop.connect).out

        shop.connector.stop()
        added += shop.add(2)
        assert [*shop.problems()] == ["not-running"]
        assert shop.run("prune", "--keep", "0s").code == 0
        assert shop.sql("SELECT status FROM outbox_status") == ["PENDING"] * 2
        shop.cdc("remove")
        relay_for(shop.url, shop.kafka, table_prefix="shop_").run(until_empty=True)
        assert (shop.sent(), shop.connector.settings()) == (added, None)


@BOTH
def test_an_application_that_writes_all_the_while_loses_nothing_and_keeps_its_order(shop: Shop) -> None:
    there_and_back_beside_a_writer(shop, lock=False)


def test_nor_does_it_under_mysql_s_snapshot_lock(shop_on: OpenShop) -> None:
    with own_mysql() as server, shop_on(server.url) as shop:
        there_and_back_beside_a_writer(shop, lock=True)


def there_and_back_beside_a_writer(shop: Shop, *, lock: bool) -> None:
    added, done = [], threading.Event()

    def write() -> None:
        while not done.wait(0.01):
            added.extend(shop.add())

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            shop.register(lock=lock)
            shop.cdc("settle")
            shop.register("--snapshot", lock=lock)
            shop.cdc("settle")
            shop.cdc("remove")
        finally:
            done.set()
        writer.result()
    relay_for(shop.url, shop.kafka).run(until_empty=True)
    assert shop.sent() == added


@BOTH
def test_nothing_is_settled_past_a_transaction_that_is_still_open(shop: Shop) -> None:
    shop.register()
    with shop.engine.begin() as connection:
        Outbox().add(connection, Event({}, type="slow"), shop.topic)
        shop.add()
        shop.cdc("settle", "--timeout", "2", code=4).says("still open")
    assert shop.cdc("settle").json == {"settled": 2}


@BOTH
def test_a_connector_that_has_lost_its_offset_sends_what_has_no_receipt(shop: Shop) -> None:
    added = settled_and_stopped(shop) + shop.add(2)
    shop.connector.reset_offset()
    shop.connector.start()
    shop.cdc("settle")
    assert shop.sent() == added


@BOTH
def test_an_event_that_is_too_large_stops_the_connector_and_is_not_lost(shop: Shop, kafka_admin: AdminClient) -> None:
    def allow(size: int) -> None:
        entry = ConfigEntry("max.message.bytes", str(size), incremental_operation=AlterConfigOpType.SET)
        topic = ConfigResource("topic", shop.topic, incremental_configs=[entry])
        kafka_admin.incremental_alter_configs([topic])[topic].result(30)

    allow(200_000)
    shop.register()
    shop.cdc("settle")
    added = shop.add(1, "x" * 300_000) + shop.add()
    shop.cdc("settle", code=1).says("RecordTooLargeException", "max.message.bytes")
    allow(1_000_000)
    shop.register()
    assert shop.cdc("settle").json == {"settled": 2}
    assert set(shop.sent()) == set(added)


@BOTH
def test_a_refused_login_leaves_the_outbox_to_its_relays(shop: Shop) -> None:
    refusal = shop.register("--set", "database.user=nobody", "--set", "database.password=s3cret", code=1).says("PB-113")
    assert "s3cret" not in refusal.err
    assert shop.sql("SELECT mode FROM outbox_meta") == ["polling"]


def test_settings_changed_by_hand_and_a_dropped_slot_are_found(shop_on: OpenShop, postgres_url: str) -> None:
    with shop_on(postgres_url) as shop:
        added = settled_and_stopped(shop) + shop.add(2)
        shop.connector.configure(shop.connector.settings() | {"errors.tolerance": "all"})
        assert "settings-changed" in shop.problems()
        shop.sql(f"SELECT pg_drop_replication_slot('{shop.connector.name}')")
        assert_a_snapshot_closes_the_gap(shop, added)
        shop.cdc("remove")
        assert shop.sql("SELECT 1 FROM pg_replication_slots WHERE database = current_database()") == []


def test_heartbeats_move_an_idle_slot_and_an_invalidated_one_is_found(shop_on: OpenShop) -> None:
    with own_postgres(wal_level="logical", max_slot_wal_keep_size="64MB") as server, shop_on(server.url) as shop:
        shop.register()
        shop.cdc("settle")
        (end,) = shop.sql("SELECT pg_switch_wal()")
        wait_until(
            lambda: shop.sql(f"SELECT 1 FROM pg_replication_slots WHERE confirmed_flush_lsn > '{end}'"),
            seconds=120,
            interval=0.3,
        )
        shop.connector.stop()
        added = []
        for _ in range(7):
            added += shop.add()
            shop.sql("SELECT pg_switch_wal()")
        shop.sql("CHECKPOINT")
        assert_a_snapshot_closes_the_gap(shop, added)


def test_a_purged_binary_log_is_found(shop_on: OpenShop) -> None:
    with own_mysql() as server, shop_on(server.url) as shop:
        added = settled_and_stopped(shop) + shop.add(2)

        def purged() -> bool:  # not while the server still takes the connector for a reader
            server.execute("FLUSH BINARY LOGS")
            server.execute(f"PURGE BINARY LOGS TO '{shop.sql('SHOW BINARY LOGS')[-1]}'")
            return len(shop.sql("SHOW BINARY LOGS")) == 1

        wait_until(purged, seconds=120, interval=0.3)
        assert_a_snapshot_closes_the_gap(shop, added)


def test_a_deleted_schema_history_is_found(shop_on: OpenShop, mysql_url: str) -> None:
    with shop_on(mysql_url) as shop:
        added = settled_and_stopped(shop) + shop.add(2)
        delete_topics_of(f"{shop.connector.name}.history", shop.kafka)
        shop.register(code=1).says("PB-113")
        assert "--snapshot" in shop.problems()["task-failed"]
        shop.register("--snapshot")
        shop.cdc("settle")
        assert shop.sent() == added


def assert_skipped_events_are_reported_and_recovered(shop: Shop, skipped: list[str]) -> None:
    later = shop.add()
    shop.cdc("settle", code=1).says("PB-135", f"{len(skipped)} events")
    assert "--snapshot" in shop.problems()["events-skipped"]
    assert shop.run("prune", "--keep", "0s").code == 0
    assert shop.sql("SELECT event_id FROM outbox_status WHERE status = 'PENDING' ORDER BY id") == skipped

    shop.register("--snapshot")
    assert shop.cdc("settle").json == {"settled": len(skipped)}
    assert shop.problems() == {}
    assert set(shop.sent()) >= {*skipped, *later}


@pytest.mark.parametrize(
    ("database_name", "setting"),
    [("mariadb", "binlog_format = 'MIXED'"), ("mysql", "sql_log_bin = 0")],
    indirect=["database_name"],
)
def test_events_of_a_session_that_logs_no_rows_get_no_receipt(shop: Shop, setting: str) -> None:
    shop.register()
    shop.cdc("settle")
    application = create_engine(shop.url, connect_args={"init_command": f"SET SESSION {setting}"})
    with application.begin() as connection:
        skipped = [str(event.id) for event in Outbox().add_all(connection, [Event({}, type="t")] * 2, shop.topic)]
    application.dispose()
    wait_until(lambda: "events-overdue" in shop.problems(), seconds=40, interval=0.3)
    assert_skipped_events_are_reported_and_recovered(shop, skipped)


@pytest.mark.parametrize("change", ["DROP TABLE outbox_event", "SET TABLE outbox_event WHERE (id < 0)"])
def test_events_that_a_publication_left_out_for_a_while_get_no_receipt(
    shop_on: OpenShop, postgres_url: str, change: str
) -> None:
    with shop_on(postgres_url) as shop:
        shop.register()
        shop.cdc("settle")
        shop.sql(f"ALTER PUBLICATION {shop.connector.name} {change}")
        skipped = shop.add(2)
        assert "position-lost" in shop.problems()
        shop.sql(f"ALTER PUBLICATION {shop.connector.name} SET TABLE outbox_event")
        assert_skipped_events_are_reported_and_recovered(shop, skipped)


def test_events_from_before_a_re_created_slot_get_no_receipt(shop_on: OpenShop, postgres_url: str) -> None:
    with shop_on(postgres_url) as shop:
        added = settled_and_stopped(shop) + shop.add(2)
        wait_until(
            lambda: (
                not shop.sql(f"SELECT 1 FROM pg_replication_slots WHERE active AND slot_name = '{shop.connector.name}'")
            ),
            seconds=120,
            interval=0.3,
        )
        shop.sql(f"SELECT pg_drop_replication_slot('{shop.connector.name}')")
        shop.sql(f"SELECT pg_create_logical_replication_slot('{shop.connector.name}', 'pgoutput')")
        shop.register(code=1).says("PB-113")
        assert "--snapshot" in shop.problems()["task-failed"]
        shop.cdc("settle", code=1).says("PB-113")
        shop.register("--snapshot")
        assert shop.cdc("settle").json == {"settled": 2}
        assert shop.sent() == added
