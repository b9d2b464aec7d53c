"""RabbitMQ loses the queues or bindings of one process's consumers. Each one gets the backlog, and reports its gap."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager

import pika
import pytest
from pika.adapters.blocking_connection import BlockingChannel
from sqlalchemy import NullPool, create_engine, make_url

from pillarbox import Pillarbox
from pillarbox.brokers.rabbitmq.source import RabbitSource
from pillarbox_lab.proxy import FaultProxy
from services.waiting import wait_until
from tests.support.cli.fixtures import inline as inline
from tests.support.cli.processes import Inline
from tests.support.cli.shop import Shop
from tests.support.servers.rabbitmq_broker import bind_queue
from tests.support.servers.rabbitmq_management import with_api

NAMES = ("stock", "billing", "mail")
NO_API = "?management=http://127.0.0.1:1&declare=classic"


class Application:
    """A relay and several consumers of ``orders``, which count their events."""

    def __init__(self, database: str, broker: str, names: tuple[str, ...] = NAMES) -> None:
        self.shop = Shop.create(database, broker)
        self.handled = Counter(dict.fromkeys(names, 0))

    @contextmanager
    def running(self) -> Iterator[None]:
        """Start with new objects, as a new process does."""
        engine = create_engine(self.shop.database, poolclass=NullPool)
        pillarbox = Pillarbox(engine, broker=self.shop.broker, run_relay=True, run_consumers=True)
        self.consumers = [pillarbox.consumer(name, sources=["orders"]) for name in self.handled]
        for consumer in self.consumers:
            consumer.on("order.created")(lambda event, name=consumer.name: self.handled.update([name]))
        with pillarbox.running():
            wait_until(lambda: all(consumer.health().ready for consumer in self.consumers))
            yield

    def wait_until_each_has_handled(self, count: int) -> None:
        wait_until(lambda: set(self.handled.values()) == {count}, 30, lambda: f"{count} events: {self.handled}")

    def consumers_with_gaps(self) -> set[object]:
        return {name for (name,) in self.shop.rows("SELECT acted_by FROM pillarbox_inbox_audit WHERE action = 'gap'")}


@pytest.fixture
def channel(rabbitmq4_url: str) -> Iterator[BlockingChannel]:
    with closing(pika.BlockingConnection(pika.URLParameters(rabbitmq4_url))) as connection:
        yield connection.channel()


@pytest.fixture
def in_backoff(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """The consumers in this set do not reconnect. In a real outage, their random delays decide the order."""
    names, subscribe = set[str](), RabbitSource.subscribe

    async def subscribe_later(source: RabbitSource) -> None:
        while source.consumer in names:
            await asyncio.sleep(0.01)
        await subscribe(source)

    monkeypatch.setattr(RabbitSource, "subscribe", subscribe_later)
    return names


@pytest.mark.parametrize("has_api", [True, pytest.param(False, marks=pytest.mark.long)])
def test_each_consumer_gets_the_backlog_when_the_broker_returns_without_its_queues(
    postgres_url: str, rabbitmq4_url: str, channel: BlockingChannel, in_backoff: set[str], has_api: bool
) -> None:
    application = Application(postgres_url, with_api(rabbitmq4_url) if has_api else rabbitmq4_url + NO_API)
    with application.running():
        in_backoff.update(NAMES)
        for name in NAMES:
            channel.queue_delete(f"{name}.orders")
        channel.exchange_delete("orders")
        application.shop.add_events(30)
        in_backoff.remove("stock")
        wait_until(lambda: application.handled["stock"] == 30)
        in_backoff.clear()
        application.wait_until_each_has_handled(30)
        wait_until(lambda: application.consumers_with_gaps() == set(NAMES))


def test_a_consumer_that_stays_connected_is_bound_too_and_reports_its_gap(
    postgres_url: str, rabbitmq4_url: str, channel: BlockingChannel
) -> None:
    application = Application(postgres_url, with_api(rabbitmq4_url))
    with application.running():
        channel.queue_unbind("billing.orders", "orders", "#")
        channel.queue_delete("stock.orders")
        wait_until(lambda: application.consumers_with_gaps() == {"stock", "billing"}, 30)
        application.shop.add_events(1)
        application.wait_until_each_has_handled(1)
    assert application.consumers_with_gaps() == {"stock", "billing"}


@pytest.mark.long
def test_each_consumer_reports_its_lost_binding_whichever_reconnects_first(
    postgres_url: str, rabbitmq4_url: str, channel: BlockingChannel
) -> None:
    with FaultProxy("127.0.0.1", make_url(rabbitmq4_url).port) as proxy:
        application = Application(postgres_url, proxy.through(with_api(rabbitmq4_url)))
        with application.running():
            for name in NAMES:
                channel.queue_unbind(f"{name}.orders", "orders", "#")
            proxy.cut()
            wait_until(lambda: application.consumers_with_gaps() == set(NAMES))


@pytest.mark.matrix("once")
@pytest.mark.parametrize("creator", ["Pillarbox", pytest.param("an operator", marks=pytest.mark.long)])
def test_a_queue_that_was_lost_while_its_consumer_was_stopped_is_reported_once(
    postgres_url: str, each_rabbitmq_url: str, inline: Inline, creator: str
) -> None:
    if creator == "an operator":
        bind_queue(each_rabbitmq_url, "orders", "stock.orders")
    application = Application(postgres_url, f"{with_api(each_rabbitmq_url)}&declare=classic", NAMES[:2])
    with application.running():
        assert application.consumers_with_gaps() == set()
    with closing(pika.BlockingConnection(pika.URLParameters(each_rabbitmq_url))) as connection:
        connection.channel().queue_delete("stock.orders")
    with application.running():
        assert application.consumers_with_gaps() == {"stock"}
        assert "consumer-missed-events" in inline.run("status", "--json", env=application.shop.env).out
    application.shop.execute("DELETE FROM pillarbox_inbox_audit")
    with application.running():
        assert application.consumers_with_gaps() == set()
