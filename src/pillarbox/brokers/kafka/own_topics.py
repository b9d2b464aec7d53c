"""A consumer's own topics: dead letters and retries.

Created where missing, written with every replica's acknowledgement, and retries that are done with are deleted.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from typing import Final

from confluent_kafka import KafkaError, KafkaException, Message, TopicPartition
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

from pillarbox.brokers.kafka.client import Client
from pillarbox.brokers.kafka.offsets import Place
from pillarbox.brokers.kafka.records import Headers
from pillarbox.brokers.kafka.url import KafkaUrl
from pillarbox.errors import AccessDeniedError, BrokerUnavailableError, InvalidConsumerError
from pillarbox.logs import get_logger

_log = get_logger("pillarbox.brokers.kafka")

MAX_TOPIC_NAME: Final = 249

_SETTINGS: Final = {
    "cleanup.policy": "delete",
    # A dead letter waits for a person and a retry for its consumer, however long that takes. What is done with of the
    # retries is deleted by the consumer (see RetryPurge).
    "retention.ms": "-1",
    # The copy is larger than the original by its reason; a source's limit would refuse what just fitted there.
    "max.message.bytes": "104857600",
}
_BROKERS_DEFAULT: Final = -1
_BY_KEY: Final = -1
_ONE_BROKER: Final = 2.0
PURGE_EVERY_SECONDS: Final = 60.0
_PAUSE: Final = 0.05
"""Seconds: for an answer of one broker, and before it is asked again."""
_REFUSED: Final = frozenset({KafkaError.TOPIC_AUTHORIZATION_FAILED, KafkaError.CLUSTER_AUTHORIZATION_FAILED})


class OwnTopics:
    """Writes copies one at a time. ``deadline`` (seconds) bounds each."""

    def __init__(self, url: KafkaUrl, client: Client, *, deadline: float) -> None:
        self._url = url
        self._client = client
        self._deadline = deadline

    def create(self, missing: Sequence[str]) -> None:
        """Create these topics, one partition each, replicated as the cluster does by default; existing ones stay."""
        for name in missing:
            if len(name) > MAX_TOPIC_NAME:
                raise InvalidConsumerError(
                    f"The topic's name {name!r} is longer than {MAX_TOPIC_NAME} characters.",
                    fix="Shorten the consumer's name.",
                )
        topics = [NewTopic(name, 1, _BROKERS_DEFAULT, config=_SETTINGS) for name in missing]
        if not topics:
            return
        made = self._client.admin().create_topics(topics, operation_timeout=self._deadline)
        for name, future in made.items():
            try:
                future.result(self._deadline + 5)
            except KafkaException as error:
                self._judge(name, error.args[0])
            except TimeoutError as error:
                raise BrokerUnavailableError(f"The topic {name!r} was not created in time.") from error

    def create_if_deleted(self, name: str) -> None:
        """Deleting a topic is how people empty it. What is to go there would wait for ever, and its key with it."""
        with suppress(KafkaException):  # no broker answers: that is the reason, then
            if name not in self._client.admin().list_topics(timeout=_ONE_BROKER).topics:
                _log.warning("the topic %r was deleted, it is made again", name)
                self.create([name])

    def put(self, name: str, key: bytes | None, body: bytes | None, headers: Headers, partition: int = _BY_KEY) -> None:
        """Return when all replicas in sync have it; raises BrokerUnavailableError when that is not certain in time."""
        producer = self._client.producer("alone")
        reports: list[KafkaError | None] = []

        def report(error: KafkaError | None, _message: Message) -> None:
            reports.append(error)

        try:
            producer.produce(name, body, key, partition, headers=headers, on_delivery=report)
            until = time.monotonic() + self._deadline
            while not reports and time.monotonic() < until:
                producer.poll(0.1)
        except (KafkaException, BufferError) as error:
            raise BrokerUnavailableError(f"The topic {name!r} did not take it: {error}.") from error
        if not reports:
            producer.purge()  # it must not arrive later, unnoticed and out of turn
            self._client.discard("alone")
            raise BrokerUnavailableError(f"The topic {name!r} did not confirm within {self._deadline:g} s.")
        if reports[0] is not None:
            raise BrokerUnavailableError(f"The topic {name!r} did not take it: {reports[0].str()}.")

    def wait_until_known(self, names: set[str]) -> None:
        """Until every broker that answers knows the topics, at most the deadline.

        A group whose leader asks one that does not know a topic yet gives the topic to nobody, and the client has no
        reason to ask again.
        """
        until = time.monotonic() + self._deadline
        try:
            brokers = self._client.admin().list_topics(timeout=self._deadline).brokers.values()
            for broker in brokers:
                alone = AdminClient(
                    {**self._url.config, "bootstrap.servers": f"{broker.host}:{broker.port}"}, logger=_log
                )
                while not self._knows(alone, names) and time.monotonic() < until:
                    time.sleep(_PAUSE)
        except KafkaException as error:
            _log.warning("it is not certain that all brokers know the new topics: %s", error.args[0].str())

    def _knows(self, admin: AdminClient, names: set[str]) -> bool:
        topics = admin.list_topics(timeout=_ONE_BROKER).topics
        return all(name in topics and topics[name].partitions for name in names)

    def _judge(self, name: str, error: KafkaError) -> None:
        if error.code() == KafkaError.TOPIC_ALREADY_EXISTS:
            return
        if error.code() in _REFUSED:
            raise AccessDeniedError(
                f"The topic {name!r} may not be created: {error.str()}.",
                fix="Create it yourself, or allow the consumer's user to.",
            )
        raise BrokerUnavailableError(f"The topic {name!r} cannot be created: {error.str()}.")


class RetryPurge:
    """Deletes from the retry topics what is done with: they keep everything else for ever.

    Asks the cluster now and then, and does not wait. A cluster that refuses is asked no more.
    """

    def __init__(self, admin: Callable[[], AdminClient], monotonic: Callable[[], float]) -> None:
        self._admin = admin
        self._monotonic = monotonic
        self._up_to: dict[Place, int] = {}
        self._next = 0.0
        self._refused = False

    def note(self, offsets: Mapping[Place, int]) -> None:
        """The group has committed these offsets of retry topics."""
        if not self._refused:
            self._up_to |= offsets

    def run(self) -> None:
        """Delete what is below the noted offsets, if it is time."""
        if not self._up_to or self._monotonic() < self._next:
            return
        self._next = self._monotonic() + PURGE_EVERY_SECONDS
        below = [TopicPartition(topic, number, offset) for (topic, number), offset in self._up_to.items()]
        self._up_to = {}
        for future in self._admin().delete_records(below, request_timeout=10).values():
            future.add_done_callback(self._answered)

    def _answered(self, future: Future[object]) -> None:
        error = future.exception()
        if isinstance(error, KafkaException) and not self._refused:
            self._refused = True
            _log.warning("what is done with stays in the retry topics: %s", error.args[0].str())
