"""Every problem with the PostgreSQL replication slot is detected and reported, and no event is lost."""

import threading
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest
from sqlalchemy import create_engine, make_url

from pillarbox import relay_for
from pillarbox.cdc.postgres import source
from pillarbox.cdc.sources import drop_slot_over
from pillarbox.cdc.switching import use_log
from pillarbox.db.connections.engines import relay_engine
from pillarbox.errors import LogMisconfiguredError, LogPositionLostError
from services.versions import get_version
from tests.acceptance.processes import Cli
from tests.acceptance.test_relay_endpoints import HTTP_ON_ANY_PORT, metric
from tests.integration.cdc.harness import CdcHarness, assert_loss_is_reported_and_recovered, findings, open_cdc_harness
from tests.own_postgres import OwnPostgres, own_postgres
from tests.waiting import wait_until

NEXT_SEGMENT = ("SELECT pg_logical_emit_message(true, 'other', '')", "SELECT pg_switch_wal()")


@pytest.fixture
def harness(postgres_url: str) -> Iterator[CdcHarness]:
    with open_cdc_harness(postgres_url) as harness:
        yield harness
        harness.sql("ALTER SYSTEM RESET ALL", "SELECT pg_reload_conf()")


def configure(harness: CdcHarness, name: str, value: str) -> None:
    harness.sql(f"ALTER SYSTEM SET {name} = '{value}'", "SELECT pg_reload_conf()")
    wait_until(lambda: harness.sql(f"SHOW {name}") == [(value,)])


def test_relay_recovers_from_a_dropped_slot_an_advanced_slot_and_a_changed_publication(harness: CdcHarness) -> None:
    for statement, evidence in {
        f"SELECT pg_drop_replication_slot('{harness.slot}')": "does not exist",
        f"SELECT pg_replication_slot_advance('{harness.slot}', pg_current_wal_lsn())": "Another client has read it",
        f"ALTER PUBLICATION {harness.slot} SET TABLE outbox_event (id, event_id)": "omits inserts or columns",
    }.items():
        harness.add(2)
        harness.sql(statement)
        assert_loss_is_reported_and_recovered(harness, evidence)
    assert len(harness.arrived) == harness.added


def test_events_added_while_the_publication_was_missing_are_published_in_order(harness: CdcHarness) -> None:
    configure(harness, "client_min_messages", "error")  # PostgreSQL 18 reports the missing publication as a warning.
    harness.sql(f"ALTER PUBLICATION {harness.slot} RENAME TO other")
    harness.add(2)
    harness.sql(f"ALTER PUBLICATION other RENAME TO {harness.slot}")
    harness.add(2)

    assert_loss_is_reported_and_recovered(harness, "cannot be read: .*publication")


def test_column_with_the_wrong_type_is_reported(harness: CdcHarness) -> None:
    harness.sql(f"ALTER PUBLICATION {harness.slot} SET TABLE outbox_event", "DROP VIEW outbox_status")
    for kind in ("bigint", "int"):
        harness.sql(f"ALTER TABLE outbox_event ALTER schema_version TYPE {kind}")
        harness.add()

    assert_loss_is_reported_and_recovered(harness, "missing or have a different type: schema_version")


def test_slot_near_the_wal_limit_is_a_warning_before_it_is_invalidated(harness: CdcHarness, tmp_path: Path) -> None:
    configure(harness, "max_slot_wal_keep_size", "32MB")
    harness.add(2)
    harness.sql(*NEXT_SEGMENT * 2)
    assert "max_slot_wal_keep_size leaves" in findings(harness)["log-retention"]
    with Cli(tmp_path).started("metrics", *HTTP_ON_ANY_PORT, "--database", harness.url) as exporter:
        exporter.until(lambda: metric(exporter, "pillarbox_outbox_log_retained_bytes") > 16 << 20)

    harness.sql(*NEXT_SEGMENT * 2, "CHECKPOINT")

    assert_loss_is_reported_and_recovered(harness, "invalidated")


def test_slot_is_dropped_only_above_the_configured_limit(harness: CdcHarness) -> None:
    harness.add(2)
    assert not drop_slot_over(harness.engine, 1 << 30)
    assert "would be dropped" in drop_slot_over(harness.engine, 0, dry_run=True)
    assert harness.count("pg_replication_slots") == 1

    drop_slot_over(harness.engine, 0)

    assert harness.count("pg_replication_slots") == 0
    assert_loss_is_reported_and_recovered(harness, "--drop-slot-over")


def test_idle_outbox_does_not_retain_wal(harness: CdcHarness) -> None:
    with harness.relay().started():
        ((end,),) = harness.sql(*NEXT_SEGMENT)
        wait_until(lambda: harness.sql("CHECKPOINT", f"SELECT 1 FROM pg_replication_slots WHERE restart_lsn > '{end}'"))


def test_event_is_not_published_while_its_commit_waits_for_a_standby(
    harness: CdcHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(source, "_WAIT_TIMEOUT", 0.3)
    harness.sql(f"ALTER DATABASE {harness.app.url.database} SET synchronous_commit = local")
    configure(harness, "synchronous_standby_names", "absent")
    harness.sql("CHECKPOINT")  # the checkpointer process activates the setting
    with harness.app.connect() as connection, harness.relay().started() as relay:
        connection.exec_driver_sql("SET synchronous_commit = on")
        harness.add(on=connection)
        committing = threading.Thread(target=connection.commit)
        committing.start()
        try:
            wait_until(lambda: harness.arrived or "synchronous standby" in str(relay.health().details))
            assert not harness.arrived
        finally:
            configure(harness, "synchronous_standby_names", "")
            committing.join()
        wait_until(lambda: harness.arrived == [1])


def test_another_client_on_the_slot_is_reported_and_not_disconnected(harness: CdcHarness) -> None:
    harness.add()
    with psycopg.connect(
        harness.url.replace("+psycopg", ""), replication="database", application_name="other_client", autocommit=True
    ) as other:
        options = f"(proto_version '1', publication_names '{harness.slot}')"
        other.pgconn.exec_(f"START_REPLICATION SLOT {harness.slot} LOGICAL 0/0 {options}".encode())
        with harness.relay().started():
            wait_until(lambda: "(other_client)" in findings(harness).get("log-unreadable", ""))
            other.close()
            wait_until(lambda: harness.arrived == [1])


def test_copy_of_the_database_does_not_touch_the_slot_of_the_original(
    harness: CdcHarness, postgres: OwnPostgres
) -> None:
    harness.add(2)
    harness.app.dispose()
    harness.sql(f"CREATE DATABASE a_copy TEMPLATE {harness.app.url.database}")
    try:
        with open_cdc_harness(str(make_url(postgres.url).set(database="a_copy")), log=False) as copy:
            copy.added = 2
            with pytest.raises(LogPositionLostError, match=r"belongs to the database.*copied or renamed"):
                copy.drain()
            assert "belongs to the database" in findings(copy)["log-lost"]
            use_log(copy.engine)
            assert copy.drain() == [1, 2]
            copy.sql("SELECT pg_terminate_backend(active_pid, 9000) FROM pg_replication_slots")
        assert harness.drain() == [1, 2]
    finally:
        harness.sql("DROP DATABASE a_copy WITH (FORCE)")


def test_partitioned_table_with_a_custom_column_is_supported(postgres_url: str) -> None:
    with open_cdc_harness(postgres_url, log=False) as harness:
        harness.sql(
            "DROP VIEW outbox_status",
            "ALTER TABLE outbox_event RENAME TO old",
            "CREATE TABLE outbox_event (tenant int, LIKE old INCLUDING DEFAULTS, PRIMARY KEY (id))"
            " PARTITION BY RANGE (id)",
            "CREATE TABLE low PARTITION OF outbox_event FOR VALUES FROM (0) TO (3)",
            "CREATE TABLE high PARTITION OF outbox_event DEFAULT",
        )
        use_log(harness.engine)
        harness.add(4)
        harness.sql(f"ALTER PUBLICATION {harness.slot} SET TABLE outbox_event")  # PostgreSQL 14 has no column lists
        harness.add()

        assert (harness.drain(), harness.count("outbox_receipt")) == ([1, 2, 3, 4, 5], 0)


def test_statements_suggested_by_init_are_sufficient(postgres_url: str) -> None:
    with open_cdc_harness(postgres_url, log=False) as harness:
        harness.sql("CREATE ROLE humble LOGIN", "GRANT ALL ON ALL TABLES IN SCHEMA public TO humble")
        harness.url = harness.url.replace("pillarbox@", "humble@")
        arguments = "boolean, text, text" + ", boolean" * (int(get_version("postgres")) >= 17)
        harness.sql(f"REVOKE EXECUTE ON FUNCTION pg_logical_emit_message({arguments}) FROM PUBLIC")
        for message in ("no REPLICATION privilege; humble may not mark", "may not create the publication"):
            with pytest.raises(LogMisconfiguredError, match=message) as error:
                use_log(relay_engine(harness.url))
            assert "log-lost" not in findings(harness)
            harness.sql(error.value.fix.removeprefix("As an administrator: "))
        use_log(relay_engine(harness.url))
        harness.add()

        assert harness.drain(source="log") == [1]


def test_engine_with_a_custom_connection_creator_is_supported(postgres_url: str) -> None:
    engine = create_engine(postgres_url, creator=lambda: psycopg.connect(postgres_url.replace("+psycopg", "")))
    with open_cdc_harness(postgres_url, log=False) as harness:
        use_log(relay_engine(engine))
        harness.add()

        relay_for(engine, harness.broker).run(until_empty=True)

        assert (harness.arrived, harness.count("outbox_receipt_range")) == ([1], 1)


@pytest.mark.long
def test_wal_level_replica_is_rejected_with_the_statement_that_fixes_it() -> None:
    with own_postgres() as server, open_cdc_harness(server.url, log=False) as harness:
        with pytest.raises(LogMisconfiguredError, match="ALTER SYSTEM SET wal_level = logical"):
            use_log(harness.engine)
        assert harness.count("outbox_cdc") == 0
