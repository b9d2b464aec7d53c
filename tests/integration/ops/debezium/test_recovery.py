"""Debezium continues without an operator after restarts, switchovers and migrations, and hides no loss."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager

import pytest
from sqlalchemy import Connection

from pillarbox import Event, Outbox, relay_for
from pillarbox.ops.debezium.sql.mysql import Mysql
from services.layout import Layout
from services.mysql import MySQL, mariadb, mysql
from services.own_mysql import OwnMySQL, own_mysql
from services.own_postgres import OwnPostgres, own_postgres
from services.waiting import wait_until
from tests.support.ops.debezium import DebeziumHarness, OpenHarness, event_id_of, records
from tests.support.plugins.services_fixtures import MakeTopic
from tests.support.servers.failover import Failover, mariadb_failover, mysql_failover

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]
on_mariadb = pytest.mark.parametrize("database_name", ["mariadb"], indirect=True)

RESTARTING = "restarting the connector"
# By default, the connector notices a closed connection after one to two minutes.
QUICK_RECONNECT = "--set=connect.keep.alive.interval.ms=5000"
SKIP_NO_STATEMENT = "--set=schema.history.internal.skip.unparseable.ddl=false"
UNRELATED_MIGRATION = "CREATE TABLE customers (id INT PRIMARY KEY, last_address INET6)"
UNPARSEABLE = "ALTER TABLE pillarbox_event WAIT 10 {}, DROP PERIOD IF EXISTS FOR unknown"


@pytest.fixture
def server(request: pytest.FixtureRequest) -> Iterator[OwnMySQL | OwnPostgres]:
    kinds = {"mysql": mysql, "mariadb": mariadb}
    is_postgres = request.param == "postgres"
    with own_postgres(wal_level="logical") if is_postgres else own_mysql(kind=kinds[request.param]) as started:
        yield started


def wait_for_failure(harness: DebeziumHarness) -> None:
    wait_until(lambda: harness.connector.state().failure, seconds=120, interval=0.3)


def register_and_publish(harness: DebeziumHarness, *options: str) -> list[str]:
    harness.register(*options)
    added = harness.add(3)
    assert harness.debezium("confirm").json == {"confirmed": 3}
    return added


@pytest.mark.parametrize("server", ["mysql", "mariadb", "postgres"], indirect=True)
def test_confirm_alone_resumes_publishing_after_a_restart_and_after_a_crash(
    harness_for: OpenHarness, server: OwnMySQL | OwnPostgres
) -> None:
    with harness_for(server.url) as harness:
        added = register_and_publish(harness, QUICK_RECONNECT)

        for end_server in (server.stop, server.kill):
            added += harness.add(3)
            end_server()
            server.start()
            harness.engine.dispose()
            added += harness.add(3)

            harness.debezium("confirm")
            assert (harness.sent(), harness.problems()) == (added, {})
            assert harness.sql("SELECT id FROM pillarbox_ready") == []


@pytest.mark.parametrize("server", ["mysql"], indirect=True)
def test_confirm_restarts_a_failed_task_once_unless_an_operator_has_paused_or_stopped_it(
    harness_for: OpenHarness, server: OwnMySQL
) -> None:
    server.execute("CREATE USER connector IDENTIFIED BY 'pillarbox'", "GRANT ALL ON *.* TO connector")
    with harness_for(server.url) as harness:
        added = register_and_publish(harness, "--set=database.user=connector")
        server.execute("ALTER USER connector ACCOUNT LOCK")
        server.stop()
        wait_for_failure(harness)
        server.start()
        harness.engine.dispose()
        added += harness.add(3)

        failed_again = harness.debezium("confirm", code=1).assert_stderr("PB-113", "Account is locked")
        assert failed_again.err.count(RESTARTING) == 1

        server.execute("ALTER USER connector ACCOUNT UNLOCK")
        harness.connector.connect.call("PUT", f"/connectors/{harness.connector.name}/pause")
        wait_until(lambda: harness.connector.state().connector == "PAUSED", seconds=120, interval=0.3)
        assert RESTARTING not in harness.debezium("confirm", code=1).err

        harness.connector.connect.call("PUT", f"/connectors/{harness.connector.name}/resume")
        wait_until(lambda: harness.connector.state().connector == "RUNNING", seconds=120, interval=0.3)
        assert harness.debezium("confirm").assert_stderr(RESTARTING).json == {"confirmed": 3}
        assert harness.sent() == added

        harness.connector.stop()
        assert RESTARTING not in harness.debezium("confirm", code=1).err
        assert harness.connector.state().connector == "STOPPED"


@pytest.mark.parametrize("server", ["mysql"], indirect=True)
def test_confirm_restarts_a_task_that_fails_while_it_waits(
    harness_for: OpenHarness, server: OwnMySQL, monkeypatch: pytest.MonkeyPatch
) -> None:
    read_end_offset = Mysql.read_end_offset
    later: list[str] = []

    def fail_the_task_once(kind: Mysql, connection: Connection) -> int:
        if not later:
            server.stop()
            wait_for_failure(harness)
            server.start()
            harness.engine.dispose()
            later.extend(harness.add(3))

        return read_end_offset(kind, connection)

    with harness_for(server.url) as harness:
        added = register_and_publish(harness)
        monkeypatch.setattr(Mysql, "read_end_offset", fail_the_task_once)

        assert harness.debezium("confirm").assert_stderr(RESTARTING).json == {"confirmed": 3}
        assert harness.sent() == added + later


@pytest.mark.parametrize("server", ["mysql", "mariadb"], indirect=True)
def test_events_keep_their_time_when_the_host_changes_to_summer_time(
    harness_for: OpenHarness, server: OwnMySQL
) -> None:
    server.stop()
    server.start(TZ="CEST-2")
    with harness_for(server.url) as harness:
        assert harness.sql("SELECT @@system_time_zone") == ["CEST"]
        harness.add()
        harness.register()
        harness.add()
        assert harness.debezium("confirm").json == {"confirmed": 2}

        times = {dict(record.headers())["occurredAt"].decode() for record in records(harness.kafka, harness.topic)}
        assert times == {f"{at:%Y-%m-%dT%H:%M:%S.%f}Z" for at in harness.sql("SELECT occurred_at FROM pillarbox_event")}


@on_mariadb
def test_a_migration_of_another_table_that_debezium_cannot_parse_does_not_stop_it(harness: DebeziumHarness) -> None:
    added = register_and_publish(harness)
    harness.sql(UNRELATED_MIGRATION)
    harness.sql("INSERT INTO customers VALUES (1, '::1')")
    added += harness.add(3)

    assert harness.debezium("confirm").json == {"confirmed": 3}
    assert harness.sent() == added


@on_mariadb
def test_a_row_of_another_table_that_debezium_cannot_decode_is_explained(harness: DebeziumHarness) -> None:
    added = register_and_publish(harness)
    harness.sql("CREATE TABLE notes (note TEXT COMPRESSED)")
    harness.sql("INSERT INTO notes VALUES ('a')")
    added += harness.add(3)
    harness.debezium("confirm", code=1).assert_stderr("COMPRESSED", "--snapshot")

    harness.sql("ALTER TABLE notes MODIFY note TEXT")
    harness.register("--snapshot")
    assert harness.sent() == added


@on_mariadb
def test_register_succeeds_only_when_the_connector_has_passed_the_position_of_its_failure(
    harness: DebeziumHarness,
) -> None:
    added = register_and_publish(harness, SKIP_NO_STATEMENT)
    harness.sql(UNRELATED_MIGRATION)
    added += harness.add(3)
    wait_for_failure(harness)

    harness.register(SKIP_NO_STATEMENT, code=1).assert_stderr("PB-113", "INET6")
    harness.connector.stop()  # This erases the failure.
    harness.register(SKIP_NO_STATEMENT, code=1).assert_stderr("PB-113", "INET6")

    harness.register()
    assert harness.sent() == added


@on_mariadb
@pytest.mark.parametrize(
    ("change", "symptom"),
    [
        ("ADD COLUMN note INT AFTER id", "internal schema size"),
        ("MODIFY event_key VARCHAR(255) AFTER aggregate_type", "differs in: aggregateId, key"),
        ("MODIFY headers MEDIUMTEXT AFTER routing_key", "differs in: headers"),
        ("MODIFY event_key VARCHAR(255) CHARACTER SET latin1", "differs in: key"),
        ("MODIFY event_key VARCHAR(255) AFTER destination", "PB-135"),
    ],
    ids=["added column", "moved key", "moved headers", "other character set", "moved destination"],
)
def test_an_event_that_an_unparseable_change_of_the_event_table_damages_gets_no_receipt(
    harness: DebeziumHarness, change: str, symptom: str, make_topic: MakeTopic
) -> None:
    register_and_publish(harness)
    harness.sql(UNPARSEABLE.format(change))
    key = make_topic(1) if "destination" in change else "größe"  # Debezium takes that key for the topic.
    with harness.engine.begin() as connection:
        event_id = str(Outbox().add(connection, Event({}, type="t", key=key, headers={"a": "b"}), harness.topic).id)

    harness.debezium("confirm", code=1).assert_stderr(symptom, "--snapshot")
    assert len(harness.sql("SELECT id FROM pillarbox_ready")) == 1

    harness.register("--snapshot")
    assert harness.debezium("confirm").json == {"confirmed": 1}
    published = records(harness.kafka, harness.topic)
    contents = {(event_id_of(record), record.key(), dict(record.headers()).get("a")) for record in published}
    assert (event_id, key.encode(), b"b") in contents


@on_mariadb
def test_register_fails_if_debezium_cannot_parse_the_definition_of_the_event_table(harness: DebeziumHarness) -> None:
    harness.sql("ALTER TABLE pillarbox_event ADD COLUMN origin INET6")
    added = harness.add(3)

    harness.register(code=1).assert_stderr("PB-113", "definition of the event table")

    relay_for(harness.url, harness.kafka).run(until_empty=True)
    assert harness.sent() == added


@pytest.mark.parametrize(
    ("kind", "replicate"), [(mysql, mysql_failover), (mariadb, mariadb_failover)], ids=["mysql", "mariadb"]
)
def test_the_position_is_not_lost_in_a_switchover_with_gtids(
    harness_for: OpenHarness,
    kind: Callable[[Layout], MySQL],
    replicate: Callable[..., AbstractContextManager[Failover]],
) -> None:
    with (
        own_mysql(kind=kind) as primary,
        own_mysql("--server-id=2", "--log-bin=other", "--log-slave-updates", kind=kind) as replica,
        replicate(primary, replica) as failover,
        harness_for(failover.url) as harness,
    ):
        added = register_and_publish(harness, QUICK_RECONNECT)
        failover.stop_replication()
        failover.switch()
        harness.engine.dispose()
        added += harness.add(3)

        assert "position-lost" not in harness.problems()
        harness.debezium("confirm")
        assert (harness.sent(), harness.problems()) == (added, {})
