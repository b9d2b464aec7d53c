"""Which partitions this member holds, how far each is finished, and telling the group so.

Offsets are committed by one request at a time, sent again until the group has them or the partition left. Nobody waits
for them, except when partitions are given away or the member leaves, and then not for long: an offset that is not
committed costs a redelivery, which the inbox recognises.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from confluent_kafka import KafkaError, KafkaException, TopicPartition
from confluent_kafka.cimpl import Consumer as Client

from pillarbox.logs import get_logger

_log = get_logger("pillarbox.brokers.kafka")

AGAIN_SECONDS: Final = 1.0
"""Between two attempts at offsets that the group refused, e.g. in the middle of a rebalance."""

_REBALANCING: Final = frozenset({KafkaError.REBALANCE_IN_PROGRESS, KafkaError.ILLEGAL_GENERATION})
_REBALANCE_POLL_SECONDS: Final = 0.1

Place = tuple[str, int]
"""A topic and a partition number."""


@dataclass(slots=True, eq=False)
class HeldPartition:
    """One partition from its assignment to its revocation. ``unfinished`` are the offsets handed out, in order.

    ``deleted``: its topic was, and made again. Nobody will get these messages once more, so they stay here.
    """

    place: Place
    unfinished: dict[int, None] = field(default_factory=dict)
    first_offset: int = -1
    next_offset: int = -1
    deleted: bool = False

    @property
    def position(self) -> int:
        """The offset to commit: everything below it is finished."""
        return next(iter(self.unfinished), self.next_offset)


class RecordPosition(NamedTuple):
    """Where a message stands, and in which partition of its partition it was handed out."""

    partition: HeldPartition
    offset: int


class Partitions:
    """The partitions of one group member. A partition that is revoked and assigned again is another one."""

    def __init__(self) -> None:
        self._held: dict[Place, HeldPartition] = {}

    def assigned(self, places: Iterable[Place]) -> None:
        """The group gave these to this member."""
        for place in places:
            self._held[place] = HeldPartition(place)

    def revoked(self, places: Iterable[Place]) -> int:
        """The group took these away; returns how many messages were handed out and not finished."""
        lost = [self._held.pop(place, None) for place in places]
        return sum(len(partition.unfinished) for partition in lost if partition is not None)

    def hand_out(self, place: Place, offset: int) -> RecordPosition | None:
        """Note that a message is on its way to the handlers; None when its partition is not held any more."""
        partition = self._held.get(place)
        if partition is None:
            return None
        if offset < partition.next_offset:  # it counts anew: the old offsets mean nothing to the new topic
            partition = self.begin_anew(place)
        if partition.first_offset < 0:
            partition.first_offset = offset
        partition.unfinished[offset] = None
        partition.next_offset = offset + 1
        return RecordPosition(partition, offset)

    def begin_anew(self, place: Place) -> HeldPartition:
        """The topic of this partition, which is held, was made again."""
        self._held[place].deleted = True
        self._held[place] = HeldPartition(place)
        return self._held[place]

    def owns(self, position: RecordPosition) -> bool:
        """True while the message's partition has not been revoked since it was handed out."""
        partition = position.partition
        still_ours = partition.deleted or self._held.get(partition.place) is partition
        return still_ours and position.offset in partition.unfinished

    def finish(self, positions: Iterable[RecordPosition]) -> dict[Place, int]:
        """These are done, in any order. Returns the offsets to commit for the partitions that are still held.

        Only what is finished without a gap counts: an unfinished message holds its partition's offset back.
        """
        touched: dict[Place, HeldPartition] = {}
        for position in positions:
            position.partition.unfinished.pop(position.offset, None)
            if self._held.get(position.partition.place) is position.partition:
                touched[position.partition.place] = position.partition
        return {place: partition.position for place, partition in touched.items()}

    @property
    def held(self) -> list[Place]:
        """The partitions held now."""
        return list(self._held)


class OffsetCommits:
    """Used by one thread; ``confirmed`` is told what the group has."""

    def __init__(
        self, consumer: str, confirmed: Callable[[Mapping[Place, int]], None], monotonic: Callable[[], float]
    ) -> None:
        self._consumer = consumer
        self._confirmed = confirmed
        self._monotonic = monotonic
        self._waiting: dict[Place, int] = {}
        self._sent: dict[Place, int] = {}
        self._not_before = 0.0

    def note(self, offsets: Mapping[Place, int]) -> None:
        """Everything below these offsets is finished; send says it to the group."""
        self._waiting |= offsets

    def send(self, client: Client) -> None:
        """Send what waits, unless a request is under way."""
        if not self._waiting or self._sent or self._monotonic() < self._not_before:
            return
        self._sent, self._waiting = self._waiting, {}
        try:
            client.commit(offsets=_topic_partitions(self._sent), asynchronous=True)
        except KafkaException as error:
            self._failed(list(self._sent), error.args[0])

    def answered(self, error: KafkaError | None, partitions: Iterable[TopicPartition]) -> None:
        """The group's answer, as the client's callback brings it."""
        had: dict[Place, int] = {}
        for partition in partitions:
            place, refused = (partition.topic, partition.partition), partition.error or error
            if self._sent.get(place) != partition.offset:
                continue  # revoked meanwhile, or the answer to a farewell
            if refused is None:
                had[place] = self._sent.pop(place)
            else:
                self._failed([place], refused)
        if had:
            self._confirmed(had)

    def revoked(self, client: Client, places: Iterable[Place], seconds: float) -> None:
        """Commit what these partitions have, wait at most ``seconds``, and forget them: they are another's."""
        left: dict[Place, int] = {}
        for place in places:
            # What is noted last is the furthest; a request under way may be lost with the generation.
            for known in (self._sent, self._waiting):
                if place in known:
                    left[place] = known.pop(place)
        if left:
            started = time.monotonic()
            thread = threading.Thread(target=self._finally, args=(client, left), daemon=True)
            thread.start()
            thread.join(seconds)
            if thread.is_alive():
                spent = time.monotonic() - started
                _log.warning("consumer %s: no answer to the last offsets in %.1f s", self._consumer, spent)

    def lost(self, places: Iterable[Place]) -> None:
        """Forget these partitions: another member has them already."""
        for place in places:
            self._waiting.pop(place, None)
            self._sent.pop(place, None)

    def farewell(self, client: Client, seconds: float) -> None:
        """Commit the remaining offsets. If a rebalance prevents that, keep trying for up to ``seconds``."""
        deadline = self._monotonic() + seconds
        while offsets := self._sent | self._waiting:
            self._sent, self._waiting = {}, {}
            errors = self._commit(client, offsets)
            if self._monotonic() >= deadline or not any(error.code() in _REBALANCING for error in errors.values()):
                self._log_errors(errors)
                return
            # A rebalance only finishes if the client polls. Its callbacks remove the partitions that move to another
            # member, whose offsets we must not overwrite. A message fetched here is not committed, so it is not lost.
            self._waiting = {place: offsets[place] for place in errors}
            client.poll(_REBALANCE_POLL_SECONDS)

    def _finally(self, client: Client, offsets: Mapping[Place, int]) -> None:
        self._log_errors(self._commit(client, offsets))

    def _commit(self, client: Client, offsets: Mapping[Place, int]) -> dict[Place, KafkaError]:
        """Commit synchronously, and return the errors by partition."""
        try:
            answers = client.commit(offsets=_topic_partitions(offsets), asynchronous=False)
        except KafkaException as error:
            return dict.fromkeys(offsets, error.args[0])
        except RuntimeError as error:  # the client was closed meanwhile
            return dict.fromkeys(offsets, KafkaError(KafkaError._DESTROY, str(error)))
        return {(answer.topic, answer.partition): answer.error for answer in answers or () if answer.error is not None}

    def _log_errors(self, errors: Mapping[Place, KafkaError]) -> None:
        for (topic, partition), error in errors.items():
            text = "consumer %s: the last offset of %s/%d was not committed: %s"
            _log.warning(text, self._consumer, topic, partition, error.str())

    def _failed(self, places: Iterable[Place], error: KafkaError) -> None:
        for place in places:
            offset = self._sent.pop(place)
            if error.code() != KafkaError.UNKNOWN_TOPIC_OR_PART:  # another topic of that name would get this offset
                self._waiting.setdefault(place, offset)
        if self._monotonic() >= self._not_before:
            _log.warning("consumer %s: offsets were not committed, again soon: %s", self._consumer, error.str())
        self._not_before = self._monotonic() + AGAIN_SECONDS


def _topic_partitions(offsets: Mapping[Place, int]) -> list[TopicPartition]:
    return [TopicPartition(topic, number, offset) for (topic, number), offset in offsets.items()]
