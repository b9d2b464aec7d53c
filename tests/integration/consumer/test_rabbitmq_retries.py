"""RabbitMQ failures during non-blocking retries: no message is lost, and no call blocks forever."""

import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pika
import pytest
from sqlalchemy import make_url

from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.brokers.rabbitmq.source import RabbitSource
from pillarbox.errors import BrokerUnavailableError, InvalidConsumerError
from pillarbox.retry import RetryPolicy
from pillarbox.testing.proxy import FaultProxy
from pillarbox_lab.conformance.source_harness import SourceHarness, fetch, ids, receives_nothing
from tests.conformance.test_consumer_rabbitmq import Rabbit
from tests.waiting import wait_until


@dataclass
class ProxiedSource:
    """A URL that reaches RabbitMQ through a fault proxy, and a harness that connects directly."""

    harness: SourceHarness
    proxy: FaultProxy
    url: str
    rabbit: Rabbit

    def member(self, **options: Any) -> RabbitSource:
        source = RabbitSource(self.url, self.harness.consumer, [self.harness.source], **options)
        source.open()
        return source

    @property
    def retry_queue(self) -> str:
        return f"{self.harness.source}.{self.harness.consumer}.retry"


@pytest.fixture
def proxied(rabbitmq_url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[ProxiedSource]:
    quick = RetryPolicy(base=0.01, cap=0.1, max_attempts=2**31)
    monkeypatch.setattr("pillarbox.retry.OUTAGE_RETRY", quick)
    url = make_url(rabbitmq_url)
    rabbit = Rabbit(rabbitmq_url)
    with FaultProxy(url.host or "", url.port or 0) as proxy:
        proxied_url = url.set(host="127.0.0.1", port=proxy.port).render_as_string(hide_password=False)
        yield ProxiedSource(SourceHarness(rabbit), proxy, proxied_url, rabbit)
    rabbit.connection.close()


def test_retry_fails_during_an_outage_and_the_message_is_redelivered_afterwards(proxied: ProxiedSource) -> None:
    member = proxied.member(timeout=2.0)
    (event_id,) = proxied.harness.send(proxied.harness.message())
    (incoming,) = fetch(member, 1)
    proxied.proxy.refuse()
    with pytest.raises(BrokerUnavailableError):
        member.retry_later(incoming, 0.1, "later", 1)
    proxied.proxy.heal()
    (redelivered,) = fetch(member, 1)
    assert (ids([redelivered]), redelivered.redelivered, member.owns(incoming)) == ([event_id], True, False)
    member.retry_later(redelivered, 0.1, "later", 1)
    member.acknowledge([redelivered])
    (third,) = fetch(member, 1)
    assert third.attempts == 1
    member.close()


def test_lost_confirmation_duplicates_a_retry_instead_of_losing_it(proxied: ProxiedSource) -> None:
    member = proxied.member(timeout=2.0)
    (event_id,) = proxied.harness.send(proxied.harness.message())
    (incoming,) = fetch(member, 1)
    member.retry_later(incoming, 0.0, "opens the connection", 1)
    proxied.proxy.drop_responses()
    with pytest.raises(BrokerUnavailableError):
        member.retry_later(incoming, 0.0, "the confirmation is lost", 2)
    proxied.proxy.heal()
    held: dict[int, IncomingMessage] = {}
    deadline = time.monotonic() + 20
    while set(held) != {0, 1, 2}:  # the original and both copies
        assert time.monotonic() < deadline, held
        held = {number: message for number, message in held.items() if member.owns(message)}
        held |= {message.attempts: message for message in member.poll(0.1, 10)}
    assert set(ids(list(held.values()))) == {event_id}
    member.acknowledge(list(held.values()))
    member.close()


def test_pending_retry_stays_in_the_broker_while_the_consumer_is_stopped(proxied: ProxiedSource) -> None:
    member = proxied.member()
    (event_id,) = proxied.harness.send(proxied.harness.message())
    (incoming,) = fetch(member, 1)
    member.retry_later(incoming, 0.4, "later", 3)
    member.acknowledge([incoming])
    member.close()
    channel = proxied.rabbit.channel
    wait_until(lambda: channel.queue_declare(proxied.retry_queue, passive=True).method.message_count, 20, interval=0.05)
    member = proxied.member()
    (redelivered,) = fetch(member, 1)
    assert (ids([redelivered]), redelivered.attempts) == ([event_id], 3)
    member.close()


def test_deleted_retry_queue_is_recreated(proxied: ProxiedSource) -> None:
    member = proxied.member()
    proxied.rabbit.channel.queue_delete(proxied.retry_queue)
    (event_id,) = proxied.harness.send(proxied.harness.message())
    (incoming,) = fetch(member, 1)
    deadline = time.monotonic() + 20
    # RabbitMQ cancels the subscription, and the source recreates the queue and subscribes again.
    while not queue_exists(proxied, proxied.retry_queue):
        assert time.monotonic() < deadline
        member.poll(0.1, 0)
    if not member.owns(incoming):  # it was delivered before the cancellation
        (incoming,) = fetch(member, 1)
    member.retry_later(incoming, 0.1, "later", 1)
    member.acknowledge([incoming])
    assert ids(fetch(member, 1)) == [event_id]
    member.close()


def queue_exists(proxied: ProxiedSource, queue: str) -> bool:
    channel = proxied.rabbit.connection.channel()
    try:
        channel.queue_declare(queue, passive=True)
    except pika.exceptions.ChannelClosedByBroker:
        return False
    channel.close()
    return True


def test_deleted_delay_queue_is_recreated_on_the_second_attempt(proxied: ProxiedSource) -> None:
    member = proxied.member()
    proxied.harness.send(proxied.harness.message())
    (incoming,) = fetch(member, 1)
    member.retry_later(incoming, 60.0, "much later", 1)
    proxied.rabbit.channel.queue_delete(f"{proxied.retry_queue}.60000")
    with pytest.raises(BrokerUnavailableError, match="was it deleted"):
        member.retry_later(incoming, 60.0, "much later", 1)
    member.retry_later(incoming, 60.0, "much later", 1)
    member.acknowledge([incoming])
    assert receives_nothing(member, 0.3)
    member.close()


def test_new_queues_get_the_configured_arguments_and_existing_queues_are_used_unchanged(proxied: ProxiedSource) -> None:
    channel = proxied.rabbit.channel
    channel.queue_declare(proxied.retry_queue, durable=True, arguments={"x-max-priority": 3})
    member = proxied.member(
        dead_queue_arguments={"x-queue-type": "quorum"}, delay_queue_arguments={"x-queue-type": "classic"}
    )
    proxied.harness.send(proxied.harness.message())
    (incoming,) = fetch(member, 1)
    member.retry_later(incoming, 0.2, "later", 1)
    member.acknowledge([incoming])
    member.acknowledge(fetch(member, 1))
    with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="inequivalent"):
        channel.queue_declare(f"{proxied.harness.source}.{proxied.harness.consumer}.dead", durable=True)
    member.close()


def test_invalid_queue_arguments_are_reported_at_startup(proxied: ProxiedSource) -> None:
    with pytest.raises(InvalidConsumerError, match="x-queue-type"):
        proxied.member(dead_queue_arguments={"x-queue-type": "no-such-type"})
    with pytest.raises(InvalidConsumerError, match="prefetch"):
        proxied.member(prefetch=0)
