"""Batches under way: the next one is handed over while the one before it waits for its reports.

They share one gapless producer, and a key its partition, so nothing of the later batch is accepted before what the
earlier one has of the same key. Only what cannot go wrong in advance goes ahead: known topics, primed partitions,
room in the client's queue, no sign of trouble. The first failure ends the epoch for all of them: the producer is
emptied and thrown away, and each batch in its turn sends the rest by itself, behind what was not confirmed before it.
"""

from __future__ import annotations

import time
from collections import deque
from typing import Final

from pillarbox.brokers.kafka.batch import KafkaBatch
from pillarbox.brokers.kafka.client import Client
from pillarbox.brokers.kafka.sending import hand_over, serve
from pillarbox.brokers.kafka.topics import Topics
from pillarbox.brokers.ordering import BlockedKeys

_SLICE: Final = 0.002
"""Seconds. A flush ends only when the batches behind are there, too, so the first one is looked at so often."""

_CALM: Final = 0.5
"""Seconds without any report after which the first batch is waited for with all patience, and nothing goes ahead."""

_MESSAGES: Final = 50_000
"""Under way at once, at most: half of what the client queues."""


class Pipeline:
    """First in, first out. For one thread at a time."""

    def __init__(self, client: Client, topics: Topics) -> None:
        self._client = client
        self._topics = topics
        self._batches: deque[KafkaBatch] = deque()
        self._left = 0  # messages in the producer when it was served last
        self._quiet_since = 0.0

    def __bool__(self) -> bool:
        return bool(self._batches)

    @property
    def first(self) -> KafkaBatch:
        """Whose turn it is."""
        return self._batches[0]

    def add(self, batch: KafkaBatch) -> None:
        """Hand it over if that is safe, and put it at the end."""
        if self._may_go(batch):
            batch.producer = self._client.producer("gapless")
            batch.whole = hand_over(batch.producer, batch, range(len(batch.messages)), BlockedKeys())
            self._quiet_since = time.monotonic()
        self._batches.append(batch)

    def only_waits(self, seconds: float) -> bool:
        """Serve reports for up to ``seconds``: True as long as nothing but more of them is needed for the first."""
        first, now = self.first, time.monotonic()
        if first.producer is None or self._has_failed():
            return False
        left = serve(first.producer, first, min(seconds, _SLICE) if len(self._batches) > 1 else seconds)
        if left != self._left:
            self._left, self._quiet_since = left, now
        waits = not (self._has_failed() or first.is_confirmed)
        return waits and now < first.until and now - self._quiet_since < _CALM

    def handed_over(self) -> list[KafkaBatch]:
        """The batches that the producer has."""
        return [batch for batch in self._batches if batch.producer is not None]

    def end_epoch(self) -> None:
        """The producer is of no more use."""
        self._client.discard("gapless")
        for batch in self._batches:
            batch.producer = None
            batch.broken = batch.reported = False

    def end_first(self, deadline: float) -> None:
        """It has its outcomes: those behind it get their time from now on, and wait for what it leaves unconfirmed."""
        ended = self._batches.popleft()
        ended.ended = True
        for batch in self._batches:
            batch.until = time.monotonic() + deadline
            ended.block_unconfirmed(batch.blocked)

    def _has_failed(self) -> bool:
        return any(batch.has_failed for batch in self._batches)

    def _may_go(self, batch: KafkaBatch) -> bool:
        batches = [*self._batches, batch]
        return (
            all(before.producer is not None and before.whole for before in self._batches)
            and not any(one.has_failed or one.refusals for one in batches)
            and not (self._batches and self._client.is_troubled)
            and not (self._client.looks_for_a_culprit or self._client.is_outdated)
            and sum(one.bytes for one in batches) < self._client.queue_bytes // 2
            and sum(len(one.messages) for one in batches) <= _MESSAGES
            and not self._topics.unknown(batch.destinations)
            and not self._topics.unprimed(batch.destinations)
        )
