"""A consumer refuses a RabbitMQ stream, because it would miss the events that arrive while it reconnects."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest
from pika.adapters.blocking_connection import BlockingChannel
from sqlalchemy import make_url

from pillarbox import Consumer, install
from pillarbox.brokers.rabbitmq.source import RabbitSource
from pillarbox.core.inbox.sql import heartbeats
from pillarbox.core.inbox.sql.fetch_leases import LeaseOwner
from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox.db.connections.sharing import shared_pool
from pillarbox.errors import UnsuitableSourceError
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness
from pillarbox_lab.conformance.source_harness import fetch
from services.waiting import wait_until
from tests.support.brokers.rabbitmq import Rabbit
from tests.support.consumer.commands import run_command
from tests.support.docs.broker_tools import open_channel
from tests.support.servers.rabbitmq_management import Management, with_api

STREAM = {"x-queue-type": "stream"}
NO_API = "management=http://127.0.0.1:1"
REFUSAL = r"PB-057.*'history' at .* is a stream.*Fix: Put the name of the stream's exchange in `sources`"


@pytest.fixture
def channel(each_rabbitmq_url: str) -> Iterator[BlockingChannel]:
    with open_channel(each_rabbitmq_url) as channel:
        yield channel


@pytest.fixture
def read_only_url(each_rabbitmq_url: str) -> Iterator[str]:
    """Return a URL whose user can find out a queue's type neither by declaring it nor from the management API."""
    with Management.of(each_rabbitmq_url).user_with("^$", "^$", ".*") as (user, password):
        url = make_url(each_rabbitmq_url).set(username=user, password=password)
        yield f"{url.render_as_string(hide_password=False)}?{NO_API}&allow_delivery_limit=*"


def test_a_stream_is_refused(each_rabbitmq_url: str, read_only_url: str, channel: BlockingChannel) -> None:
    channel.queue_declare("history", durable=True, arguments=STREAM | {"x-max-length-bytes": 10**9, "x-max-age": "7D"})

    for url in (with_api(each_rabbitmq_url), f"{each_rabbitmq_url}?{NO_API}", read_only_url):
        source = RabbitSource(url, "stock", ["queue:history"])
        with closing(source), pytest.raises(UnsuitableSourceError, match=REFUSAL):
            source.open()


def test_other_queues_are_read_with_the_least_permissions(read_only_url: str, channel: BlockingChannel) -> None:
    queues: dict[str, dict[str, object]] = {
        "stream": {"x-dead-letter-exchange": "stream", "x-max-priority": 5},
        "quorum": {"x-queue-type": "quorum", "x-dead-letter-exchange": "stream", "x-single-active-consumer": True},
    }
    for name, arguments in queues.items():
        channel.queue_declare(name, durable=True, arguments=arguments)
        channel.basic_publish("", name, b"{}")

    with closing(RabbitSource(read_only_url, "stock", [f"queue:{name}" for name in queues])) as source:
        source.open()
        assert [incoming.redelivered for incoming in fetch(source, 2)] == [False, False]


def test_neither_process_reads_a_stream_that_has_replaced_their_queue(
    each_rabbitmq_url: str, channel: BlockingChannel, sqlite_url: str
) -> None:
    """The standby has no subscription that RabbitMQ could cancel, so it does not reconnect before it takes over."""
    install(sqlite_url, ["inbox"])
    channel.queue_declare("history", durable=True)
    url = f"{each_rabbitmq_url}?{NO_API}"
    active, standby = (Consumer("stock", database=sqlite_url, broker=url, sources=["queue:history"]) for _ in range(2))
    for consumer in (active, standby):
        consumer.on("order.placed")(lambda event: None)

    with active.start(), standby.start():
        channel.queue_delete("history")
        channel.queue_declare("history", durable=True, arguments=STREAM)

        wait_until(lambda: all("is a stream" in str(consumer.health().errors) for consumer in (active, standby)), 30)


def test_a_standby_refuses_a_stream_before_it_has_the_lease(rabbitmq4_url: str, sqlite_url: str) -> None:
    install(sqlite_url, ["inbox"])
    owner = LeaseOwner("stock", "other", 3_600)
    lease = f"history (virtual host {make_url(rabbitmq4_url).database})"
    with shared_pool(sqlite_url) as pool, open_channel(rabbitmq4_url) as channel:
        pool.run_periodic(lambda connection: owner.acquire(connection, [lease]), writes=True)
        channel.queue_declare("history", durable=True, arguments=STREAM)

    consumer = Consumer("stock", database=sqlite_url, broker=f"{rabbitmq4_url}?{NO_API}", sources=["queue:history"])
    consumer.on("order.placed")(lambda event: None)
    with pytest.raises(UnsuitableSourceError, match=REFUSAL), consumer.start():
        pass


def test_the_doctor_fails_for_a_consumers_stream(rabbitmq4_url: str, sqlite_url: str) -> None:
    install(sqlite_url)
    rabbit, engine = Rabbit(rabbitmq4_url, dict(STREAM)), consumer_engine(sqlite_url)
    rabbit.broker = with_api(rabbitmq4_url)
    with closing(rabbit.connection):
        harness = ConsumerHarness(rabbit, engine)
        with engine.begin() as connection:
            heartbeats.write(connection, "stock", "host-1", heartbeats.Report("amqp", [harness.source]))

        report = run_command(harness, "doctor", "--only", "quorum-queues", "--json")

    engine.dispose()
    assert "is a stream, which its consumer refuses to read" in report
