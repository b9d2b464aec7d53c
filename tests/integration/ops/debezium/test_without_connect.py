"""How applications, relays and commands treat an outbox in Debezium mode. These tests do not need Kafka Connect."""

import itertools
from collections.abc import Callable, Iterator
from contextlib import closing, nullcontext
from datetime import UTC, datetime, timedelta
from functools import partial

import dramatiq
import pytest
from celery import Celery
from confluent_kafka import Producer
from dramatiq.brokers.stub import StubBroker
from sqlalchemy import Connection, Engine, NullPool, create_engine, update
from sqlalchemy.orm import Session

from pillarbox import Event, Exchange, Outbox
from pillarbox.brokers.kafka.reader import KafkaTopicReader
from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.core.relay.sql.debezium import use_connector, use_relays
from pillarbox.core.relay.sql.repair.changes import requeue_deliveries
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.migrations.install import install
from pillarbox.db.schema import outbox_event
from pillarbox.db.sql.deliveries import read_deliveries
from pillarbox.db.sql.events import get_by_row_ids
from pillarbox.errors import (
    BrokerMisconfiguredError,
    InvalidEventError,
    KafkaConnectUnavailableError,
    PublisherMismatchError,
    UnsupportedWithDebeziumError,
)
from pillarbox.frameworks.celery import delay
from pillarbox.frameworks.dramatiq import configure, send
from pillarbox.ops.debezium import manager
from pillarbox.ops.debezium.connect import ConnectClient
from pillarbox.ops.debezium.manager import locate_table
from pillarbox.ops.debezium.settings import ConnectorOptions
from pillarbox.ops.debezium.sql.receipts import (
    SkippedEvents,
    find_missing_in_kafka,
    list_unconfirmed,
    record_skipped,
    sample_overdue_events,
    write_receipts,
)
from services.access import bootstrap_of
from services.waiting import wait_until
from tests.support.cli.processes import Inline
from tests.support.databases.plain_drivers import open_client
from tests.support.outbox.state_query import DELIVERIES
from tests.support.plugins.services_fixtures import MakeTopic
from tests.support.relay.outbox_harness import findings, open_outbox_harness

pytestmark = [
    pytest.mark.parametrize("database_name", ["postgres", "mysql"], indirect=True),
    pytest.mark.matrix("each_case"),
]
EVENT = Event({}, type="t")
OCCURRED_AT = "2026-03-29T02:30:00.000000Z"


@pytest.fixture
def engine(database_url: str) -> Iterator[Engine]:
    engine = create_own_engine(database_url)
    install(engine, ["outbox"])
    yield engine
    engine.dispose()


def switch_to_debezium(engine: Engine) -> None:
    Transactions(engine).write(partial(use_connector, name="shop"))


@pytest.mark.matrix("each_case_on_mysql_and_postgres")
def test_a_running_application_is_refused_unsupported_features_until_the_switch_back(
    engine: Engine, database_url: str
) -> None:
    outbox, later = Outbox(), datetime(2200, 1, 1, tzinfo=UTC)
    calls = [
        partial(outbox.add_all, events=[EVENT] * count, to=to, available_at=available_at)
        for count in (1, 2)
        for to, available_at in ((["a", "b"], None), ("a", later))
    ]
    with engine.begin() as connection:
        outbox.add(connection, EVENT, "a")
    switch_to_debezium(engine)
    with engine.begin() as connection:
        for add in calls:
            with pytest.raises(UnsupportedWithDebeziumError):
                add(connection)
        outbox.add(connection, EVENT, "a")  # The transaction is still usable.
        assert connection.exec_driver_sql("SELECT COUNT(*) FROM pillarbox_event").scalar() == 2
    with (
        open_client("psycopg" if engine.name == "postgresql" else "pymysql", database_url) as client,
        pytest.raises(UnsupportedWithDebeziumError),
        client.transaction(),
    ):
        client.add_all([EVENT], ["a", "b"])

    Transactions(engine).write(use_relays)
    with engine.begin() as connection:
        assert [len(add(connection)) for add in calls] == [1, 1, 2, 2]


@pytest.mark.matrix("each_case_on_mysql_and_postgres")
def test_an_xa_transaction_is_refused_where_debezium_would_publish_it_before_its_commit(
    engine: Engine, database_url: str
) -> None:
    application = create_engine(database_url, poolclass=NullPool)

    def add_and_roll_back() -> None:
        with Session(application, twophase=True) as session:
            Outbox().add(session, EVENT, "a")
            session.rollback()

    add_and_roll_back()
    switch_to_debezium(engine)
    with pytest.raises(UnsupportedWithDebeziumError, match="XA") if engine.name == "mysql" else nullcontext():
        add_and_roll_back()


def test_register_refuses_missing_and_weak_topics(database_url: str, kafka_url: str, make_topic: MakeTopic) -> None:
    weak = make_topic(1, min_insync_replicas="1")
    with open_outbox_harness(database_url) as harness:
        connector = manager.ConnectorManager(harness.engine, ConnectClient("http://127.0.0.1:9"))

        def register(url: str) -> None:
            connector.register(ResolvedBroker.of(url), ConnectorOptions(outbox_is_idle=True))

        harness.add(to=weak)
        harness.drain()  # The topic of a sent event counts too.
        with pytest.raises(BrokerMisconfiguredError, match=r"min\.insync\.replicas=2"):
            register(kafka_url)
        with pytest.raises(KafkaConnectUnavailableError):  # This comes after the check of the topics.
            register(f"{kafka_url}?durable=no")

        harness.add(to=f"{weak}.misspelled")
        with pytest.raises(BrokerMisconfiguredError, match=r"no topic .*misspelled"):
            register(f"{kafka_url}?durable=no")


@pytest.fixture
def add_task() -> Iterator[Callable[[Connection], object]]:
    with Celery("shop", broker="memory://", set_as_current=False, fixups=[]) as app:
        yield lambda connection: delay(connection, app.signature("bill"))


@pytest.mark.matrix("each_case_on_mysql_and_postgres")
def test_tasks_and_names_that_would_stop_the_connector_are_refused(
    engine: Engine, add_task: Callable[[Connection], object]
) -> None:
    broker = StubBroker()
    configure(broker)
    actor = dramatiq.actor(lambda: None, actor_name="bill", broker=broker)
    invalid = [Exchange("", "orders"), "new orders", "größe", "orders\n", "..", "x" * 250, "__consumer_offsets"]

    switch_to_debezium(engine)
    with engine.begin() as connection:
        for add in (add_task, lambda connection: send(connection, actor)):
            with pytest.raises(UnsupportedWithDebeziumError, match="cannot send a task"):
                add(connection)

        for to, count in itertools.product(invalid, (1, 2)):
            with pytest.raises((UnsupportedWithDebeziumError, InvalidEventError), match=r"Kafka topic|PB-010"):
                Outbox().add_all(connection, [EVENT] * count, to)

        for to in ("new orders", ["a", "b"]):
            outbox = Outbox(routes={"t": "orders", "unsupported": to})
            with pytest.raises(UnsupportedWithDebeziumError):
                outbox.add_all(connection, [EVENT, Event({}, type="unsupported"), EVENT])

        Outbox().add(connection, EVENT, "Orders_v-2." + "x" * 238)
        assert connection.exec_driver_sql("SELECT COUNT(*) FROM pillarbox_event").scalar() == 1


@pytest.mark.parametrize("waiting", ["task", "invalid topic"])
def test_register_refuses_while_a_row_waits_that_would_stop_the_connector(
    engine: Engine, add_task: Callable[[Connection], object], waiting: str
) -> None:
    with engine.begin() as connection:
        Outbox().add(connection, EVENT, "orders")
        manager.check_relays_can_stop(connection)

        if waiting == "task":
            add_task(connection)
        else:
            Outbox().add(connection, EVENT, "new orders")

        with pytest.raises(UnsupportedWithDebeziumError, match="unsent tasks"):
            manager.check_relays_can_stop(connection)


def test_an_event_with_one_of_two_destinations_left_needs_a_relay(engine: Engine) -> None:
    """The connector's snapshot leaves out every event that has a receipt."""
    with engine.begin() as connection:
        Outbox().add(connection, EVENT, ["a", "b"])
        connection.exec_driver_sql("DELETE FROM pillarbox_ready WHERE destination_no = 1")
        with pytest.raises(UnsupportedWithDebeziumError):
            manager.check_relays_can_stop(connection)


def test_requeue_is_refused_and_keeps_the_receipt(database_url: str) -> None:
    with open_outbox_harness(database_url) as harness:
        harness.add()
        harness.drain()
        switch_to_debezium(harness.engine)
        with harness.engine.begin() as connection:
            sent = read_deliveries(connection, get_by_row_ids(connection, [1]))
            with pytest.raises(UnsupportedWithDebeziumError, match="debezium remove"):
                requeue_deliveries(connection, sent, by="ada", reason="lost")
            assert [delivery.state for delivery in read_deliveries(connection, [sent[0].event])] == ["SENT"]


def test_a_relay_reports_neither_a_loss_nor_another_relay_after_the_switch(
    database_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    with open_outbox_harness(database_url) as harness, harness.relay().running() as relay:
        harness.add()
        wait_until(lambda: relay.stats.sent == 1)
        switch_to_debezium(harness.engine)
        harness.add()
        wait_until(lambda: "PB-103" in str(harness.sql("SELECT * FROM pillarbox_relay")))

    assert "another relay" not in caplog.text
    assert [name for name in relay.stats.as_dict() if "lost" in name] == []


def test_a_running_relay_is_idle_until_the_switch_back(database_url: str, inline: Inline) -> None:
    with open_outbox_harness(database_url) as harness, harness.relay().running() as relay:
        harness.add()
        wait_until(lambda: relay.stats.sent == 1)
        switch_to_debezium(harness.engine)
        harness.add()
        wait_until(lambda: "PB-103" in str(harness.sql("SELECT * FROM pillarbox_relay")))
        with pytest.raises(PublisherMismatchError):
            harness.drain()
        assert (harness.arrived, findings(harness)) == ([1], {})

        assert inline.run("debezium", "remove", "--database", database_url).code == 2
        assert inline.run("debezium", "remove", "--database", database_url, "--without-connect").code == 0
        wait_until(lambda: harness.arrived == [1, 2])


def test_status_reports_events_that_nobody_confirms(database_url: str) -> None:
    def causes_after(minutes: int) -> list[str]:
        with harness.engine.begin() as connection:
            connection.execute(update(outbox_event).values(recorded_at=datetime.now(UTC) - timedelta(minutes=minutes)))
        return [*findings(harness)]

    with open_outbox_harness(database_url) as harness:
        switch_to_debezium(harness.engine)
        harness.add()
        assert (causes_after(6), causes_after(16)) == ([], ["debezium-unconfirmed"])


def add_event(engine: Engine, topic: str) -> str:
    event = Event({}, type="t", key="größe", occurred_at=datetime.fromisoformat(OCCURRED_AT))
    with engine.begin() as connection:
        return str(Outbox().add(connection, event, topic).id)


def produce(producer: Producer, topic: str, event_id: str, payload: bytes = b"{}") -> None:
    """Produce the record of an event from `add_event`."""
    headers = {"eventType": "t", "schemaVersion": "1", "occurredAt": OCCURRED_AT, "contentType": "application/json"}
    producer.produce(topic, payload, key="größe", headers={"id": event_id, **headers})


@pytest.mark.matrix("each_case_and_database")
def test_on_mysql_a_record_that_differs_from_its_event_gets_no_receipt(
    engine: Engine, kafka_url: str, make_topic: MakeTopic, caplog: pytest.LogCaptureFixture
) -> None:
    topic, tables = make_topic(1), Transactions(engine)
    producer = Producer({"bootstrap.servers": bootstrap_of(kafka_url)})
    switch_to_debezium(engine)
    event_id = add_event(engine, topic)

    receipts = []
    with closing(KafkaTopicReader(kafka_url, timeout=60)) as topic_reader:
        for payload in (b"[]", b"{}"):
            produce(producer, topic, event_id, payload)
            assert producer.flush(60) == 0
            receipts.append(write_receipts(tables, ResolvedBroker.of(kafka_url), topic_reader))

    with engine.connect() as connection:
        offset = connection.exec_driver_sql("SELECT broker_offset FROM pillarbox_receipt").scalar_one()

    if engine.name == "postgresql":
        assert (receipts, offset) == ([1, 0], 0)
    else:
        assert (receipts, offset) == ([0, 1], 1)
        assert f"{event_id} (partition 0, offset 0) differs in: payload" in caplog.text


def test_only_events_that_are_in_kafka_get_a_receipt_and_the_others_stay_recoverable(
    engine: Engine, database_url: str, kafka_url: str, make_topic: MakeTopic, inline: Inline
) -> None:
    topic, other_topic, tables = make_topic(1), make_topic(1), Transactions(engine)
    producer = Producer({"bootstrap.servers": bootstrap_of(kafka_url)})

    def publish(to: str, *event_ids: str) -> None:
        for event_id in event_ids:
            produce(producer, to, event_id)
        assert producer.flush(60) == 0

    def column(sql: str) -> list[object]:
        return tables.read(lambda connection: list(connection.exec_driver_sql(sql).scalars()))

    def causes() -> list[str]:
        return [
            finding["cause"] for finding in inline.run("status", "--database", database_url, "--json").json["findings"]
        ]

    first = add_event(engine, topic)
    switch_to_debezium(engine)
    skipped, third, newest = (add_event(engine, topic) for _ in range(3))
    publish(topic, first, "☃\x00", third, third)
    publish(other_topic, skipped)

    with closing(KafkaTopicReader(kafka_url, timeout=60)) as topic_reader:
        assert find_missing_in_kafka(topic_reader, tables.read(partial(sample_overdue_events, seconds=0))) == [
            skipped,
            newest,
        ]
        assert write_receipts(tables, ResolvedBroker.of(kafka_url), topic_reader) == 2
        assert list_unconfirmed(tables, highest_id=3) == {2}
        assert tables.write(partial(record_skipped, row_ids={1, 2})) == SkippedEvents(1, 2, 2)
        assert column("SELECT broker_offset FROM pillarbox_receipt ORDER BY id") == [0, 2]
        assert column("SELECT id FROM pillarbox_ready ORDER BY id") == [2, 4]
        assert inline.run("prune", "--database", database_url, "--keep", "0s").code == 0
        assert column(f"SELECT id FROM {DELIVERIES} WHERE status = 'PENDING' ORDER BY id") == [2, 4]
        assert column(tables.read(locate_table).snapshot) == [2, 4]
        assert causes() == ["debezium-skipped"]

        publish(topic, skipped, newest)
        assert write_receipts(tables, ResolvedBroker.of(kafka_url), topic_reader) == 2
        assert tables.write(partial(record_skipped, row_ids={2})) is None
        assert (causes(), column("SELECT id FROM pillarbox_ready")) == ([], [])


def test_a_topic_that_could_lose_its_events_gets_no_receipts_unless_the_risk_is_accepted(
    engine: Engine, kafka_url: str, make_topic: MakeTopic
) -> None:
    topics = [make_topic(1), make_topic(1, min_insync_replicas="1"), make_topic(1)]
    tables = Transactions(engine)
    producer = Producer({"bootstrap.servers": bootstrap_of(kafka_url)})
    switch_to_debezium(engine)
    for topic in topics:
        produce(producer, topic, add_event(engine, topic))
    assert producer.flush(60) == 0

    with closing(KafkaTopicReader(kafka_url, timeout=60)) as topic_reader:
        with pytest.raises(BrokerMisconfiguredError, match=f"no receipt.*{topics[1]}.*min.insync.replicas=2"):
            write_receipts(tables, ResolvedBroker.of(kafka_url), topic_reader)
        assert list_unconfirmed(tables, highest_id=3) == {2}

        assert write_receipts(tables, ResolvedBroker.of(f"{kafka_url}?durable=no"), topic_reader) == 1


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
    assert config["table.include.list"].endswith(r"\.pillarbox_event")
    inline.run("debezium", "config", "--set", "snapshot.mode=no_data", env=environment).assert_stderr(
        "PB-001", "snapshot.mode"
    )
    inline.run("debezium", "config", "--name", "a'b", env=environment).assert_stderr("PB-001")
    inline.run("debezium", "config", "--broker", "amqp://host", env=environment).assert_stderr("PB-002")
    inline.run("debezium", "check", "--connect", "connect:8083", env=environment).assert_stderr("PB-002")
    inline.run("debezium", "check", "--connect", "http://u:s3cret@127.0.0.1:1", env=environment).assert_stderr(
        "PB-112", "http://***@"
    )
    inline.run("debezium", "plugin", "--libs", ".", "--out", ".").assert_stderr("PB-001", "connect-api")


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "unsafe", "safe"),
    [
        ("ignore.keys", " True", "FALSE "),
        ("class", "org.apache.kafka.clients.producer.RoundRobinPartitioner ", "com.example.KeyPartitioner"),
    ],
)
def test_PB_001_partitioner_that_ignores_keys_is_refused(
    engine: Engine, database_url: str, inline: Inline, name: str, unsafe: str, safe: str
) -> None:
    environment = {"PILLARBOX_DATABASE": database_url, "PILLARBOX_BROKER": "kafka://a"}
    setting = f"producer.override.partitioner.{name}"

    refused = inline.run("debezium", "config", "--set", f"{setting}={unsafe}", env=environment)
    accepted = inline.run("debezium", "config", "--set", f"{setting}={safe}", env=environment)

    refused.assert_stderr("PB-001", setting)
    assert setting in accepted.json["config"]
