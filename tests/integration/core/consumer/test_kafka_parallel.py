"""Kafka rebalances while several workers are running handlers."""

import threading
import time
from collections import defaultdict
from collections.abc import Iterator

import pytest
from confluent_kafka.admin import AdminClient
from sqlalchemy import Engine
from sqlalchemy.orm import Session

from pillarbox import Consumer, Received, RetryPolicy
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness, Thing, write_effect
from tests.support.brokers.kafka import Kafka
from tests.support.consumer.shared_database import shared_database
from tests.support.plugins.services_fixtures import MakeTopic

EVENTS, KEYS = 400, 20
WAIT = 60


@pytest.fixture(scope="module")
def database(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, "postgres", tmp_path_factory) as engine:
        yield engine


@pytest.fixture
def harness(
    kafka_url: str, kafka_admin: AdminClient, make_topic: MakeTopic, database: Engine
) -> Iterator[ConsumerHarness]:
    kafka = Kafka(kafka_url, kafka_admin, make_topic)
    return ConsumerHarness(kafka, database)


@pytest.mark.parametrize("batch", [1, 5])
@pytest.mark.matrix("once")
def test_rebalances_keep_key_order_and_apply_each_event_once(harness: ConsumerHarness, batch: int) -> None:
    failed = set[int]()

    def make_member() -> Consumer:
        quick = RetryPolicy(base=0.05, cap=0.2, max_attempts=5)
        consumer = harness.consumer("moving", workers=3, batch=batch, retry=quick)

        @consumer.on("thing.happened")
        def handle(event: Received[Thing], session: Session) -> None:
            time.sleep(0.005)  # simulates work
            write_effect(session, event.id, f"{event.key} {event.payload.n}")
            if event.payload.n % 37 == 5 and event.payload.n not in failed:
                failed.add(event.payload.n)
                raise ConnectionError("fails once; the partition may move while the key waits for the retry")

        return consumer

    first, second = make_member(), make_member()
    sent = [harness.message(n, key=f"k{n % KEYS}") for n in range(EVENTS)]
    harness.send(*sent[: EVENTS // 2])
    with first.start() as first_running:
        first_running.wait_until(lambda: first.stats.applied > 30, WAIT)
        with second.start() as second_running:
            harness.send(*sent[EVENTS // 2 :])
            second_running.wait_until(lambda: second.stats.applied > 30 or len(harness.effects()) == EVENTS, WAIT)
            first_running.stop()
            second_running.wait_until(lambda: len(harness.effects()) == EVENTS, WAIT)
            # If a rebalance rejected the first member's last commit, the second has yet to receive those duplicates.
            harness.assert_all_acknowledged(second, WAIT)
    by_key = defaultdict[str, list[int]](list)
    for note in harness.notes():
        key, number = note.split()
        by_key[key].append(int(number))
    assert by_key == {f"k{k}": list(range(k, EVENTS, KEYS)) for k in range(KEYS)}
    assert first.stats.dead == second.stats.dead == 0


def test_handler_may_finish_after_its_partition_is_revoked_without_a_duplicate_effect(
    harness: ConsumerHarness,
) -> None:
    """The handler's transaction commits. The new owner receives the event again and finds the inbox record."""
    first, entered, proceed = harness.consumer("moving-2", workers=2), threading.Event(), threading.Event()
    handled = list[str]()

    @first.on("thing.happened")
    def slow(event: Received[Thing], session: Session) -> None:
        write_effect(session, event.id, "first")
        entered.set()
        assert proceed.wait(WAIT)
        handled.append(event.id)

    second = harness.recording_consumer("moving-2", workers=2)
    harness.send(*[harness.message(n, key=f"k{n}") for n in range(30)])
    with first.start():
        assert entered.wait(WAIT)
        with second.start() as second_running:
            second_running.wait_until(lambda: second.stats.received > 0, WAIT)  # some partitions have moved
            proceed.set()
            second_running.wait_until(lambda: len(harness.effects()) == 30, WAIT)
    assert len(set(harness.effects())) == 30
    assert harness.inbox_count(first) == 30
    # the first member's effects were committed
    assert sorted(event_id for event_id in harness.effects() if event_id in handled)
