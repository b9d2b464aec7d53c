"""The README's three commands (init, relay, consume) run as separate processes against real servers."""

import textwrap
from contextlib import closing

import pika
import pytest

from tests.support.cli.processes import Cli
from tests.support.cli.shop import Shop
from tests.support.plugins.services_fixtures import MakeTopic
from tests.support.servers.nats_server import Streams
from tests.support.servers.rabbitmq_management import without_limit_check

EVENTS = 200
MODULE = """
    from pillarbox import Consumer, Received

    consumer = Consumer("stock", database={database!r}, broker={broker!r}, sources=[{source!r}])

    @consumer.on("order.created")
    def reserve(event: Received) -> None:
        assert event.payload["n"] == int(event.aggregate[1])
"""


@pytest.fixture
def queue(rabbitmq_url: str) -> str:
    """Declare a queue that is bound to the exchange `orders`."""
    with pika.BlockingConnection(pika.URLParameters(rabbitmq_url)) as connection:
        channel = connection.channel()
        channel.exchange_declare("orders", "topic", durable=True)
        channel.queue_declare("stock", durable=True, arguments={"x-queue-type": "quorum"})
        channel.queue_bind("stock", "orders", "order.#")
    return "queue:stock"


def assert_delivered_end_to_end(cli: Cli, database: str, broker: str, topic: str, source: str) -> None:
    env = {"PILLARBOX_DATABASE": database, "PILLARBOX_BROKER": broker}
    assert cli.run("init", env=env).code == 0
    shop = Shop(database, broker)
    shop.add_events(EVENTS, to=topic)
    sent = cli.run("relay", "--until-empty", "--timeout", "60", "--json", env=env)
    assert (sent.code, sent.json["sent"], sent.json["remaining"]) == (0, EVENTS, 0), sent.err
    text = MODULE.format(database=database, broker=broker, source=source)
    (cli.folder / "stock.py").write_text(textwrap.dedent(text), encoding="utf-8")
    with cli.started("consume", "stock:consumer", "--json") as consumer:
        consumer.until(lambda: shop.rows("SELECT COUNT(*) FROM pillarbox_inbox_event") == [(EVENTS,)], timeout=60)
        consumer.process.terminate()
        result = consumer.ended()
    assert result.code == 0, result.err
    assert f'"applied": {EVENTS}' in result.out
    assert cli.run("status", "--json", env=env).json["relay"]["counts"]["SENT"] == EVENTS


@pytest.mark.long
def test_mysql_to_kafka(cli: Cli, mysql_url: str, kafka_url: str, make_topic: MakeTopic) -> None:
    topic = make_topic()
    assert_delivered_end_to_end(cli, mysql_url, kafka_url, topic, topic)


@pytest.mark.long
def test_postgresql_to_nats(cli: Cli, postgres_url: str, nats_url: str) -> None:
    with closing(Streams(nats_url)) as streams:
        subject = streams.make()
        assert_delivered_end_to_end(cli, postgres_url, nats_url, subject, subject)


@pytest.mark.long
def test_postgresql_to_rabbitmq(cli: Cli, postgres_url: str, rabbitmq_url: str, queue: str) -> None:
    assert_delivered_end_to_end(cli, postgres_url, without_limit_check(rabbitmq_url), "orders", queue)
