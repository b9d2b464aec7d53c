"""Sending a batch without a gap in any key: epochs of a gapless producer, each ended by its first failure.

With one request in flight and no gaps, nothing of a partition is accepted behind a message that is not there, once the
broker knows the producer (:mod:`.priming`). A message that is refused ends the producer, and with it much that had no
fault of its own: that is sent by the next one, within the same call, except what stands behind the refused message in
its ordering key.
"""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from math import isqrt
from typing import Final

from pillarbox.brokers.kafka.batch import KafkaBatch
from pillarbox.brokers.kafka.client import Client
from pillarbox.brokers.kafka.sending import Hopeless, await_reports, hand_over, send_alone
from pillarbox.brokers.kafka.topics import Topics
from pillarbox.brokers.kafka.verdicts import MISSING, OF_ITS_BATCH, PURGED_IN_FLIGHT, SPOILED, TOO_LARGE, outcome_of
from pillarbox.brokers.ordering import OUT_OF_TIME, BlockedKeys, OrderingKey
from pillarbox.brokers.publishing import Confirmed, Rejected, Unavailable

_FEW: Final = 64
"""Messages that are cheap enough to be sent one by one."""

_ENOUGH: Final = 2
"""Invalid messages of a topic that takes none: the others are not tried one after the other."""


class Epochs:
    """Sends the messages of ``batch`` that have no outcome yet, as far as their keys allow.

    What failed before is sent again, except behind what earlier batches left unconfirmed.

    The broker refuses a record batch as a whole, so a refusal names its culprit only where that was alone. A message
    larger than the topic takes is larger than a record batch, so it is alone; for topics that take less, record batches
    are made smaller until it is. A record that the broker finds invalid may be any of thousands: those are sent again
    by themselves, in ever smaller record batches.
    """

    def __init__(self, client: Client, topics: Topics, batch: KafkaBatch, hopeless: Hopeless) -> None:
        self._client = client
        self._topics = topics
        self._batch = batch
        self._hopeless = hopeless
        self._blocked = BlockedKeys(batch.blocked)
        self._largest = max(len(message.payload) for message in batch.messages)
        self._too_large: dict[str, int] = {}  # by topic, the smallest payload that was refused for its size
        # Failed, though another message was to blame; or in an epoch with other batches, from which nothing is learned.
        self._again: set[int] = set()
        self._doubted: set[int] = set()  # the record batch that was refused last: one of these is to blame
        self._invalid: Counter[str] = Counter()  # refused for what they are, each alone, by topic
        self._taking: set[str] = set()  # topics that find some messages invalid, and others not
        self._refusing: dict[str, Rejected] = {}  # what is to be said of all messages for a topic
        self._answered = False
        for index in list(batch.failures):
            self._try_again(index)

    def run(self) -> None:
        """Send, until all have their report, the time is over or the broker is in trouble."""
        while time.monotonic() < self._batch.until:
            bulk, suspects = self._split(self._open())
            if bulk:
                self._send(bulk)
            elif suspects:
                self._send_alone(suspects)
            else:
                return
            if not self._learn(alone=not bulk):
                return

    def finish(self) -> None:
        """Give the messages that were not sent their outcome."""
        batch, blocked = self._batch, BlockedKeys(self._batch.blocked)
        if None not in batch.outcomes:
            return
        answers = self._answered or any(isinstance(outcome, (Confirmed, Rejected)) for outcome in batch.outcomes)
        late = OUT_OF_TIME if answers else Unavailable("not sent within the deadline")
        for index, message in enumerate(batch.messages):
            key, outcome = batch.ordering_key(index), batch.outcomes[index]
            if outcome is None:
                outcome = batch.outcomes[index] = blocked.get(key) or late
            if not isinstance(outcome, Confirmed):
                blocked.block(key, message)

    # Sending ------------------------------------------------------------------------------------------------------

    def _open(self) -> list[int]:
        """The messages that have no outcome, and no failure of their own."""
        failures, found = self._batch.failures, self._batch.unanswered()
        return [index for index in found if index not in failures or index in self._again] if failures else found

    def _split(self, todo: Sequence[int]) -> tuple[Sequence[int], Sequence[int]]:
        """What can go pipelined, and what has to go alone once all before it of its key is there."""
        batch, most, unprimed = (
            self._batch,
            self._client.queue_bytes // 2,
            self._topics.unprimed(self._batch.destinations),
        )
        if not (unprimed or self._blocked or self._too_large or self._doubted) and self._largest < most:
            return todo, ()
        bulk: list[int] = []
        suspects: list[int] = []
        cut: set[OrderingKey] = set()
        flowing: set[OrderingKey] = set()  # nothing but their own size can stop these
        for index in todo:
            key = batch.ordering_key(index)
            if key in cut or key in self._blocked:
                continue
            if self._doubted and index not in self._doubted:
                cut |= {key} if key is not None else set()
                continue
            message = batch.messages[index]
            small = len(message.payload) < self._too_large.get(message.destination, most)
            (bulk if small else suspects).append(index)
            if key is None or (small and key in flowing):
                continue
            # The next one may be handed over before this one is confirmed where the broker would refuse a gap.
            primed = key[0] not in unprimed or self._topics.partition(*key) in unprimed[key[0]]
            (flowing if small and primed else cut).add(key)
        return bulk, suspects

    def _send(self, indexes: Sequence[int]) -> None:
        batch, producer = self._batch, self._client.producer("gapless")
        unprimed = self._topics.unprimed(batch.destinations)
        self._start(indexes)
        hand_over(producer, batch, indexes, self._blocked)
        if await_reports(producer, [batch], self._hopeless) != "sound":
            self._client.discard("gapless")
            return
        for index in indexes if unprimed else ():
            outcome = batch.outcomes[index]
            if isinstance(outcome, Confirmed) and outcome.partition is not None:
                self._client.primed.note(batch.messages[index].destination, outcome.partition)

    def _send_alone(self, indexes: Sequence[int]) -> None:
        """One message of each key: whatever becomes of it, nothing behind it is under way."""
        self._start(indexes)
        if not send_alone(self._client.producer("alone"), self._batch, indexes, self._hopeless):
            self._client.discard("alone")

    def _start(self, indexes: Sequence[int]) -> None:
        self._batch.start(indexes)
        if self._again:
            self._again.difference_update(indexes)

    # Learning from failures ---------------------------------------------------------------------------------------

    def _learn(self, *, alone: bool) -> bool:
        """Settle the failures that name their culprit, and say which others may be sent again. False: give up."""
        batch = self._batch
        fresh = [index for index in batch.failures if index not in self._again]
        self._doubted.clear()
        culprits, crowded = self._culprits(fresh, alone=alone)
        # Where the time ends before the culprit is found, the next call goes on with small batches.
        doubted = len(self._doubted)
        if doubted or culprits or not fresh:
            self._client.limit_batches(None if not doubted else 1 if doubted <= _FEW else isqrt(doubted))
        if not fresh:
            return True
        if not (culprits or self._doubted) and not (crowded and self._client.make_batches_smaller()):
            return False
        for index in culprits:
            self._refuse(index)
        for index, failure in list(batch.failures.items()):
            if failure.code == PURGED_IN_FLIGHT:  # it may be there, and nobody waits for the answer any more
                self._blocked.block(batch.ordering_key(index), batch.messages[index])
            else:
                self._try_again(index)
        if self._refusing:
            batch.refuse(self._refusing)
        return True

    def _try_again(self, index: int) -> None:
        failures = self._batch.failures
        if failures[index].code in OF_ITS_BATCH:  # it is not there, and nothing is known against it
            self._answered = True
            del failures[index]
        elif self._batch.ordering_key(index) in self._blocked:  # behind the culprit, so it was never sent
            del failures[index]
        else:
            self._again.add(index)

    def _culprits(self, failed: Sequence[int], *, alone: bool) -> tuple[list[int], bool]:
        """The messages that were refused for what they are, and whether a refused record batch hides one too large.

        Notes what is in doubt for another reason.
        """
        failures, messages = self._batch.failures, self._batch.messages
        together: dict[tuple[str, int], list[int]] = defaultdict(list)
        culprits = []
        for index in failed:
            failure = failures[index]
            if failure.code in OF_ITS_BATCH and failure.partition >= 0 and not alone:
                together[messages[index].destination, failure.partition].append(index)
            elif isinstance(outcome_of(failure.code, failure.text), Rejected):
                culprits.append(index)
        crowded = False
        for some in together.values():
            # Where several are to blame, brokers and clients of today say which (KIP-467): the others are SPOILED.
            blamed = [index for index in some if failures[index].code != SPOILED]
            topic = messages[some[0]].destination
            if len(blamed) < len(some):
                self._taking.add(topic)
            if len(some) == 1 or len(blamed) < len(some) or topic in self._refusing:
                culprits += blamed
            elif failures[some[0]].code in TOO_LARGE:
                crowded = True
            else:
                self._doubted.update(some)
        return culprits, crowded

    def _refuse(self, index: int) -> None:
        batch, message = self._batch, self._batch.messages[index]
        failure, topic = batch.failures.pop(index), message.destination
        outcome = batch.outcomes[index] = self._refusing.get(topic) or outcome_of(failure.code, failure.text)
        self._blocked.block(batch.ordering_key(index), message)
        if failure.code in MISSING:
            self._topics.forget(topic)
        if failure.code in TOO_LARGE:
            smallest = self._too_large.get(topic, len(message.payload))
            self._too_large[topic] = min(smallest, len(message.payload))
            return
        assert isinstance(outcome, Rejected)
        if outcome.destination_wide:
            self._refusing[topic] = outcome
            return
        self._invalid[topic] += 1
        if self._invalid[topic] >= _ENOUGH and not self._takes(topic):
            reason = f"all that were tried are refused: {outcome.reason}"
            self._refusing[topic] = Rejected(reason, permanent=False, destination_wide=True)

    def _takes(self, topic: str) -> bool:
        pairs = zip(self._batch.messages, self._batch.outcomes, strict=True)
        return topic in self._taking or any(
            message.destination == topic and isinstance(outcome, Confirmed) for message, outcome in pairs
        )
