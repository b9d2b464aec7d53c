"""During a one-minute broker outage, consumers lose nothing, apply nothing twice and count no attempts."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass

import pytest
from sqlalchemy import Engine
from sqlalchemy.orm import Session

from pillarbox import Received
from pillarbox_lab.conformance.consumer_harness import BrokerUnderTest, ConsumerHarness, Thing, write_effect
from services.access import unique
from tests.support.brokers.kafka import Kafka
from tests.support.brokers.rabbitmq import Rabbit
from tests.support.consumer.shared_database import shared_database
from tests.support.servers.kafka_broker import kafka_broker
from tests.support.servers.own_rabbitmq import own_rabbitmq

pytestmark = [pytest.mark.services, pytest.mark.long, pytest.mark.timeout(300)]

OUTAGE_SECONDS = 60.0
BEFORE, AFTER, KEYS = 400, 100, 12


@dataclass(frozen=True)
class PrivateBroker:
    """A broker that only this test uses. ``connect`` must be called again after a restart."""

    connect: Callable[[], BrokerUnderTest]
    stop: Callable[[], None]
    start: Callable[[], None]


@contextmanager
def rabbitmq() -> Iterator[PrivateBroker]:
    with own_rabbitmq() as node:
        parts = node.parts()
        yield PrivateBroker(lambda: Rabbit(node.url), lambda: parts["rabbitmq"].end(seconds=30), node.start)


@contextmanager
def kafka() -> Iterator[PrivateBroker]:
    with kafka_broker() as broker:
        under_test = Kafka(f"kafka://{broker.direct}", broker.admin(), lambda n=6, **_: broker.topic(unique("t"), n))
        yield PrivateBroker(lambda: under_test, broker.kill, broker.start)


@pytest.fixture
def engine(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, "postgres", tmp_path_factory) as engine:
        yield engine


@pytest.mark.parametrize("broker", [rabbitmq, kafka], ids=["rabbitmq", "kafka"])
@pytest.mark.parametrize("mode", [{"workers": 3}, {"batch": 10}], ids=["workers", "batch"])
def test_consumer_resumes_after_a_one_minute_broker_outage(
    engine: Engine, broker: Callable[[], AbstractContextManager[PrivateBroker]], mode: dict[str, int]
) -> None:
    """Running handlers finish. Unacknowledged messages are redelivered and recognized by their inbox record."""
    handled: dict[str | None, list[int]] = defaultdict(list)
    with broker() as private_broker:
        harness = ConsumerHarness(private_broker.connect(), engine)
        consumer = harness.consumer(**mode)

        @consumer.on("thing.happened")
        def handle(event: Received[Thing], session: Session) -> None:
            time.sleep(0.03)
            write_effect(session, event.id, str(event.payload.n))
            handled[event.key].append(event.payload.n)

        sent = [harness.message(n, key=f"k{n % KEYS}") for n in range(BEFORE + AFTER)]
        harness.send(*sent[:BEFORE])
        with consumer.start() as running:
            running.wait_until(lambda: consumer.stats.applied > BEFORE / 10, 60)
            assert consumer.stats.applied < BEFORE, "the consumer finished before the outage began"
            private_broker.stop()
            time.sleep(OUTAGE_SECONDS)  # the outage itself
            private_broker.start()
            harness.under_test = private_broker.connect()
            harness.send(*sent[BEFORE:])
            running.wait_until(lambda: len(harness.effects()) >= len(sent), 90)
        harness.assert_all_acknowledged(consumer, timeout=30)
        assert sorted(harness.effects()) == sorted(message.event_id for message in sent), "lost or twice"
        # Kafka's client hides the outage, but the redelivered messages still show up as duplicates.
        assert consumer.stats.broker_errors + consumer.stats.duplicates > 0, "the outage had no effect"
        assert (consumer.stats.dead, consumer.stats.retried, consumer.stats.dropped) == (0, 0, 0)
        for key, numbers in handled.items():
            assert list(dict.fromkeys(numbers)) == sorted(set(numbers)), key
