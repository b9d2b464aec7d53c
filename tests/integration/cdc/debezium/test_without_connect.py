"""How applications, relays and commands treat an outbox in Debezium mode. These tests do not need Kafka Connect."""

from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import pytest
from confluent_kafka import Producer
from sqlalchemy import Engine

from pillarbox import Event, Outbox, relay_for
from pillarbox.brokers.kafka.reader import KafkaTopicReader
from pillarbox.cdc.debezium.databases import locate_table
from pillarbox.cdc.debezium.receipts import SkippedEvents, find_missing_in_kafka, sample_overdue_events, write_receipts
from pillarbox.cdc.switching import use_connector, use_log
from pillarbox.db.connections.engines import relay_engine
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.migrations.install import install
from pillarbox.errors import SourceMismatchError, UnsupportedWithDebeziumError
from tests.acceptance.processes import Inline
from tests.plain_drivers import open_client
from tests.schemas import OrderCreated
from tests.servers import bootstrap_of
from tests.services_fixtures import MakeTopic

pytestmark = [
    pytest.mark.parametrize("database_name", ["postgres", "mysql"], indirect=True),
    pytest.mark.matrix("each_case"),
]
EVENT = Event({}, type="t")


@pytest.fixture
def engine(database_url: str) -> Iterator[Engine]:
    engine = relay_engine(database_url)
    install(engine, ["outbox"])
    yield engine
    engine.dispose()


def test_unsupported_features_are_rejected_and_status_does_not_expect_a_relay(
    engine: Engine, database_url: str, inline: Inline, tmp_path: Path
) -> None:
    use_connector(engine, "shop")
    with pytest.raises(UnsupportedWithDebeziumError), engine.begin() as connection:
        Outbox().add(connection, EVENT, ["a", "b"])
    with pytest.raises(UnsupportedWithDebeziumError), engine.begin() as connection:
        Outbox().add(connection, EVENT, "a", available_at=datetime(2200, 1, 1, tzinfo=UTC))
    with pytest.raises(UnsupportedWithDebeziumError, match="schema ID"), engine.begin() as connection:
        Outbox().add(connection, Event(OrderCreated(1)), "a")
    with open_client("psycopg" if engine.name == "postgresql" else "pymysql", database_url) as client:
        for event, to in ((Event(OrderCreated(1)), "a"), (EVENT, ["a", "b"])):
            with pytest.raises(UnsupportedWithDebeziumError), client.transaction():
                client.add_all([event], to)
    with engine.begin() as connection:
        Outbox().add(connection, EVENT, "a")
    with pytest.raises(SourceMismatchError):
        relay_for(database_url, f"database+sqlite:///{tmp_path}/log").run(until_empty=True)
    with pytest.raises(SourceMismatchError):
        use_log(engine)
    assert inline.run("status", "--database", database_url, "--json").json["findings"] == []


def test_register_is_refused_while_events_need_a_relay(engine: Engine, database_url: str, inline: Inline) -> None:
    def register() -> str:
        environment = {"PILLARBOX_DATABASE": database_url, "PILLARBOX_BROKER": "kafka://a"}
        return inline.run("debezium", "register", "--connect", "http://127.0.0.1:1", env=environment).err

    for event, to in ((EVENT, "a"), (Event(OrderCreated(1)), "a"), (EVENT, ["a", "b"])):
        with engine.begin() as connection:
            connection.exec_driver_sql("DELETE FROM outbox_ready")
            Outbox().add(connection, event, to)
        assert ("PB-114" in register()) == ((event, to) != (EVENT, "a"))
    use_connector(engine, "shop")
    assert "PB-114" not in register()  # A connector that already publishes the outbox can be restarted.


def test_only_events_that_are_in_kafka_get_a_receipt_and_the_others_stay_recoverable(
    engine: Engine, database_url: str, kafka_url: str, make_topic: MakeTopic, inline: Inline
) -> None:
    topic, other_topic, tables = make_topic(1), make_topic(1), Transactions(engine)
    producer = Producer({"bootstrap.servers": bootstrap_of(kafka_url)})

    def publish(to: str, *event_ids: str) -> None:
        for event_id in event_ids:
            producer.produce(to, b"", headers={"id": event_id})
        assert producer.flush(60) == 0

    def column(sql: str) -> list[object]:
        return tables.read(lambda connection: list(connection.exec_driver_sql(sql).scalars()))

    def causes() -> list[str]:
        return [
            finding["cause"] for finding in inline.run("status", "--database", database_url, "--json").json["findings"]
        ]

    with engine.begin() as connection:
        added = [Outbox().add(connection, EVENT, topic)]  # with a ready row
    use_connector(engine, "shop")
    with engine.begin() as connection:
        added += Outbox().add_all(connection, [EVENT] * 3, topic)
    first, skipped, third, newest = (str(event.id) for event in added)
    publish(topic, first, "☃\x00", third, third, newest)
    publish(other_topic, skipped)

    with closing(KafkaTopicReader(kafka_url, timeout=60)) as topic_reader:
        assert find_missing_in_kafka(topic_reader, tables.read(partial(sample_overdue_events, seconds=0))) == [skipped]
        assert write_receipts(tables, topic_reader, highest_id=3) == (2, SkippedEvents(1, 2, 2))
        assert column("SELECT broker_offset FROM outbox_receipt ORDER BY id") == [0, 2]
        assert column("SELECT id FROM outbox_ready") == []
        assert inline.run("prune", "--database", database_url, "--keep", "0s").code == 0
        assert column("SELECT id FROM outbox_status WHERE status = 'PENDING' ORDER BY id") == [2, 4]
        assert column(tables.read(locate_table).snapshot) == [2, 4]
        assert causes() == ["debezium-skipped"]

        publish(topic, skipped)
        assert write_receipts(tables, topic_reader, highest_id=4) == (2, None)
        assert causes() == []


def test_config_masks_secrets_and_reports_invalid_input(engine: Engine, database_url: str, inline: Inline) -> None:
    environment = {"PILLARBOX_DATABASE": database_url, "PILLARBOX_BROKER": "kafka://a,b:1"}

    secrets = {"database.password": "s3cret", "producer.override.ssl.key.pem": "s3cret", "x.auth": "${a}s3cret"}
    overrides = [f"--set={name}={value}" for name, value in secrets.items()]

    config = inline.run("debezium", "config", *overrides, env=environment).json["config"]

    assert {name for name, value in config.items() if value == "***"} == secrets.keys()
    assert (
        "s3cret"
        not in inline.run("debezium", "config", "--broker", "kafka://u:s3cret/x@h", env=environment)
        .assert_stderr("PB-002")
        .err
    )
    assert config["table.include.list"].endswith(r"\.outbox_event")
    inline.run("debezium", "config", "--set", "snapshot.mode=no_data", env=environment).assert_stderr(
        "PB-001", "snapshot.mode"
    )
    inline.run("debezium", "config", "--name", "a'b", env=environment).assert_stderr("PB-001")
    inline.run("debezium", "config", "--broker", "amqp://host", env=environment).assert_stderr("PB-002")
    inline.run("debezium", "status", "--connect", "connect:8083", env=environment).assert_stderr("PB-002")
    inline.run("debezium", "check", "--connect", "http://u:s3cret@127.0.0.1:1", env=environment).assert_stderr(
        "PB-112", "http://***@"
    )
    inline.run("debezium", "plugin", "--libs", ".", "--out", ".").assert_stderr("PB-001", "connect-api")
