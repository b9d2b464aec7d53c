"""Receiving and acknowledging many messages at a time on RabbitMQ and NATS."""

import random
import threading
import time
from collections.abc import Iterator
from contextlib import closing

import pytest

from pillarbox import Received
from pillarbox.core.consumer.scheduling.claim_budget import QUICK_HANDLER_SECONDS
from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox.db.migrations.install import install
from pillarbox_lab.conformance.consumer_harness import WAIT, ConsumerHarness, Thing
from pillarbox_lab.conformance.source_harness import SourceHarness, fetch, ids
from tests.support.brokers.nats import Nats
from tests.support.brokers.rabbitmq import Rabbit
from tests.support.deadlines import FOREVER


@pytest.fixture(params=["rabbitmq", "nats"])
def under_test(request: pytest.FixtureRequest) -> Iterator[Rabbit | Nats]:
    url = request.getfixturevalue(f"{request.param}_url")
    under_test = Rabbit(url) if request.param == "rabbitmq" else Nats(url)
    with closing(under_test.connection if isinstance(under_test, Rabbit) else under_test.streams):
        yield under_test


@pytest.mark.matrix("once")
def test_prefetch_follows_the_batch_size(under_test: Rabbit | Nats, postgres_url: str) -> None:
    engine = consumer_engine(postgres_url)
    install(engine, ["inbox"])
    harness, proceed = ConsumerHarness(under_test, engine), threading.Event()
    consumer = harness.consumer(batch=500, workers=2)

    @consumer.on_batch("thing.happened", atomic=True)
    def handle(events: list[Received[Thing]]) -> None:
        proceed.wait(FOREVER)

    harness.send(*[harness.message(n, key=None) for n in range(600)])
    with consumer.start() as running:
        try:
            running.wait_until(lambda: consumer.stats.received == 600, WAIT)
        finally:
            proceed.set()
        running.wait_until(lambda: consumer.stats.acknowledged == 600, WAIT)
    harness.assert_all_acknowledged(consumer)
    engine.dispose()


def test_a_batch_handler_does_not_increase_the_claims_of_a_slow_handler(
    under_test: Rabbit | Nats, postgres_url: str
) -> None:
    """No other process can run a claimed event, and a crash counts as one of its attempts."""
    engine = consumer_engine(postgres_url)
    install(engine, ["inbox"])
    harness, holds = ConsumerHarness(under_test, engine), list[int]()
    consumer = harness.consumer(workers=1)
    consumer.on_batch("thing.ended", atomic=True)(lambda events: None)

    @consumer.on("thing.happened")
    def handle(event: Received[Thing]) -> None:
        time.sleep(2 * QUICK_HANDLER_SECONDS)
        holds.append(harness.hold_count(consumer))

    harness.send(*[harness.message(n, key=str(n)) for n in range(50)])
    with consumer.start() as running:
        running.wait_until(lambda: len(holds) >= 3, WAIT)
    engine.dispose()
    assert max(holds[:3]) <= 3


def test_rabbitmq_delivers_bodies_of_any_size_unchanged(rabbitmq_url: str) -> None:
    """A message can have no body frame, or several, and a frame can arrive in several reads."""
    rabbit = Rabbit(rabbitmq_url)
    harness = SourceHarness(rabbit)
    bodies = [random.Random(size).randbytes(size) for size in [0, 1, 300_000, *range(0, 40_000, 997)]]
    with closing(rabbit.connection):
        for body in bodies:
            rabbit.send_raw(harness.source, body)
        with harness.member() as member:
            assert [message.body for message in fetch(member, len(bodies))] == bodies


def test_rabbitmq_redelivers_exactly_the_unacknowledged_messages(rabbitmq_url: str) -> None:
    """One frame acknowledges several messages, and must not cover an earlier message that is unfinished."""
    rabbit = Rabbit(rabbitmq_url)
    harness = SourceHarness(rabbit)
    with closing(rabbit.connection):
        sent = harness.send(*[harness.message(n) for n in range(8)])
        with harness.member() as member:
            messages = fetch(member, 8)
            for finished in ([1, 4], [0, 2, 6], [7]):
                member.acknowledge([messages[index] for index in finished])
        last = harness.send(harness.message(8))
        with harness.member() as member:
            assert sorted(ids(fetch(member, 3))) == sorted([sent[3], sent[5], *last])
