"""A consumer creates and binds the queue of each plain source, and refuses a source that would miss events."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any
from unittest.mock import ANY

import pika
import pytest
from pika.adapters.blocking_connection import BlockingChannel
from sqlalchemy import make_url

from pillarbox import Consumer, ConsumerSettings, Destination, Pillarbox, PillarboxError, install
from pillarbox.brokers.queues import ConsumerQueue
from pillarbox.brokers.rabbitmq.connection import Connection
from pillarbox.brokers.rabbitmq.declaring import declare_queues
from pillarbox.brokers.rabbitmq.management_api import ManagementApi
from pillarbox.brokers.rabbitmq.source import RabbitSource
from pillarbox.brokers.rabbitmq.subscriptions import read_subscriptions
from pillarbox.brokers.rabbitmq.url import parse_rabbitmq_url
from services.waiting import wait_until
from tests.support.servers.rabbitmq_broker import bind_queue
from tests.support.servers.rabbitmq_management import Management, with_api

NO_API = "?management=http://127.0.0.1:1"


@pytest.fixture
def url(each_rabbitmq_url: str) -> str:
    return each_rabbitmq_url


@pytest.fixture
def channel(url: str) -> Iterator[BlockingChannel]:
    with closing(pika.BlockingConnection(pika.URLParameters(url))) as connection:
        yield connection.channel()


@contextmanager
def reading(url: str, source: str = "orders") -> Iterator[RabbitSource]:
    """Classic queues keep these tests quick, because RabbitMQ 3 reports a quorum queue's policy only after seconds."""
    with closing(RabbitSource(url if "declare=" in url else f"{url}&declare=classic", "stock", [source])) as reader:
        reader.open()
        yield reader


def refusal(url: str) -> str:
    with pytest.raises(PillarboxError) as caught, reading(url):
        pass
    return str(caught.value)


def assert_receives(source: RabbitSource, channel: BlockingChannel) -> None:
    channel.basic_publish("orders", "any.type", b"{}")
    assert [incoming.source for incoming in source.poll(30, 1)] == ["orders"]


def list_queues(url: str) -> Any:
    return ManagementApi(parse_rabbitmq_url(with_api(url), connect_timeout=10), time.monotonic() + 30).arguments(
        "queues"
    )


@pytest.mark.parametrize("competing", [False, True])
def test_the_queue_has_a_single_active_consumer_unless_the_processes_compete(
    rabbitmq4_url: str, sqlite_url: str, competing: bool
) -> None:
    install(sqlite_url, ["inbox"])
    arguments = {"database": sqlite_url, "broker": with_api(rabbitmq4_url), "start_at": "latest"}
    consumer = Consumer("stock", sources=["orders"], settings=ConsumerSettings(competing=competing), **arguments)
    consumer.on("order.created")(lambda event: None)
    with consumer.start():
        expected = {"x-queue-type": "quorum", "x-delivery-limit": 2_147_483_647}
        single_active = {} if competing else {"x-single-active-consumer": True}
        assert list_queues(rabbitmq4_url) == {"stock.orders": expected | single_active | {"pillarbox-id": ANY}}


@pytest.mark.parametrize("kind", ["topic", "fanout", "headers"])
def test_an_unbound_queue_is_bound_and_the_missing_events_are_mentioned_once(
    url: str, channel: BlockingChannel, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    channel.exchange_declare("orders", kind)
    channel.queue_declare("stock.orders", durable=True)
    for _ in range(2):
        with reading(with_api(url)) as source:
            assert_receives(source, channel)
    assert caplog.text.count("has no earlier events") == 1
    assert "runbook rename-consumer" in caplog.text


@pytest.mark.long
@pytest.mark.parametrize("kind", ["quorum", "classic"])
def test_two_processes_can_create_a_queue_at_once_although_its_ids_differ(url: str, kind: str) -> None:
    queue = ConsumerQueue(f"{with_api(url)}&declare={kind}", {}, "stock", "orders", competing=False)
    assert [report.error for report in declare_queues([queue, queue])] == [None, None]


def test_a_consumer_says_that_it_has_created_an_exchange(url: str, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level("INFO", "pillarbox"):
        for _ in range(2):
            with reading(with_api(url), "ordres"):
                assert caplog.text.count("Created the exchange 'ordres'") == 1


def test_a_deleted_queue_is_created_again(url: str, channel: BlockingChannel, caplog: pytest.LogCaptureFixture) -> None:
    with reading(with_api(url)) as source:
        channel.queue_delete("stock.orders")
        wait_until(lambda: "was deleted, and has been created again" in caplog.text)
        assert_receives(source, channel)


@pytest.mark.parametrize("deleted", ["binding", "exchange"])
def test_status_learns_that_a_connected_consumer_has_lost_its_binding(
    url: str, channel: BlockingChannel, deleted: str
) -> None:
    def list_problems() -> list[str]:
        (subscription,) = read_subscriptions(with_api(url), [], [("stock", "orders")], timeout=30).subscriptions
        assert subscription.discards is not None
        return [*subscription.discards]

    with reading(with_api(url)):
        assert list_problems() == []
        if deleted == "binding":
            channel.queue_unbind("stock.orders", "orders", "#")
        else:
            channel.exchange_delete("orders")
        assert "not bound to all events of the exchange 'orders'" in "".join(list_problems())


def test_a_relay_without_a_permission_on_a_queue_reads_its_lag(rabbitmq4_url: str, monkeypatch) -> None:
    # RabbitMQ 4.2.6 and later deny a passive declaration, as the test server denies one that is not passive.
    request = Connection.request
    monkeypatch.setattr(Connection, "request", lambda self, *arguments, passive: request(self, *arguments))

    with closing(pika.BlockingConnection(pika.URLParameters(rabbitmq4_url))) as connection:
        channel = connection.channel()
        channel.exchange_declare("orders", "topic")
        channel.queue_declare("stock.orders", durable=True)
        channel.queue_bind("stock.orders", "orders", "#")
        channel.basic_publish("orders", "order.created", b"{}")

    with Management.of(rabbitmq4_url).user_with("^$", "^orders$", "^$", tags="management") as (user, password):
        url = with_api(make_url(rabbitmq4_url).set(username=user, password=password).render_as_string(False))

        def read_lag() -> tuple[list[int], str]:
            report = read_subscriptions(url, [Destination("orders")], [], timeout=30)
            return [subscription.waiting for subscription in report.subscriptions], report.problem

        wait_until(lambda: read_lag() == ([1], ""), 30, interval=0.5)


def test_a_consumer_that_reconnects_reports_a_lost_binding_as_a_gap(
    url: str, channel: BlockingChannel, caplog: pytest.LogCaptureFixture
) -> None:
    with closing(RabbitSource(f"{with_api(url)}&declare=classic", "stock", ["orders", "refunds", "returns"])) as source:
        source.open()
        channel.queue_unbind("stock.orders", "orders", "#")
        channel.queue_delete("stock.returns")  # This makes the consumer reconnect.
        wait_until(lambda: "may have missed events of 'returns'" in caplog.text)
        assert "may have missed events of 'orders': the queue 'stock.orders' lost its binding" in caplog.text
        assert "may have missed events of 'refunds'" not in caplog.text
        assert_receives(source, channel)


def test_a_user_who_may_not_bind_needs_a_binding_that_can_be_checked(url: str, channel: BlockingChannel) -> None:
    bind_queue(url, "orders", "stock.orders", "order.created")
    with Management.of(url).user_with(r"^stock\.orders$", "^$", r"^stock\.orders$", tags="management") as login:
        limited = make_url(url).set(username=login[0], password=login[1]).render_as_string(hide_password=False)
        assert "[PB-058] The queue 'stock.orders' is not bound" in refusal(with_api(limited))
        channel.queue_bind("stock.orders", "orders", "#")
        assert "[PB-058] The queue 'stock.orders' may not be bound" in refusal(limited + NO_API)
        with reading(with_api(limited)) as source:
            assert_receives(source, channel)


def test_with_declare_no_the_error_says_what_to_create(url: str) -> None:
    error = refusal(f"{with_api(url)}&declare=no")
    assert "[PB-042]" in error
    assert "Create the durable topic exchange 'orders'. Create the durable queue 'stock.orders'" in error
    assert list_queues(url) == {}


def test_a_name_that_is_only_a_queue_is_refused(url: str, channel: BlockingChannel) -> None:
    channel.queue_declare("orders", durable=True)
    error = refusal(url + NO_API)
    assert "[PB-057]" in error
    assert 'sources=["queue:orders"]' in error
    assert [*list_queues(url)] == ["orders"]


def test_a_direct_exchange_is_refused(url: str, channel: BlockingChannel, caplog: pytest.LogCaptureFixture) -> None:
    channel.exchange_declare("orders", "direct")
    error = refusal(with_api(url))
    assert "[PB-057]" in error
    assert 'sources=["queue:NAME"]' in error
    assert list_queues(url) == {}
    with reading(url + NO_API):
        assert "The type of the exchange 'orders' was not checked" in caplog.text


def test_an_unread_queue_with_the_name_of_the_source_causes_a_warning(
    url: str, caplog: pytest.LogCaptureFixture
) -> None:
    bind_queue(url, "orders", "orders")
    with reading(with_api(url), "queue:orders"), reading(with_api(url)):
        assert "Nobody reads" not in caplog.text
    with reading(with_api(url)):
        assert "Nobody reads the queue 'orders'" in caplog.text


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (("stock", "queue:orders"), ("billing", "queue:orders")),
        (("stock", "orders"), ("billing", "queue:stock.orders")),
        (("stock.eu", "orders"), ("stock", "eu.orders")),
    ],
)
def test_two_consumers_of_one_queue_are_refused(first: tuple[str, str], second: tuple[str, str]) -> None:
    pillarbox = Pillarbox("sqlite://", broker="amqp://a,b/")
    pillarbox.consumer(first[0], sources=[first[1]])
    with pytest.raises(PillarboxError, match=r"PB-041.*both read the queue"):
        pillarbox.consumer(second[0], sources=[second[1]], broker="amqp://other:secret@B:5672/%2F?heartbeat=5")
    pillarbox.consumer(second[0], sources=[second[1]], broker="amqp://a,b/staging")


@pytest.mark.parametrize("sources", [["queue:"], ["x" * 250], ["orders", "queue:stock.orders"]])
def test_unusable_queue_names_are_refused(sources: list[str]) -> None:
    with pytest.raises(PillarboxError, match="PB-041"):
        Consumer("stock", database="sqlite://", broker="amqp://rabbit", sources=sources)
