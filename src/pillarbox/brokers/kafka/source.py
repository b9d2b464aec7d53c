"""Reading Kafka topics as a member of a group. One thread uses it; librdkafka sends the heartbeats from its own."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, cast

from confluent_kafka import OFFSET_BEGINNING, KafkaError, KafkaException, Message, TopicPartition
from confluent_kafka.cimpl import Consumer as Client

from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.brokers.dead_letters import dead_letter_headers, dead_letter_name
from pillarbox.brokers.kafka.client import Client as ProducerClient
from pillarbox.brokers.kafka.consumer_client import MISSING, Fetching, Setting, make_client, read_url, topics_there
from pillarbox.brokers.kafka.offsets import OffsetCommits, Partitions, Place
from pillarbox.brokers.kafka.own_topics import OwnTopics, RetryPurge
from pillarbox.brokers.kafka.records import Headers, KafkaRecord, readable_headers, text_headers, text_key
from pillarbox.brokers.kafka.topic_ids import TopicIds
from pillarbox.brokers.retries import (
    HEADERS,
    DelayedMessages,
    read_retry_headers,
    retry_headers,
    retry_name,
    without_retry_headers,
)
from pillarbox.errors import BrokerUnavailableError, InvalidConsumerError, InvalidUrlError
from pillarbox.logs import get_logger

_log = get_logger("pillarbox.brokers.kafka")

CLOSE_SECONDS: Final = 5.0
REVOKE_SECONDS: Final = 3.0
"""How long a rebalance may be held up by the last offsets."""
_FATAL: Final = frozenset({KafkaError._FATAL, KafkaError.FENCED_INSTANCE_ID})
RENEW_SECONDS: Final = 5.0
"""Between two looks whether somebody has renewed certificates or the password."""
LOOKS: Final = 2
LOOK_AGAIN_SECONDS: Final = 1.0


class KafkaSource:
    """Topics at ``kafka://host:port,host:port?option=value``. They must exist; the consumer's own topics for dead
    letters and retries are created.

    ``prefetch`` messages and ``prefetch_bytes`` wait in the client. ``instance_id``, different in each process, makes
    static members: a restart within 45 s (``session.timeout.ms``) moves no partition, but one that stays away holds its
    partitions up for so long. ``config`` are further librdkafka settings, e.g. ``{"session.timeout.ms": 30000}``. A
    member that does not poll for ``max.poll.interval.ms`` (5 minutes) loses its partitions, and the events come again.
    ``deadline`` (seconds) bounds each wait for the cluster.
    """

    def __init__(
        self,
        url: str,
        consumer: str,
        sources: Sequence[str],
        *,
        deadline: float = 10.0,
        config: Mapping[str, Setting] | None = None,
        **fetching: Any,
    ) -> None:
        self._url = read_url(url, config or {}, deadline=deadline)
        self._fetching = Fetching(**fetching)
        if self._fetching.prefetch < 1 or self._fetching.prefetch_bytes < 1:
            raise InvalidConsumerError(
                "prefetch and prefetch_bytes are at least 1.", fix="Correct the consumer's options."
            )
        self._consumer = consumer
        self._sources = tuple(sources)
        self._retries = {retry_name(source, consumer): source for source in sources}
        self._deadline = deadline
        self._producers = ProducerClient(self._url)
        self._own_topics = OwnTopics(self._url, self._producers, deadline=deadline)
        self._partitions = Partitions()
        self._commits = OffsetCommits(consumer, self._confirmed, time.monotonic)
        self._purge = RetryPurge(self._producers.admin, time.monotonic)
        self._ids = TopicIds(self._producers.admin, {*self._sources, *self._retries}, time.monotonic)
        self._unasked = DelayedMessages()  # what the client delivered while nobody asked for messages
        self._delayed = DelayedMessages()  # what came by a retry topic and is not due yet
        self._paused: set[Place] = set()
        self._left_paused: set[Place] = set()  # the client keeps a pause beyond the assignment
        self._unsure: set[Place] = set()  # came back so
        self._client: Client | None = None
        self._told: set[int] = set()
        self._looks = LOOKS
        self._looked_at = 0.0
        self._broken: str | None = None
        self._clients = 0
        self._stamp = self._url.stamp
        self._stamp_seen = time.monotonic()

    def open(self) -> None:
        """Check the topics and subscribe. Raises SourceMissingError (PB-042), BrokerUnavailableError (PB-005), AccessDeniedError
        (PB-008) or InvalidUrlError (PB-002)."""
        client = self._client = self._new_client()
        self._producers.connect(self._deadline)
        there = topics_there(self._producers, self._url, self._sources, self._deadline)
        own = [*map(self._dead_name, self._sources), *self._retries]
        missing = [name for name in own if name not in there]
        self._own_topics.create(missing)
        if missing:
            self._own_topics.wait_until_known({*self._sources, *own})
        self._subscribe(client)

    def _new_client(self) -> Client:
        number = self._clients + 1
        callbacks = {"error_cb": partial(self._on_error_of, number), "on_commit": self._commits.answered}
        client = make_client(self._url, self._consumer, self._fetching, callbacks)
        self._clients = number
        return client

    def _subscribe(self, client: Client) -> None:
        client.subscribe(
            [*self._sources, *self._retries],
            on_assign=self._on_assign,
            on_revoke=self._on_revoke,
            on_lost=self._on_lost,
        )

    def poll(self, timeout: float, limit: int) -> list[IncomingMessage]:
        """The next messages; also where the group's rebalances are taken part in."""
        if self._broken is not None:
            raise BrokerUnavailableError(
                f"Kafka's client broke for good: {self._broken}.", fix="Start the consumer again."
            )
        self._commits.send(self._open_client)
        self._purge.run()
        self._renew()
        self._look()
        self._begin_anew()
        if limit == 0:
            self._serve(timeout)
            return []
        now = time.time()
        found = self._delayed.take(now, limit)
        found += self._unasked.take(now, limit - len(found))
        self._adjust_pauses()
        if not found:
            message = self._open_client.poll(self._delayed.seconds_until_next(now, timeout))
            # Before the next call, which may take part in a rebalance.
            found = [] if message is None else self._incoming([message])
        if found and len(found) < limit:
            found += self._incoming(self._open_client.consume(limit - len(found), timeout=0))
        return found

    @property
    def outage_reason(self) -> str:
        """Why the last question about its topics failed; empty when it did not."""
        return self._ids.failure and f"Kafka at {self._url.redacted}: {self._ids.failure}"

    def owns(self, incoming: IncomingMessage) -> bool:
        """False once the partition was revoked: the message comes again at its new owner."""
        return self._partitions.owns(_record(incoming).position)

    def acknowledge(self, done: Sequence[IncomingMessage]) -> None:
        """Commit how far the partitions that are still held are finished; the group's answer comes with a later poll.

        What it refuses is sent again, and what is left when the source closes is waited for.
        """
        self._commits.note(self._partitions.finish(_record(incoming).position for incoming in done))
        self._commits.send(self._open_client)

    def dead_letter(self, incoming: IncomingMessage, reason: str, attempts: int) -> None:
        """Copy the record, byte for byte and with its headers, to the dead-letter topic and wait for the report."""
        added = dead_letter_headers(incoming, self._consumer, _record(incoming).original, reason, attempts)
        self._copy(self._dead_name(incoming.source), incoming, added)

    def retry_later(self, incoming: IncomingMessage, seconds: float, reason: str, attempts: int) -> None:
        """Copy the record to the consumer's retry topic, likewise."""
        added = retry_headers(_record(incoming).original, seconds, reason, attempts)
        self._copy(retry_name(incoming.source, self._consumer), incoming, added)

    def _copy(self, topic: str, incoming: IncomingMessage, added: list[tuple[str, str]]) -> None:
        record = _record(incoming)
        ours = {name for name, _ in added}
        if record.position.partition.place[0] in self._retries:
            ours |= HEADERS
        headers: Headers = [(name, value) for name, value in readable_headers(record.message) if name not in ours]
        try:
            self._own_topics.put(topic, record.message.key(), record.message.value(), [*headers, *added])
        except BrokerUnavailableError:
            self._own_topics.create_if_deleted(topic)  # for the next attempt
            raise

    def close(self) -> None:
        """Leave the group; unfinished messages come again elsewhere."""
        self._leave_group()
        self._producers.close()

    def _leave_group(self) -> None:
        client, self._client = self._client, None
        if client is not None:
            # On a thread of its own: with frozen brokers the client would wait for its farewell.
            leaving = threading.Thread(
                target=self._leave, args=(client,), name=f"pillarbox-kafka-leave-{self._consumer}", daemon=True
            )
            leaving.start()
            leaving.join(CLOSE_SECONDS)

    def _leave(self, client: Client) -> None:
        self._commits.farewell(client, CLOSE_SECONDS - 1.0)  # leaving the group needs some time, too
        client.close()

    def _renew(self) -> None:
        """The client reads certificates and password only once, and would be cut off at its next connection: when they
        were renewed, another one takes its place in the group."""
        now = time.monotonic()
        if now - self._stamp_seen < RENEW_SECONDS:
            return
        self._stamp_seen, stamp = now, self._url.stamp
        if stamp == self._stamp:
            return
        try:
            client = self._new_client()
        except InvalidUrlError as error:  # a certificate is there, and its key not yet
            _log.warning("consumer %s: the renewed files are not used yet: %s", self._consumer, error.message)
            return
        _log.info("consumer %s: certificates or password were renewed: it joins the group anew", self._consumer)
        self._leave_group()
        self._forget(_topic_partitions(self._partitions.held), "gets back")
        self._left_paused.clear()
        self._producers.renew()
        self._client, self._stamp, self._looks = client, stamp, LOOKS
        self._subscribe(client)

    def _look(self) -> None:
        """Until the client has seen all topics twice in a row: one that was made just now is not known to every broker
        yet, and the client by itself looks again much later."""
        now = time.monotonic()
        if self._looks and now - self._looked_at >= LOOK_AGAIN_SECONDS:
            self._looked_at = now
            with suppress(KafkaException):  # no broker answers; the client says so by itself
                seen = self._open_client.list_topics(timeout=LOOK_AGAIN_SECONDS).topics
                self._looks = self._looks - 1 if seen.keys() >= {*self._sources, *self._retries} else LOOKS

    def _begin_anew(self) -> None:
        """Read topics from their beginning that were deleted and made again; the inbox knows what comes twice."""
        topics = self._ids.made_again()
        if self._ids.missing:  # the client by itself would look for it much later
            self._looks = LOOKS
        for name in topics:
            _log.warning(
                "consumer %s: the topic %r was made again, it is read from its beginning", self._consumer, name
            )
        for place in [place for place in self._partitions.held if place[0] in topics]:
            self._partitions.begin_anew(place)
            self._commits.lost([place])
            with suppress(KafkaException):  # it is not fetched yet, and begins where the group says
                self._open_client.seek(TopicPartition(*place, OFFSET_BEGINNING))

    # Waiting --------------------------------------------------------------------------------------------------------

    def _serve(self, timeout: float) -> None:
        """Stay in the group without handing out messages; those that come are kept for later, up to a bound."""
        until = time.monotonic() + timeout
        while True:
            self._adjust_pauses()
            message = self._open_client.poll(max(0.0, until - time.monotonic()))
            for incoming in self._incoming([] if message is None else [message]):
                self._unasked.add(incoming)
            if time.monotonic() >= until:
                return

    def _adjust_pauses(self) -> None:
        """Fetch no more than there is room for."""
        held = self._partitions.held
        if self._unasked.full:
            wanted = set(held)
        elif self._delayed.full:
            wanted = {place for place in held if place[0] in self._retries}
        else:
            wanted = set()
        if wanted != self._paused or self._unsure:
            self._open_client.pause(_topic_partitions(wanted - self._paused))
            self._open_client.resume(_topic_partitions((self._paused | self._unsure) - wanted))
            self._left_paused -= self._unsure
            self._paused, self._unsure = wanted, set()

    # What comes -----------------------------------------------------------------------------------------------------

    def _incoming(self, messages: Iterable[Message]) -> list[IncomingMessage]:
        return [incoming for incoming in map(self._one, messages) if incoming is not None]

    def _one(self, message: Message) -> IncomingMessage | None:
        error = message.error()
        if error is not None:
            if error.code() in MISSING:
                self._looks = LOOKS
                if message.topic() in self._retries:
                    return None  # made just now, and not known to every broker yet
            self._on_error(error)
            return None
        topic, number = cast("str", message.topic()), cast("int", message.partition())
        offset = cast("int", message.offset())
        position = self._partitions.hand_out((topic, number), offset)
        if position is None:
            return None
        self._told.clear()
        headers, here = text_headers(message), f"{number}/{offset}"
        incoming = IncomingMessage(topic, headers, message.value() or b"", text_key(message), None, redelivered=False)
        if offset == position.partition.first_offset:
            incoming = incoming._replace(resumed=True)
        if topic not in self._retries:
            return incoming._replace(position=KafkaRecord(position, message, here))
        return self._again(incoming, KafkaRecord(position, message, here))

    def _again(self, incoming: IncomingMessage, record: KafkaRecord) -> IncomingMessage | None:
        """From the retry topic: as it was at first, now or when it is due."""
        waited = read_retry_headers(incoming.headers)
        original = incoming._replace(
            source=self._retries[incoming.source],
            headers=without_retry_headers(incoming.headers),
            position=record._replace(original=waited.position or record.original),
            attempts=waited.attempts,
            due=waited.due,
        )
        if waited.due <= time.time():
            return original
        self._delayed.add(original, waited.due)
        return None

    # What the group says --------------------------------------------------------------------------------------------

    def _on_assign(self, _client: Client, partitions: list[TopicPartition]) -> None:
        places = _places(partitions)
        self._partitions.assigned(places)
        self._unsure |= self._left_paused.intersection(places)
        if partitions:
            _log.info("consumer %s: the group gave it %s", self._consumer, _listed(partitions))

    def _on_revoke(self, client: Client, partitions: list[TopicPartition]) -> None:
        if self._client not in (client, None):
            return  # the one before, which was long in leaving
        self._commits.revoked(client, _places(partitions), REVOKE_SECONDS)
        self._forget(partitions, "took back")

    def _on_lost(self, client: Client, partitions: list[TopicPartition]) -> None:
        if self._client not in (client, None):
            return
        self._commits.lost(_places(partitions))
        self._forget(partitions, "has given away")

    def _forget(self, partitions: list[TopicPartition], what: str) -> None:
        gone = set(_places(partitions))
        lost = self._partitions.revoked(gone)
        self._left_paused |= self._paused & gone
        self._paused -= gone
        self._unsure -= gone
        self._unasked.drop_revoked(self.owns)
        self._delayed.drop_revoked(self.owns)
        if partitions:
            text = "consumer %s: the group %s %s; %d messages in hand come again there"
            _log.info(text, self._consumer, what, _listed(partitions), lost)

    def _confirmed(self, offsets: Mapping[Place, int]) -> None:
        self._purge.note({place: offset for place, offset in offsets.items() if place[0] in self._retries})

    def _on_error_of(self, number: int, error: KafkaError) -> None:
        if number == self._clients:
            self._on_error(error)

    def _on_error(self, error: KafkaError) -> None:
        if error.fatal() or error.code() in _FATAL:
            self._broken = error.str()  # raised by the next poll: this may be a callback
        if error.code() not in self._told:
            _log.warning("consumer %s: Kafka at %s: %s", self._consumer, self._url.redacted, error.str())
        self._told.add(error.code())

    # The clients ----------------------------------------------------------------------------------------------------

    @property
    def _open_client(self) -> Client:
        if self._client is None:
            raise BrokerUnavailableError("The source is closed.")
        return self._client

    def _dead_name(self, source: str) -> str:
        return dead_letter_name(source, self._consumer)


def _record(incoming: IncomingMessage) -> KafkaRecord:
    assert isinstance(incoming.position, KafkaRecord)
    return incoming.position


def _places(partitions: Iterable[TopicPartition]) -> list[Place]:
    return [(partition.topic, partition.partition) for partition in partitions]


def _listed(partitions: Iterable[TopicPartition]) -> str:
    return ", ".join(f"{partition.topic}/{partition.partition}" for partition in partitions)


def _topic_partitions(places: Iterable[Place]) -> list[TopicPartition]:
    return [TopicPartition(topic, number) for topic, number in places]
