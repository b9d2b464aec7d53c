"""Pipelined Kafka batches: when a batch is produced early, and how a failure affects the following batches."""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Any
from unittest import mock

import pytest
from confluent_kafka import KafkaError

from pillarbox.brokers.kafka.client import KafkaClients
from pillarbox.brokers.kafka.publisher import KafkaPublisher
from pillarbox.brokers.kafka.url import parse_kafka_url
from pillarbox.brokers.publishing import Confirmed, InFlightBatch, Outcome, Rejected, Unknown, Withheld
from pillarbox.events.message import Message
from pillarbox_lab.conformance.publisher_harness import messages
from tests.support.brokers.scripted_kafka import TOPIC, ClientByKind, GaplessProducer, fails, kinds

LARGE = fails(KafkaError.MSG_SIZE_TOO_LARGE, b"large")


class PausableProducer(GaplessProducer):
    """Delivers reports only while ``responds`` is set. ``produced`` lists every payload that it accepted."""

    def __init__(self, answer: Any = lambda _: None) -> None:
        super().__init__(answer)
        self.responds = True
        self.produced: list[bytes] = []
        self.capacity = 1_000

    def produce(self, topic: str, value: bytes, key: str | None, partition: int, report: Any, *rest: object) -> None:
        if len(self.queue) >= self.capacity:
            raise BufferError
        self.produced.append(value)
        super().produce(topic, value, key, partition, report, *rest)

    def flush(self, timeout: float) -> int:
        return super().flush(timeout) if self.responds else len(self.queue)


class SlowProducer(PausableProducer):
    """Confirms the first six messages at ``slow_until``, and the others when ``responds`` is set."""

    slow_until = 0.0

    def flush(self, timeout: float) -> int:
        if self.slow_until and not self.responds:
            if time.monotonic() < self.slow_until:
                time.sleep(min(timeout, 0.02))
            elif len(self.queue) > 6:
                later, self.queue = self.queue[6:], self.queue[:6]
                GaplessProducer.flush(self, timeout)
                self.queue = later
            return len(self.queue)
        return super().flush(timeout)


class Harness:
    """A publisher whose first producer is primed and then withholds its delivery reports."""

    def __init__(self, first: PausableProducer, *later: GaplessProducer, timeout: float = 5) -> None:
        self.first = first
        self.producers = [first, *later]
        self.client = ClientByKind(gapless=[first, *later])
        url = parse_kafka_url("kafka://nowhere", timeout=timeout)
        self.publisher = KafkaPublisher(url, timeout=timeout, client=self.client)
        assert kinds(self.publisher.publish(messages(TOPIC, 1))) == [Confirmed]
        first.produced.clear()
        first.responds = False

    def begin(self, *batches: list[Message]) -> list[InFlightBatch]:
        return [self.publisher.begin(batch) for batch in batches]

    def register_first_producer(self) -> dict[str, Any]:
        """Let the real `KafkaClients` create the first producer, and return the configuration that it passes."""
        with mock.patch("pillarbox.brokers.kafka.client.TrackedProducer", return_value=self.first) as create:
            KafkaClients.producer(self.client, "gapless")
        return create.call_args.args[0]


def wait_for(wait: InFlightBatch) -> list[Outcome]:
    outcomes = wait(1.0)
    while outcomes is None:
        outcomes = wait(1.0)
    return outcomes


def batches(count: int = 6) -> tuple[list[Message], list[Message]]:
    """Return two batches that both use the keys k-0 to k-2."""
    sent = messages(TOPIC, 2 * count, keys=3)
    return sent[:count], sent[count:]


def test_next_batch_is_produced_while_the_previous_one_is_in_flight() -> None:
    harness = Harness(PausableProducer())
    first_batch, second_batch = harness.begin(*batches())
    assert harness.first.produced == [str(n).encode() for n in range(12)]
    assert first_batch(0.01) is None
    harness.first.responds = True
    assert kinds(wait_for(first_batch)) == kinds(wait_for(second_batch)) == [Confirmed] * 6


def test_batch_whose_wait_raised_does_not_fail_the_next_one(monkeypatch: pytest.MonkeyPatch) -> None:
    harness = Harness(PausableProducer())
    (first_batch,) = harness.begin(batches()[0])
    monkeypatch.setattr(harness.first, "flush", lambda timeout: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        first_batch(0.01)
    monkeypatch.undo()
    (second_batch,) = harness.begin(batches()[1])
    assert second_batch(0.01) is None, "the publisher still waits for the first batch"
    harness.first.responds = True
    assert kinds(wait_for(second_batch)) == [Confirmed] * 6


def test_waiting_for_a_later_batch_also_completes_the_earlier_ones() -> None:
    harness = Harness(PausableProducer())
    first_batch, second_batch = harness.begin(*batches())
    harness.first.responds = True
    assert kinds(wait_for(second_batch)) == [Confirmed] * 6
    assert kinds(wait_for(first_batch)) == [Confirmed] * 6


def test_late_confirmation_of_a_batch_keeps_the_producer_for_the_next_batch() -> None:
    """The wait must cover the topics of every batch, because none of the first batch's topics may remain."""
    slow = SlowProducer()
    harness = Harness(slow)
    first_batch, second_batch = harness.begin(*batches())
    slow.slow_until = time.monotonic() + 1.0
    assert kinds(wait_for(first_batch)) == [Confirmed] * 6
    assert second_batch(0.01) is None, "the second batch must still be waiting for its reports"
    slow.responds = True
    assert kinds(wait_for(second_batch)) == [Confirmed] * 6
    assert slow.produced == [str(n).encode() for n in range(12)], "nothing may be sent twice"


def test_later_messages_do_not_overtake_those_that_did_not_fit_in_the_queue() -> None:
    sent = messages(TOPIC, 18, keys=3)
    harness = Harness(PausableProducer(), timeout=2)
    harness.first.capacity = 8
    first_batch, second_batch = harness.begin(sent[:6], sent[6:12])
    assert len(harness.first.produced) == 8
    harness.first.responds = True
    harness.first.capacity = 1_000
    assert kinds(wait_for(first_batch)) == [Confirmed] * 6
    (third_batch,) = harness.begin(sent[12:])
    assert kinds(wait_for(second_batch)) == kinds(wait_for(third_batch)) == [Confirmed] * 6
    assert harness.first.produced == [str(n).encode() for n in range(18)]


def test_message_that_an_empty_queue_refuses_blocks_its_key() -> None:
    """The client's own thread can empty the queue just after it has refused a message."""

    class RefusingProducer(PausableProducer):
        def produce(self, topic: str, value: bytes, *rest: Any) -> None:
            if value == b"refused":
                raise BufferError
            super().produce(topic, value, *rest)

    sent = messages(TOPIC, 4, keys=2)
    sent[0] = sent[0]._replace(payload=b"refused")
    harness = Harness(RefusingProducer(), RefusingProducer())
    harness.first.responds = True
    outcomes = harness.publisher.publish(sent)
    assert harness.first.produced == [b"1", b"3"]
    assert kinds(outcomes)[1:] == [Confirmed, Withheld, Confirmed]


def test_unconfirmed_message_blocks_its_key_in_the_next_batch() -> None:
    earlier, later = batches()
    earlier[1] = earlier[1]._replace(payload=b"large")  # key k-1
    second = PausableProducer()
    harness = Harness(PausableProducer(LARGE), GaplessProducer(LARGE), second)
    first_batch, second_batch = harness.begin(earlier, later)
    harness.first.responds = True
    assert kinds(wait_for(first_batch)) == [Confirmed, Rejected, Confirmed, Confirmed, Withheld, Confirmed]
    outcomes = wait_for(second_batch)
    assert kinds(outcomes) == [Confirmed, Withheld, Confirmed] * 2
    assert isinstance(outcomes[1], Withheld)
    assert earlier[1].event_id in outcomes[1].reason
    assert not {later[1].payload, later[4].payload} & set(second.produced), "no later producer may send them"


def test_failure_in_a_later_batch_does_not_affect_the_earlier_one() -> None:
    earlier, later = batches()
    later[0] = later[0]._replace(payload=b"large")
    harness = Harness(PausableProducer(LARGE), GaplessProducer(LARGE), GaplessProducer(LARGE))
    first_batch, second_batch = harness.begin(earlier, later)
    harness.first.responds = True
    assert kinds(wait_for(first_batch)) == [Confirmed] * 6
    assert kinds(wait_for(second_batch)) == [Rejected, Confirmed, Confirmed, Withheld, Confirmed, Confirmed]


def test_nothing_is_produced_early_after_a_failed_batch() -> None:
    earlier, later = batches()
    earlier[0] = earlier[0]._replace(payload=b"large")
    harness = Harness(PausableProducer(LARGE), GaplessProducer(LARGE), GaplessProducer(lambda _: None))
    (first_batch,) = harness.begin(earlier)
    harness.first.responds = True
    harness.first.stuck = False
    with pytest.raises(Exception, match="gap"):
        harness.first.flush(0)
    produced = list(harness.first.produced)
    (second_batch,) = harness.begin(later)
    assert harness.first.produced == produced
    assert Rejected in kinds(wait_for(first_batch))
    assert kinds(wait_for(second_batch)) == [Withheld, Confirmed, Confirmed] * 2


def test_nothing_is_produced_early_while_the_client_reports_errors() -> None:
    harness = Harness(PausableProducer())
    (first_batch,) = harness.begin(batches()[0])
    report_error = harness.register_first_producer()["error_cb"]
    report_error(KafkaError(KafkaError._TRANSPORT, "broker 1 is unreachable"))
    (second_batch,) = harness.begin(batches()[1])
    assert len(harness.first.produced) == 6
    harness.first.responds = True
    assert kinds(wait_for(first_batch)) == kinds(wait_for(second_batch)) == [Confirmed] * 6


def test_unresponsive_producer_ends_each_batch_at_its_deadline() -> None:
    earlier, later = batches()
    harness = Harness(PausableProducer(), GaplessProducer(lambda _: None), timeout=1)
    first_batch, second_batch = harness.begin(earlier, later)
    assert kinds(wait_for(first_batch)) == [Unknown] * 6
    assert kinds(wait_for(second_batch)) == [Withheld] * 6, "earlier messages of these keys may not be stored"


def test_closing_purges_all_queued_messages() -> None:
    """The client has no message timeout, so it would keep retrying after another relay has sent later messages."""
    harness = Harness(PausableProducer())
    harness.register_first_producer()
    first_batch, second_batch = harness.begin(*batches())
    harness.publisher.close()
    assert not harness.first.queue
    assert kinds(wait_for(first_batch)) == kinds(wait_for(second_batch)) == [Unknown] * 6
    assert len(harness.first.produced) == 12, "nothing may be sent again"


def test_publish_completes_after_the_batches_in_flight() -> None:
    harness = Harness(PausableProducer())
    first_batch, second_batch = harness.begin(*batches())
    harness.first.responds = True
    assert kinds(harness.publisher.publish(messages(TOPIC, 2))) == [Confirmed] * 2
    assert kinds(wait_for(first_batch)) == kinds(wait_for(second_batch)) == [Confirmed] * 6


def test_empty_batch_completes_without_waiting_for_earlier_batches() -> None:
    harness = Harness(PausableProducer())
    first_batch, second_batch = harness.begin(batches()[0], [])
    assert wait_for(second_batch) == []
    harness.first.responds = True
    assert kinds(wait_for(first_batch)) == [Confirmed] * 6


def test_message_is_sent_again_if_the_client_aborts_its_error_report() -> None:
    """After a fatal error, confluent-kafka can abort a callback at its first function call."""
    harness = Harness(PausableProducer(), GaplessProducer(lambda _: None))
    (batch,) = harness.begin(messages(TOPIC, 2, keys=2))
    with suppress(AttributeError):  # The missing report object aborts the callback.
        harness.first.queue.pop()[1](KafkaError(KafkaError._PURGE_QUEUE), None)
    harness.first.responds = True
    assert kinds(wait_for(batch)) == [Confirmed] * 2
    sent = [payload for producer in harness.producers for batch in producer.batches for payload in batch]
    assert sent[1:] == [b"0", b"1"], "the second message must be sent again"


def test_messages_without_a_key_are_produced_early_without_priming() -> None:
    harness = Harness(PausableProducer())
    harness.client.primed.clear()
    harness.begin([item._replace(key=None) for item in messages(TOPIC, 3)])
    assert len(harness.first.produced) == 3
