"""The Kafka publisher raises an exception for one event, while another batch is in flight."""

import threading
from collections.abc import Collection, Sequence
from typing import Any

import pytest

from pillarbox.brokers.kafka.publisher import KafkaPublisher
from pillarbox.brokers.publishing import InFlightBatch, Outcome
from pillarbox.core.relay.runner import RelayRunner
from pillarbox.events.message import Message, to_headers
from pillarbox.support.config.retry import RetryPolicy
from services.waiting import wait_until
from tests.support.deadlines import FOREVER
from tests.support.memory_store.outbox import MemoryOutbox
from tests.support.memory_store.store import MemoryStore
from tests.support.plugins.services_fixtures import MakeTopic
from tests.support.relay.order import in_topic
from tests.support.relay.running import running, settings
from tests.support.store.harness import event


class RaisingKafka(KafkaPublisher):
    """Raises in the middle of a batch, after it has passed the earlier messages to the producer.

    While ``may_finish`` is clear, batches stay in flight. The next exception sets it.
    """

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.may_finish = threading.Event()
        self.may_finish.set()
        self._encode_headers = self._encode_or_raise

    def begin(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> InFlightBatch:
        wait_for_kafka = super().begin(messages, unordered)

        def wait(seconds: float) -> list[Outcome] | None:
            return wait_for_kafka(seconds) if self.may_finish.wait(seconds) else None

        return wait

    def _encode_or_raise(self, message: Message) -> Any:
        if message.payload == b"bad":
            self.may_finish.set()
            raise ValueError("a defect")
        return to_headers(message)


@pytest.mark.timeout(120)
def test_only_the_event_that_raises_is_not_published(kafka_url: str, make_topic: MakeTopic) -> None:
    topic, outbox, publisher = make_topic(1), MemoryOutbox(), RaisingKafka.from_url(kafka_url, timeout=60)
    assert isinstance(publisher, RaisingKafka)
    relay_settings = settings(FOREVER, broker_timeout=60, retry=RetryPolicy(base=1, cap=60, max_attempts=1))
    relay = RelayRunner(MemoryStore(outbox, lease=FOREVER), publisher, relay_settings)
    good: list[Message] = []

    def add(key: str, *payloads: bytes) -> None:
        events = [event(key=key, payload=payload, destination=topic) for payload in payloads]
        good.extend(added for added in events if added.payload.isdigit())
        outbox.add(events)

    def add_event_and_check() -> bool:  # Without other events that succeed, the failure would count as an outage.
        add("a", b"0")
        return bool(relay.stats.dead or relay.stats.restarts)

    with running(relay, "a"):
        add("a", b"1")
        wait_until(lambda: relay.stats.sent == 1, 60)  # From now on, the publisher produces two batches at a time.
        publisher.may_finish.clear()
        submitted = relay.stats.submitted
        add("a", b"2", b"3")
        wait_until(lambda: relay.stats.submitted > submitted)
        add("b", b"4", b"5", b"bad", b"held")
        assert publisher.may_finish.wait(60), "the second batch did not start"
        wait_until(add_event_and_check, 60)
        assert relay.stats.restarts == 0
        wait_until(lambda: relay.stats.sent == len(good), 60)

    assert sorted(state for state, _, _ in outbox.parked().values()) == ["DEAD", "HELD"]
    bootstrap = kafka_url.removeprefix("kafka://")
    first_copies = dict.fromkeys((arrived.key, arrived.event_id) for arrived in in_topic(bootstrap, topic))
    for key in "ab":
        expected = [added.event_id for added in good if added.key == key]
        assert [event_id for arrived_key, event_id in first_copies if arrived_key == key] == expected
