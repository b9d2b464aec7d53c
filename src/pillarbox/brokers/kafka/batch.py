"""The state of one batch on Kafka, and how the producer's delivery reports become its outcomes.

Normally the producer reports every message, with its partition and offset. If the caller does not need these positions,
the producer reports only errors, which takes less CPU time. `_UnreportedMessages` then finds the confirmed messages.
That mode is limited to the versions of confluent-kafka in `client.ERRORS_ONLY_VERSIONS`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from confluent_kafka import KafkaError
from confluent_kafka import Message as DeliveryReport
from confluent_kafka.cimpl import Producer

from pillarbox.brokers.kafka.topics import TopicState
from pillarbox.brokers.ordering import BlockedKeys, MessageBatch
from pillarbox.brokers.publishing import Confirmed, Outcome
from pillarbox.events.message import Message, to_headers

DeliveryCallback = Callable[[int, KafkaError | None, DeliveryReport], None]
"""Records one message's delivery report. Its first argument is the message's index in the batch."""

HeaderEncoder = Callable[[Message], list[tuple[str, str]]]

_CONFIRMED: Final = Confirmed()

_new_tuple = tuple.__new__


class Failure(NamedTuple):
    """A delivery error. ``partition`` is -1 if the client rejected the message without sending it."""

    code: int
    text: str
    partition: int = -1

    @property
    def is_from_failed_producer(self) -> bool:
        """Whether the message was not sent because the producer had already had a fatal error."""
        return self.code == KafkaError._FATAL and self.partition < 0


class KafkaBatch(MessageBatch):
    """The state of one ``publish`` call on Kafka. ``deadline`` is a value of ``time.monotonic()``."""

    def __init__(
        self,
        messages: Sequence[Message],
        unordered: Collection[int] = (),
        *,
        deadline: float,
        encode_headers: HeaderEncoder = to_headers,
    ) -> None:
        super().__init__(messages, unordered)
        self.deadline = deadline
        self.encode_headers = encode_headers
        self.destinations = {message.destination for message in messages}
        self.bytes = sum([len(message.payload) for message in messages])
        self.blocked = BlockedKeys()  # keys that failed in an earlier batch while this batch was in flight
        self.producer: Producer | None = None  # None until the batch is produced, and after the producer is discarded
        self.fully_produced = False  # every message has been passed to the producer
        self.prepared = False  # the publisher has checked the batch's topics and the client's background errors
        self.finished = False
        self._unreported: _UnreportedMessages | None = None
        self._first_without_outcome = 0  # an index into the messages
        self.failures: dict[int, Failure] = {}  # by message index
        self.states: dict[str, TopicState] = {}  # metadata by topic name, fetched to find the causes of failures
        self.early_outcomes: list[Outcome] = []  # the outcomes that fail_topics() assigned, one per topic
        self.producer_failed = False  # the producer had a fatal error and must be discarded
        self.has_failure_report = False  # a delivery report contained an error

    def reset_failures(self, indexes: Iterable[int]) -> None:
        """Clear ``has_failure_report`` and the previous failures of the messages that are about to be sent."""
        self.has_failure_report = False
        if self.failures:
            for index in indexes:
                self.failures.pop(index, None)

    def create_callbacks(self, producer: Producer, produced: list[int]) -> dict[str, DeliveryCallback]:
        """Return the delivery callback for each topic. The caller lists the produced messages in ``produced``."""
        if getattr(producer, "reports_only_errors", False):
            self._unreported = _UnreportedMessages(self, producer, produced)
            return {topic: self._unreported.create_callback(topic) for topic in self.destinations}
        outcomes = self.outcomes

        def on_report(index: int, error: KafkaError | None, report: DeliveryReport) -> None:
            if error is None:
                # Equivalent to Confirmed(partition, offset), but skips the slow Python-level __new__.
                outcomes[index] = _new_tuple(Confirmed, (report.partition(), report.offset()))
            else:
                self.has_failure_report = True
                self.fail(index, error, report.partition())

        return dict.fromkeys(self.destinations, on_report)

    def collect_confirmations(self) -> None:
        """If the producer reports only errors, assign the outcomes of the messages that the broker has acknowledged."""
        if self._unreported is not None and self._unreported.confirm_acknowledged():
            self._unreported = None

    @property
    def is_confirmed(self) -> bool:
        """Whether every message was confirmed without any failure, so that nothing remains to be done."""
        self.collect_confirmations()
        return not (self.has_failed or self.early_outcomes) and self._has_all_outcomes()

    @property
    def has_failed(self) -> bool:
        return self.producer_failed or self.has_failure_report or bool(self.failures)

    def _has_all_outcomes(self) -> bool:
        # This is called every few milliseconds, so resume the search where it last stopped.
        try:
            self._first_without_outcome = self.outcomes.index(None, self._first_without_outcome)
        except ValueError:
            self._first_without_outcome = len(self.outcomes)
        return self._first_without_outcome == len(self.outcomes)

    def fail_topics(self, outcomes_by_topic: Mapping[str, Outcome]) -> None:
        """Assign an outcome to all pending messages of the given topics, without sending them."""
        for index, message in enumerate(self.messages):
            if self.outcomes[index] is None and index not in self.failures:
                self.outcomes[index] = outcomes_by_topic.get(message.destination)
        self.early_outcomes += outcomes_by_topic.values()

    def fail(self, index: int, error: KafkaError, partition: int | None = -1) -> None:
        """Record an error from a delivery report or from ``produce()``."""
        self.failures[index] = Failure(error.code(), error.str(), -1 if partition is None else partition)
        self.producer_failed = self.producer_failed or error.fatal() or error.code() == KafkaError._FATAL

    def pending_topics(self) -> set[str]:
        """Return the topics of the messages that are waiting for a delivery report."""
        self.collect_confirmations()
        return {self.messages[index].destination for index in self.unanswered() if index not in self.failures}

    def block_unconfirmed(self, blocked: BlockedKeys) -> None:
        """Add the key of every unconfirmed message in this batch to ``blocked``."""
        if {*map(type, self.outcomes)} == {Confirmed}:  # the usual case, checked without a Python loop
            return
        for index, outcome in enumerate(self.outcomes):
            if type(outcome) is not Confirmed:
                blocked.block(self.ordering_key(index), self.messages[index])


class _UnreportedMessages:
    """The messages of a batch that were passed to a producer that reports only errors.

    The client keeps a message's callback for as long as it may have to report an error. It releases the callback after
    the broker has acknowledged the message, or after it has reported the error. Timeouts, purges and fatal errors are
    all reported as errors. A message is therefore confirmed if its callback was released without having been called.

    The messages of a topic share a callback, and a weak reference shows when the client has released it for all of
    them. This works while later batches are in flight, unlike waiting for the producer's queue to become empty.

    Args:
        batch: The batch that receives the outcomes.
        producer: The producer. This object keeps it alive, because a destroyed producer reports no errors.
        indexes: The messages that the producer has accepted. The caller fills this list.
    """

    def __init__(self, batch: KafkaBatch, producer: Producer, indexes: list[int]) -> None:
        self._batch = batch
        self._producer = producer
        self._indexes = indexes
        self._failed = [False] * len(batch.messages)
        self._callbacks: WeakValueDictionary[str, DeliveryCallback] = WeakValueDictionary()
        self._waiting_topics = set(batch.destinations)

    def create_callback(self, topic: str) -> DeliveryCallback:
        """Return the callback for a topic's messages. The caller must not keep it after it has produced them."""
        batch, failed = self._batch, self._failed

        def on_error(index: int, error: KafkaError | None, report: DeliveryReport) -> None:
            # This statement comes first and calls no function. After a fatal error, confluent-kafka can run a callback
            # while its exception is pending, and the callback is then aborted at its first function call.
            failed[index] = True
            assert error is not None
            batch.has_failure_report = True
            batch.fail(index, error, report.partition())

        self._callbacks[topic] = on_error
        return on_error

    def confirm_acknowledged(self) -> bool:
        """Confirm the messages of the topics that the client has finished. Return True if it has finished all."""
        finished_topics = self._waiting_topics.difference(self._callbacks if len(self._producer) else ())
        self._waiting_topics -= finished_topics
        batch, failed = self._batch, self._failed
        if finished_topics == batch.destinations and len(self._indexes) == len(failed) and not any(failed):
            batch.outcomes[:] = [_CONFIRMED] * len(failed)
        elif finished_topics:
            for index in self._indexes:
                if not failed[index] and batch.messages[index].destination in finished_topics:
                    batch.outcomes[index] = _CONFIRMED
        return not self._waiting_topics
