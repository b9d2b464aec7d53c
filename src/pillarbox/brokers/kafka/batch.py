"""One call of publish on Kafka: each message's own delivery report, by its place in the batch."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from confluent_kafka import KafkaError
from confluent_kafka import Message as Report
from confluent_kafka.cimpl import Producer

from pillarbox.brokers.kafka.topics import TopicState
from pillarbox.brokers.ordering import BlockedKeys, MessageBatch
from pillarbox.brokers.publishing import Confirmed, Outcome
from pillarbox.events.message import Message, to_headers

HeadersOf = Callable[[Message], list[tuple[str, str]]]

_new_tuple = tuple.__new__


class Failure(NamedTuple):
    """An error: its code decides, the text is for people. ``partition`` -1: the client refused it by itself."""

    code: int
    text: str
    partition: int = -1

    @property
    def is_of_broken_client(self) -> bool:
        """A producer that had broken for good before took it no more: it was not sent."""
        return self.code == KafkaError._FATAL and self.partition < 0


class KafkaBatch(MessageBatch):
    """``until`` is its deadline; ``blocked`` are the keys that batches before it have left unconfirmed since it began.

    ``producer``: who has it; None where it was not handed over, or where its producer was thrown away.
    """

    def __init__(
        self,
        messages: Sequence[Message],
        unordered: Collection[int] = (),
        *,
        until: float,
        headers_of: HeadersOf = to_headers,
    ) -> None:
        super().__init__(messages, unordered)
        self.until = until
        self.headers_of = headers_of
        self.destinations = {message.destination for message in messages}
        self.bytes = sum([len(message.payload) for message in messages])
        self.blocked = BlockedKeys()
        self.producer: Producer | None = None
        self.whole = False  # the producer has all of it
        self.prepared = False  # its topics were looked up, and the client asked for trouble
        self.ended = False
        self._answered_to = 0  # all before it have an outcome
        self.failures: dict[int, Failure] = {}
        self.states: dict[str, TopicState] = {}  # what the cluster said about topics, when it had to be asked
        self.refusals: list[Outcome] = []  # given before anything was sent
        self.broken = False  # a fatal error: the producer is of no more use
        self.reported = False  # a message that had been handed over failed

    def start(self, indexes: Iterable[int]) -> None:
        """These are sent now, perhaps again: what they failed with before is of no interest any more."""
        self.reported = False
        if self.failures:
            for index in indexes:
                self.failures.pop(index, None)

    def reporter(self) -> Callable[[int, KafkaError | None, Report], None]:
        """What takes the delivery report of the message at an index. It runs once per message, so it does little."""
        outcomes = self.outcomes

        def report(index: int, error: KafkaError | None, report: Report) -> None:
            if error is None:
                # As Confirmed(partition, offset), without the call of its __new__.
                outcomes[index] = _new_tuple(Confirmed, (report.partition(), report.offset()))
            else:
                self.reported = True
                self.fail(index, error, report.partition())

        return report

    @property
    def is_confirmed(self) -> bool:
        """True when every message was confirmed as it was handed over: nothing is left to be done or judged."""
        return not (self.has_failed or self.refusals) and self._is_answered()

    @property
    def has_failed(self) -> bool:
        """True when anything but a confirmation has come for a message."""
        return self.broken or self.reported or bool(self.failures)

    def _is_answered(self) -> bool:
        """Asked every few milliseconds, so it goes on where it was."""
        try:
            self._answered_to = self.outcomes.index(None, self._answered_to)
        except ValueError:
            self._answered_to = len(self.outcomes)
        return self._answered_to == len(self.outcomes)

    def refuse(self, answers: Mapping[str, Outcome]) -> None:
        """Give the messages for these topics their outcome before anything is sent, or sent again."""
        for index, message in enumerate(self.messages):
            if self.outcomes[index] is None and index not in self.failures:
                self.outcomes[index] = answers.get(message.destination)
        self.refusals += answers.values()

    def fail(self, index: int, error: KafkaError, partition: int | None = -1) -> None:
        """The message failed with this error, reported or raised."""
        self.failures[index] = Failure(error.code(), error.str(), -1 if partition is None else partition)
        self.broken = self.broken or error.fatal() or error.code() == KafkaError._FATAL

    def open_topics(self) -> set[str]:
        """The topics of messages that wait for their report."""
        return {self.messages[index].destination for index in self.unanswered() if index not in self.failures}

    def block_unconfirmed(self, blocked: BlockedKeys) -> None:
        """Add the keys of all messages that the broker has not, for all that is known."""
        for index, outcome in enumerate(self.outcomes):
            if type(outcome) is not Confirmed:
                blocked.block(self.ordering_key(index), self.messages[index])
