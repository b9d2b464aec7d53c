"""Publishing to Kafka: all replicas, idempotent, each message's own delivery report."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Any

from confluent_kafka import KafkaException

from pillarbox.brokers.kafka.batch import Failure, HeadersOf, KafkaBatch
from pillarbox.brokers.kafka.client import Client
from pillarbox.brokers.kafka.epochs import Epochs
from pillarbox.brokers.kafka.pipeline import Pipeline
from pillarbox.brokers.kafka.replication import TopicReplication, Watch, observe
from pillarbox.brokers.kafka.sending import Ending, await_reports
from pillarbox.brokers.kafka.topics import Topics, TopicState
from pillarbox.brokers.kafka.url import KafkaUrl, gapless, parse_kafka_url
from pillarbox.brokers.kafka.verdicts import MISSING, needs_metadata, outcome_of
from pillarbox.brokers.publishing import (
    BrokerIdentity,
    InFlightBatch,
    Outcome,
    PublisherCapabilities,
    Rejected,
    Unavailable,
    Unknown,
)
from pillarbox.errors import UsedAfterForkError
from pillarbox.events.cloudevents import to_binary
from pillarbox.events.message import Message, to_headers


class KafkaPublisher:
    """Publishes to the topics that destinations name; routing keys mean nothing to Kafka.

    ``deadline`` (seconds) bounds each publish. Whatever has no report by then is purged from the client and its
    producer thrown away, so that nothing is sent later unnoticed. Safe between threads, one publish at a time; not
    across a fork (PB-028).
    """

    capabilities = PublisherCapabilities(scheme="kafka", positions=True, headers=True)

    def __init__(self, url: KafkaUrl, *, deadline: float, client: Client | None = None) -> None:
        self._url = url
        self._deadline = deadline
        self._lock = threading.Lock()
        self._pid = os.getpid()
        self._client = client or Client(url)
        self._topics = Topics(self._client)
        self._headers_of = _headers(url.cloudevents)
        self._pipeline = Pipeline(self._client, self._topics)
        self._sending = 0.8 * deadline  # seconds; the rest is for finding out what silence means
        self._closed = False
        self._look_first = False  # the last publish, or the time since, had trouble: ask the cluster before sending

    @classmethod
    def from_url(cls, url: str, *, deadline: float, config: Mapping[str, Any] | None = None) -> KafkaPublisher:
        """``kafka://host:port,host:port?option=value``; see :func:`.url.parse_kafka_url`. ``config`` are further
        settings of librdkafka, among them functions: ``{"oauth_cb": …}``."""
        parts = parse_kafka_url(url, deadline=deadline, config=config or {})
        gapless(
            parts, parts.batch_size
        )  # InvalidUrlError (PB-002) for what would break the order: now, not at the first event
        return cls(parts, deadline=deadline)

    def open(self) -> None:
        """Connect, or raise InvalidUrlError (PB-002), BrokerUnavailableError (PB-005) or AccessDeniedError (PB-008)."""
        with self._lock:
            self._check_process()
            self._closed = False
            self._client.connect(min(5.0, self._deadline / 2))
            self._client.producer("gapless")  # it takes half a second to get its id: no event is to wait for that
            self._topics.notice = Watch(self._client.new_admin).notice

    def identity(self) -> BrokerIdentity:
        """See ports.IdentifiablePublisher."""
        addresses = tuple(self._url.settings["bootstrap.servers"].lower().split(","))
        return BrokerIdentity("kafka", addresses, cluster_id=self._client.cluster_id)

    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        """By a producer that leaves no gaps; see :mod:`.epochs`. An ordering key is a topic and key."""
        wait = self.begin(messages, unordered)
        while (outcomes := wait(self._deadline)) is None:
            pass
        return outcomes

    def begin(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> InFlightBatch:
        """See ports.PipelinedPublisher, and :mod:`.pipeline` for what it takes to be handed over at once."""
        if not messages:
            return lambda seconds: []
        with self._lock:
            self._check_process()
            until = time.monotonic() + self._sending
            batch = KafkaBatch(messages, unordered, until=until, headers_of=self._headers_of)
            if not self._pipeline:
                self._prepare(batch)
            self._pipeline.add(batch)
        return partial(self._wait, batch)

    def _wait(self, batch: KafkaBatch, seconds: float) -> list[Outcome] | None:
        with self._lock:
            self._check_process()
            if not batch.ended and self._pipeline.first is batch and self._pipeline.only_waits(seconds):
                return None
            while not batch.ended:
                self._end_first()
            return batch.results()

    def _end_first(self) -> None:
        """Of the batches under way: do all that is needed, until its deadline, and give it its outcomes."""
        batch = self._pipeline.first
        try:
            if not batch.is_confirmed:
                self._finish(batch)
            exceptions = [*batch.refusals, *(batch.outcomes[index] for index in batch.failures)]
            self._look_first = any(map(_is_outage, exceptions))
        finally:
            self._pipeline.end_first(self._sending)

    def replication(self) -> tuple[TopicReplication, ...]:
        """Replicas, ``min.insync.replicas`` and who is in sync now, of every topic that was published to.

        Asks the cluster, beside what is being published. Raises BrokerUnavailableError (PB-005).
        """
        self._check_process()
        return observe(self._client, self._topics.names(), seconds=self._deadline)

    def close(self) -> None:
        """Leave. What was begun and is awaited by nobody, or by another thread, is not sent any more: Unknown."""
        if os.getpid() == self._pid:  # a forked child has not the client's threads to end
            self._closed = True
            self._client.close()

    def _check_process(self) -> None:
        if os.getpid() != self._pid:
            raise UsedAfterForkError("This Kafka publisher was made in another process (before a fork).")

    def _refuse_in_advance(self, batch: KafkaBatch, timeout: float) -> None:
        """A missing topic would otherwise show only by its time-out, and so would a cluster that is away."""
        if self._look_first:
            self._topics.forget_all()
        answers: dict[str, Outcome] = {}
        for name in self._topics.unknown(batch.destinations):
            answer = self._answer_in_advance(name, timeout)
            if answer is not None:
                answers[name] = answer
            if isinstance(answer, Unavailable):
                timeout = min(timeout, 0.1)  # the first topic has waited for the brokers long enough
        if answers:
            batch.refuse(answers)

    def _answer_in_advance(self, name: str, timeout: float) -> Outcome | None:
        if not name:
            return Rejected("the topic's name is empty", permanent=True)
        try:
            state = self._look_up_twice(name, timeout)
        except KafkaException as error:
            return Unavailable(f"Kafka at {self._url.redacted} does not answer: {self._client.reason(error)}")
        if state.refused is not None:
            return state.refused
        return (
            Unavailable(state.trouble, broker_reachable=True)
            if self._look_first and state.stuck and state.trouble
            else None
        )

    def _look_up_twice(self, name: str, timeout: float) -> TopicState:
        """A question on a connection that was cut meanwhile fails at once; the next one goes over another."""
        until = time.monotonic() + timeout
        try:
            return self._topics.look_up(name, timeout)
        except KafkaException:
            if until - time.monotonic() < timeout / 2:
                raise
            return self._topics.look_up(name, until - time.monotonic())

    def _finish(self, batch: KafkaBatch) -> None:
        ending: Ending = "sound"
        if batch.producer is not None:
            ending = await_reports(batch.producer, self._pipeline.handed_over(), self._hopeless)
            if ending != "sound":
                self._pipeline.end_epoch()
        elif not (batch.prepared or self._closed):
            self._prepare(batch)
        if self._closed:
            return
        epochs = Epochs(self._client, self._topics, batch, self._hopeless)
        if ending != "given up":
            epochs.run()
        self._judge(batch, until=batch.until + 0.15 * self._deadline)
        epochs.finish()

    def _prepare(self, batch: KafkaBatch) -> None:
        batch.prepared = True
        self._client.renew()
        self._look_first = self._client.had_trouble() or self._look_first
        self._refuse_in_advance(batch, timeout=min(3.0, self._deadline / 4))

    def _hopeless(self, batch: KafkaBatch, silent: bool, seconds: float) -> bool:
        """Does the cluster itself say that waiting is senseless? ``silent``: no report has come for long."""
        names = batch.open_topics()
        try:
            batch.states = {name: self._topics.look_up(name, seconds / max(1, len(names))) for name in names}
        except KafkaException as error:
            batch.states = dict.fromkeys(names, self._no_answer(error))
            # One frozen broker may have been asked, while the others work; but not when all are down, nor for long.
            return silent or self._client.all_down
        return all(state.refused is not None or state.stuck for state in batch.states.values())

    def _judge(self, batch: KafkaBatch, *, until: float) -> None:
        for index, failure in batch.failures.items():
            name = batch.messages[index].destination
            if failure.code in MISSING:
                self._topics.forget(name)
            if not needs_metadata(failure.code):
                batch.outcomes[index] = outcome_of(failure.code, failure.text)
                continue
            if name not in batch.states:
                batch.states[name] = self._state(name, until - time.monotonic())
            state = batch.states[name]
            # A topic that does not exist (any more) has not got the message, whatever became of the request.
            batch.outcomes[index] = state.refused or self._open_question(failure, state)

    def _open_question(self, failure: Failure, state: TopicState) -> Outcome:
        if failure.is_of_broken_client:
            return Unavailable(f"the producer had broken: {self._client.broke or failure.text}")
        trouble, answered = state.trouble, state.answered
        if trouble is None and self._client.was_slowed(self._deadline):
            trouble = "a quota of the cluster holds this client up"
        outcome = outcome_of(failure.code, failure.text, trouble=trouble, broker_reachable=answered)
        if isinstance(outcome, Unknown) and self._client.broke:
            return outcome._replace(reason=f"{outcome.reason}: {self._client.broke}")
        return outcome

    def _state(self, name: str, seconds: float) -> TopicState:
        if seconds < 0.1:
            return TopicState(None, "no time was left to ask the cluster", True, answered=False)
        try:
            return self._topics.look_up(name, min(2.0, seconds))
        except KafkaException as error:
            return self._no_answer(error)

    def _no_answer(self, error: KafkaException) -> TopicState:
        return TopicState(None, f"the cluster does not answer: {self._client.reason(error)}", True, answered=False)


def _headers(source: str | None) -> HeadersOf:
    return to_headers if source is None else lambda message: to_binary(to_headers(message), source)


def _is_outage(outcome: Outcome | None) -> bool:
    return isinstance(outcome, Unavailable) or (isinstance(outcome, Unknown) and not outcome.destination_healthy)
