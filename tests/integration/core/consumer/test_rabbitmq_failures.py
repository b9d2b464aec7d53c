"""RabbitMQ connections, channels and queues fail under a running consumer. No event is lost or applied twice."""

import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, make_url
from sqlalchemy.orm import Session

from pillarbox import Consumer, Received, RetryPolicy
from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox.db.migrations.install import install
from pillarbox.errors import AccessDeniedError, BrokerUnavailableError
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness, Thing, write_effect
from pillarbox_lab.proxy import FaultProxy
from tests.support.brokers.rabbitmq import Rabbit
from tests.support.servers.rabbitmq_broker import queue_name


@dataclass
class ProxiedBroker:
    """A URL that reaches RabbitMQ through a fault proxy, and a harness that connects directly."""

    harness: ConsumerHarness
    proxy: FaultProxy
    url: str
    rabbit: Rabbit

    def consumer(self, options: str = "", **changes: Any) -> Consumer:
        return self.harness.recording_consumer(broker=self.url + options, **changes)


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    engine = consumer_engine(f"sqlite:///{tmp_path / 'inbox.db'}")
    install(engine, ["inbox"])
    yield engine
    engine.dispose()


@pytest.fixture
def proxied(rabbitmq_url: str, engine: Engine) -> Iterator[ProxiedBroker]:
    url = make_url(rabbitmq_url)
    rabbit = Rabbit(rabbitmq_url)
    with FaultProxy(url.host or "", url.port or 0) as proxy:
        proxied_url = url.set(host="127.0.0.1", port=proxy.port).render_as_string(hide_password=False)
        yield ProxiedBroker(ConsumerHarness(rabbit, engine), proxy, proxied_url, rabbit)
    rabbit.connection.close()


@pytest.fixture(autouse=True)
def _short_outage_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    quick = RetryPolicy(base=0.01, cap=0.1)
    monkeypatch.setattr("pillarbox.support.config.retry.OUTAGE_RETRY", quick)


def test_consumer_reconnects_and_never_acknowledges_deliveries_of_the_old_connection(proxied: ProxiedBroker) -> None:
    consumer, entered, proceed = proxied.harness.consumer(broker=proxied.url), threading.Event(), threading.Event()

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        write_effect(session, event.id, str(event.payload.n))
        if event.payload.n == 1 and not entered.is_set():
            entered.set()
            assert proceed.wait(10)

    proxied.harness.send(*[proxied.harness.message(n) for n in range(5)])
    with consumer.start() as running:
        assert entered.wait(10)
        proxied.proxy.cut()  # RabbitMQ requeues the prefetched messages and the one being handled
        time.sleep(0.1)
        proceed.set()
        running.wait_until(lambda: len(proxied.harness.notes()) == 5, 20)
    proxied.harness.assert_all_acknowledged(consumer)
    assert proxied.harness.notes() == ["0", "1", "2", "3", "4"]
    assert consumer.stats.duplicates >= 1


def test_heartbeats_continue_during_a_slow_handler(proxied: ProxiedBroker) -> None:
    consumer = proxied.harness.consumer(broker=f"{proxied.url}?heartbeat=1")

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        time.sleep(3.5)  # the broker drops a silent client after 2 s
        write_effect(session, event.id)

    proxied.harness.send(proxied.harness.message())
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.acknowledged == 1, 20)
    proxied.harness.assert_all_acknowledged(consumer)
    assert (consumer.stats.duplicates, consumer.stats.applied) == (0, 1)


def test_consumer_resumes_after_a_broker_outage(proxied: ProxiedBroker) -> None:
    consumer = proxied.consumer()
    with consumer.start() as running:
        running.wait_until(lambda: consumer.health().ready, 20)
        proxied.proxy.refuse()
        proxied.harness.send(proxied.harness.message(1))
        running.wait_until(lambda: not consumer.health().ready, 20)
        proxied.proxy.heal()
        running.wait_until(lambda: consumer.stats.acknowledged == 1, 20)
    assert proxied.harness.notes() == ["1"]


def test_recreated_queue_is_consumed_again(proxied: ProxiedBroker) -> None:
    consumer, source = proxied.consumer(), proxied.harness.source
    with consumer.start() as running:
        proxied.rabbit.channel.queue_delete(queue_name(source))
        time.sleep(0.2)
        proxied.rabbit.channel.queue_declare(queue_name(source), durable=True)
        proxied.rabbit.channel.queue_bind(queue_name(source), source)
        proxied.harness.send(proxied.harness.message(1))
        running.wait_until(lambda: consumer.stats.acknowledged == 1, 20)


# Startup and shutdown


@pytest.mark.long
def test_broker_that_accepts_the_connection_but_never_answers_is_reported_at_startup(proxied: ProxiedBroker) -> None:
    proxied.proxy.freeze()
    with pytest.raises(BrokerUnavailableError, match=r"PB-005.*Timeout"):
        proxied.consumer().start(60)


def test_unavailable_broker_is_reported_at_startup(proxied: ProxiedBroker) -> None:
    proxied.proxy.refuse()
    with pytest.raises(BrokerUnavailableError, match="PB-005"):
        proxied.consumer().start()


@pytest.mark.parametrize("change", [{"password": "wrong-s3cr3t"}, {"database": "no-such-vhost"}])
def test_denied_access_is_reported_without_revealing_the_password(
    proxied: ProxiedBroker, change: dict[str, str]
) -> None:
    url = make_url(proxied.url).set(**change).render_as_string(hide_password=False)
    with pytest.raises(AccessDeniedError, match="PB-008") as caught:
        proxied.harness.recording_consumer(broker=url).start()
    assert "s3cr3t" not in str(caught.value)


def test_frozen_broker_does_not_block_shutdown(proxied: ProxiedBroker) -> None:
    consumer = proxied.consumer()
    with consumer.start() as running:
        proxied.proxy.freeze()
        consumer.stop()
    assert not running.alive
    proxied.proxy.thaw()
