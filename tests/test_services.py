"""The server fixtures provide the expected versions, and isolate the tests from each other."""

import pika
import pymysql
import pytest
from confluent_kafka.admin import AdminClient, ConfigResource, ResourceType
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.exc import DBAPIError, ProgrammingError

from services import control, faults
from services.access import DATABASES, fresh_database, wait_for_removals
from services.versions import get_version
from tests.support.plugins.services_fixtures import MakeTopic

SKIP_LOCKED = "SELECT id FROM event ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED"
HAS_SKIP_LOCKED = {"postgres": True, "mysql": True, "mysql57": False, "mariadb": True, "mariadb102": False}


def version_of(url: str) -> str:
    engine = create_engine(url)
    with engine.connect() as connection:
        version = connection.execute(text("SELECT version()")).scalar_one()
    engine.dispose()
    return str(version)


@pytest.mark.parametrize("database_name", DATABASES, indirect=True)
def test_each_database_server_has_the_selected_version(database_name: str, database_url: str) -> None:
    expected = {"mysql57": "5.7", "mariadb102": "10.2"}.get(database_name) or get_version(database_name)
    actual = version_of(database_url)
    assert actual.removeprefix("PostgreSQL ").startswith(f"{expected}.")
    assert ("MariaDB" in actual) == database_name.startswith("mariadb")


@pytest.mark.parametrize("database_name", DATABASES, indirect=True)
def test_only_the_newer_servers_skip_locked_rows(database_name: str, database_url: str) -> None:
    engine = create_engine(database_url)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE event (id INTEGER PRIMARY KEY)"))
    with engine.connect() as connection:
        if HAS_SKIP_LOCKED[database_name]:
            assert connection.execute(text(SKIP_LOCKED)).all() == []
        else:
            with pytest.raises(ProgrammingError, match="1064"):
                connection.execute(text(SKIP_LOCKED))
    engine.dispose()


@pytest.mark.parametrize("database_name", [name for name in DATABASES if name != "postgres"], indirect=True)
def test_mysql_servers_keep_their_default_isolation_and_durability(database_url: str) -> None:
    engine = create_engine(database_url)
    with engine.connect() as connection:
        variables = {row.Variable_name: row.Value for row in connection.execute(text("SHOW VARIABLES"))}
    engine.dispose()
    isolation = variables.get("transaction_isolation", variables.get("tx_isolation"))
    assert isolation == "REPEATABLE-READ"
    assert variables["innodb_flush_log_at_trx_commit"] == "1"
    assert variables["binlog_format"] == "ROW"


@pytest.mark.parametrize("database_name", DATABASES, indirect=True)
def test_each_test_gets_its_own_database_which_is_dropped_afterwards(database_url: str) -> None:
    with fresh_database(database_url) as first, fresh_database(database_url) as second:
        assert make_url(first).database != make_url(second).database
        engine = create_engine(first)
        forgotten = engine.connect()  # in a transaction, as a careless test leaves it
        forgotten.execute(text("SELECT 1"))
    forgotten.invalidate()
    wait_for_removals()
    with pytest.raises(DBAPIError, match=r"(?i)unknown database|does not exist"):
        engine.connect()


def test_a_virtual_host_belongs_to_one_test(rabbitmq_url: str) -> None:
    connection = pika.BlockingConnection(pika.URLParameters(rabbitmq_url))
    connection.channel().queue_declare("orders", durable=True, arguments={"x-queue-type": "quorum"})
    connection.close()
    assert make_url(rabbitmq_url).database not in ("", "/", None)


def test_a_topic_has_three_replicas_and_room_for_4_mib(kafka_admin: AdminClient, make_topic: MakeTopic) -> None:
    topic = make_topic(4, retention_ms="60000")
    partitions = kafka_admin.list_topics(topic, timeout=10).topics[topic].partitions
    assert {len(partition.replicas) for partition in partitions.values()} == {3}
    assert len(partitions) == 4
    resource = ConfigResource(ResourceType.TOPIC, topic)
    config = kafka_admin.describe_configs([resource])[resource].result(10)
    assert config["min.insync.replicas"].value == "2"
    assert config["max.message.bytes"].value == "4194304"
    assert config["retention.ms"].value == "60000"


@pytest.mark.parametrize("database_name", [name for name in DATABASES if name != "postgres"], indirect=True)
def test_the_c_driver_logs_in_to_each_mysql(database_url: str, mysqldb: object) -> None:
    engine = create_engine(make_url(database_url).set(drivername="mysql+mysqldb"))
    with engine.connect() as connection:
        assert connection.execute(text("SELECT 1")).scalar_one() == 1
    engine.dispose()


@pytest.mark.fault
def test_a_killed_server_comes_back_with_what_was_committed(mysql57_url: str) -> None:
    if "mysql57" not in control.running():
        pytest.skip("the server was provided by the user, so the test must not kill it")
    engine = create_engine(mysql57_url)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE event (id INTEGER PRIMARY KEY)"))
        connection.execute(text("INSERT INTO event VALUES (7)"))
    engine.dispose()

    faults.kill("mysql57")
    with pytest.raises(pymysql.err.OperationalError):
        engine.raw_connection()
    faults.start("mysql57")

    with engine.connect() as connection:
        assert connection.execute(text("SELECT id FROM event")).scalar_one() == 7
    engine.dispose()


@pytest.mark.fault
def test_a_killed_broker_is_gone_and_registers_again(kafka_admin: AdminClient) -> None:
    if "kafka" not in control.running():
        pytest.skip("the cluster was provided by the user, so the test must not kill it")
    with faults.killed("kafka2"):
        assert "kafka" not in control.running()
    assert set(kafka_admin.list_topics(timeout=10).brokers) == {1, 2, 3}
