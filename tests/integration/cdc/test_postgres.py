"""What can go wrong with a slot: each is found and said, and nothing is lost."""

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
from pillarbox.db import status_view as view
from pillarbox.db.engines import relay_engine
from pillarbox.errors import LogMisconfiguredError, LogPositionLostError
from tests.acceptance.processes import Cli
from tests.acceptance.test_relay_endpoints import ANYWHERE, metric
from tests.integration.cdc.world import World, check_loss_is_said_and_cured, findings, world_at
from tests.own_postgres import VERSION, OwnPostgres, own_postgres
from tests.waiting import wait_until

NEXT_SEGMENT = ("SELECT pg_logical_emit_message(true, 'other', '')", "SELECT pg_switch_wal()")


@pytest.fixture
def world(postgres_url: str) -> Iterator[World]:
    with world_at(postgres_url) as found:
        yield found
        found.sql("ALTER SYSTEM RESET ALL", "SELECT pg_reload_conf()")


def configure(world: World, name: str, value: str) -> None:
    world.sql(f"ALTER SYSTEM SET {name} = '{value}'", "SELECT pg_reload_conf()")
    wait_until(lambda: world.sql(f"SHOW {name}") == [(value,)])


def test_a_slot_that_is_dropped_or_read_by_another_and_a_publication_that_is_changed(world: World) -> None:
    less = "TABLE outbox_event (id, event_id)" if VERSION >= 15 else "(publish = 'truncate')"
    for harm, words in {
        f"SELECT pg_drop_replication_slot('{world.slot}')": "does not exist",
        f"SELECT pg_replication_slot_advance('{world.slot}', pg_current_wal_lsn())": "somebody else read it",
        f"ALTER PUBLICATION {world.slot} SET {less}": "leaves out inserts or columns",
    }.items():
        world.add(2)
        world.sql(harm)
        check_loss_is_said_and_cured(world, words)
    assert len(world.arrived) == world.added


def test_a_column_of_another_type_is_named(world: World) -> None:
    world.sql(f"ALTER PUBLICATION {world.slot} SET TABLE outbox_event", view.DROP)
    for kind in ("bigint", "int"):
        world.sql(f"ALTER TABLE outbox_event ALTER schema_version TYPE {kind}")
        world.add()

    check_loss_is_said_and_cured(world, "schema_version missing or of another type")


def test_a_slot_near_the_servers_limit_is_a_warning_before_it_is_a_loss(world: World, tmp_path: Path) -> None:
    configure(world, "max_slot_wal_keep_size", "32MB")
    world.add(2)
    world.sql(*NEXT_SEGMENT * 2)
    assert "max_slot_wal_keep_size leaves" in findings(world)["log-retention"]
    with Cli(tmp_path).started("metrics", *ANYWHERE, "--database", world.url) as watch:
        watch.until(lambda: metric(watch, "pillarbox_outbox_log_retained_bytes") > 16 << 20)

    world.sql(*NEXT_SEGMENT * 2, "CHECKPOINT")

    check_loss_is_said_and_cured(world, "invalidated")


def test_a_slot_is_dropped_only_beyond_the_users_own_limit(world: World) -> None:
    world.add(2)
    assert not drop_slot_over(world.engine, 1 << 30)
    assert "would be dropped" in drop_slot_over(world.engine, 0, dry_run=True)
    assert world.count("pg_replication_slots") == 1

    drop_slot_over(world.engine, 0)

    assert world.count("pg_replication_slots") == 0
    check_loss_is_said_and_cured(world, "--drop-slot-over")


def test_an_idle_outbox_pins_no_wal(world: World) -> None:
    with world.relay().started():
        ((end,),) = world.sql(*NEXT_SEGMENT)
        wait_until(lambda: world.sql("CHECKPOINT", f"SELECT 1 FROM pg_replication_slots WHERE restart_lsn > '{end}'"))


def test_a_commit_that_waits_for_its_standby_is_not_sent(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(source, "_WAIT_TIMEOUT", 0.3)
    world.sql(f"ALTER DATABASE {world.app.url.database} SET synchronous_commit = local")
    configure(world, "synchronous_standby_names", "absent")
    world.sql("CHECKPOINT")  # the checkpointer tells the others of it
    with world.app.connect() as connection, world.relay().started() as relay:
        connection.exec_driver_sql("SET synchronous_commit = on")
        world.add(on=connection)
        committing = threading.Thread(target=connection.commit)
        committing.start()
        try:
            wait_until(lambda: world.arrived or "synchronous standby" in str(relay.health().details))
            assert not world.arrived
        finally:
            configure(world, "synchronous_standby_names", "")
            committing.join()
        wait_until(lambda: world.arrived == [1])


def test_another_program_on_the_slot_is_named_and_left_alone(world: World) -> None:
    world.add()
    with psycopg.connect(
        world.url.replace("+psycopg", ""), replication="database", application_name="stranger", autocommit=True
    ) as other:
        options = f"(proto_version '1', publication_names '{world.slot}')"
        other.pgconn.exec_(f"START_REPLICATION SLOT {world.slot} LOGICAL 0/0 {options}".encode())
        with world.relay().started():
            wait_until(lambda: "(stranger)" in findings(world).get("log-unreadable", ""))
            other.close()
            wait_until(lambda: world.arrived == [1])


def test_a_copy_of_the_database_leaves_the_originals_slot_alone(world: World, postgres: OwnPostgres) -> None:
    world.add(2)
    world.app.dispose()
    world.sql(f"CREATE DATABASE a_copy TEMPLATE {world.app.url.database}")
    try:
        with world_at(str(make_url(postgres.url).set(database="a_copy")), log=False) as copy:
            copy.added = 2
            with pytest.raises(LogPositionLostError, match=r"belongs to the database.*copied or renamed"):
                copy.drain()
            assert "belongs to the database" in findings(copy)["log-lost"]
            use_log(copy.engine)
            assert copy.drain() == [1, 2]
            copy.sql("SELECT pg_terminate_backend(active_pid, 9000) FROM pg_replication_slots")
        assert world.drain() == [1, 2]
    finally:
        world.sql("DROP DATABASE a_copy WITH (FORCE)")


def test_a_partitioned_table_with_a_column_of_the_users_will_do(postgres_url: str) -> None:
    with world_at(postgres_url, log=False) as world:
        world.sql(
            view.DROP,
            "ALTER TABLE outbox_event RENAME TO old",
            "CREATE TABLE outbox_event (tenant int, LIKE old INCLUDING DEFAULTS, PRIMARY KEY (id))"
            " PARTITION BY RANGE (id)",
            "CREATE TABLE low PARTITION OF outbox_event FOR VALUES FROM (0) TO (3)",
            "CREATE TABLE high PARTITION OF outbox_event DEFAULT",
        )
        use_log(world.engine)
        world.add(4)
        world.sql(f"ALTER PUBLICATION {world.slot} SET TABLE outbox_event")  # as on 14, which has no column lists
        world.add()

        assert (world.drain(), world.count("outbox_receipt")) == ([1, 2, 3, 4, 5], 0)


def test_what_init_asks_of_the_administrator_is_all_that_it_takes(postgres_url: str) -> None:
    with world_at(postgres_url, log=False) as world:
        world.sql("CREATE ROLE humble LOGIN", "GRANT ALL ON ALL TABLES IN SCHEMA public TO humble")
        world.url = world.url.replace("pillarbox@", "humble@")
        arguments = "boolean, text, text" + ", boolean" * (VERSION >= 17)
        world.sql(f"REVOKE EXECUTE ON FUNCTION pg_logical_emit_message({arguments}) FROM PUBLIC")
        for lacking in ("no REPLICATION privilege; humble may not mark", "may not create the publication"):
            with pytest.raises(LogMisconfiguredError, match=lacking) as refusal:
                use_log(relay_engine(world.url))
            assert "log-lost" not in findings(world)
            world.sql(refusal.value.how_to_fix.removeprefix("As an administrator: "))
        use_log(relay_engine(world.url))
        world.add()

        assert world.drain(source="log") == [1]


def test_an_engine_that_makes_its_own_connections_will_do(postgres_url: str) -> None:
    engine = create_engine(postgres_url, creator=lambda: psycopg.connect(postgres_url.replace("+psycopg", "")))
    with world_at(postgres_url, log=False) as world:
        use_log(relay_engine(engine))
        world.add()

        relay_for(engine, world.broker).run(until_empty=True)

        assert (world.arrived, world.count("outbox_range")) == ([1], 1)


@pytest.mark.long
def test_wal_level_replica_is_refused_with_its_statement() -> None:
    with own_postgres() as server, world_at(server.url, log=False) as world:
        with pytest.raises(LogMisconfiguredError, match="ALTER SYSTEM SET wal_level = logical"):
            use_log(world.engine)
        assert world.count("outbox_log") == 0
