"""Finds the messages that a stream deleted before a consumer acknowledged them.

The server moves a durable past deleted messages, so the durable's own position cannot show them. The stored position
(``brokers/gaps.py``) follows the durable only after a check has shown that no such message was deleted.

A sequence number does not tell which subject a deleted message had, so other subjects can look like a gap.
"""

from __future__ import annotations

from collections.abc import Collection
from hashlib import sha256
from typing import Final, NamedTuple

from nats.js.api import RetentionPolicy, StreamInfo

from pillarbox.brokers.gaps import GapLog
from pillarbox.brokers.nats.durables import Durable
from pillarbox.brokers.nats.jetstream import JetStreamApi
from pillarbox.errors import DatabaseError
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.brokers.nats")

_PREFIX: Final = "nats "
_MAX_REMEMBERED: Final = 100_000

_HASH_LENGTH: Final = 32  # The hash is part of a stored ID, so this must never change.


class Progress(NamedTuple):
    """The sequence numbers of a stream's oldest message, and of the first one that a durable may still need.

    ``log`` changes if the stream is created again. Older servers, such as 2.9, also change it when a stream is updated
    between two restarts. The stream then looks younger than its durable, and ``may_be_new`` is False.
    """

    log: str
    first_stored: int
    first_needed: int
    may_be_new: bool


async def read_progress(api: JetStreamApi, durable: Durable) -> Progress | None:
    """Fetch the positions of a durable and its stream.

    Return None if the stream or durable is missing, or if the stream deletes messages when they are acknowledged.
    """
    before = await api.stream_info(durable.stream)
    info = await api.consumer_info(durable.stream, durable.name)
    # This request comes last, so that it shows every deletion that has moved the durable.
    stream = await api.stream_info(durable.stream)
    if not (before and stream and info and info.ack_floor and info.delivered):
        return None
    if before.created != stream.created:
        return None
    if stream.config.retention != RetentionPolicy.LIMITS:
        return None

    if info.num_ack_pending:
        finished = info.ack_floor.stream_seq
    elif info.num_pending:
        finished = info.delivered.stream_seq
    else:
        finished = before.state.last_seq

    may_be_new = stream.created is None or stream.created <= info.created
    identity = sha256(f"{durable.stream} {stream.created}".encode()).hexdigest()[:_HASH_LENGTH]
    return Progress(
        log=_PREFIX + identity, first_stored=stream.state.first_seq, first_needed=finished + 1, may_be_new=may_be_new
    )


class GapDetector:
    """Reports the gaps of one source. It is used by the polling thread.

    Attributes:
        has_jumped: Whether a message has skipped a sequence number since the last check.
    """

    def __init__(self, gaps: GapLog, source: str) -> None:
        self.has_jumped = False
        self._gaps = gaps
        self._source = source
        self._log = ""
        self._position = 0
        self._stored_position = 0
        self._last_delivered = 0
        self._acknowledged = set[int]()  # by this process, after the position

    def record_delivery(self, sequence: int) -> None:
        if sequence > max(self._last_delivered + 1, self._position):
            self.has_jumped = True
        self._last_delivered = sequence

    def record_acknowledgment(self, sequence: int) -> None:
        if self._position <= sequence < self._position + _MAX_REMEMBERED:
            self._acknowledged.add(sequence)

    def is_unchecked(self, stream: StreamInfo) -> bool:
        """Return whether the stream has deleted messages that no check has covered."""
        return stream.config.retention == RetentionPolicy.LIMITS and stream.state.first_seq > self._position

    def check(self, progress: Progress, unacknowledged: Collection[int]) -> None:
        """Report a gap, and advance the position. ``unacknowledged`` are the messages that this process has."""
        if progress.log != self._log:
            self._start_log(progress)
        if self._find_first_unknown(unacknowledged) < progress.first_stored:  # Another process may have handled it.
            self._position = max(self._position, self._gaps.read_positions(self._source).get(self._log, 0))

        first = self._find_first_unknown(unacknowledged)
        if first < progress.first_stored:
            self._gaps.report(self._source, f"NATS has deleted the messages {first} to {progress.first_stored - 1}")
            self._position = progress.first_stored

        # If this process crashes, nobody else gets its deleted messages. The position must stay before them.
        first_needed = min([progress.first_needed, *unacknowledged])
        self._position = max(self._find_first_unknown(()), first_needed)
        self._acknowledged = {sequence for sequence in self._acknowledged if sequence >= self._position}
        self._store_position()

    def _store_position(self) -> None:
        """Store the position if it has advanced."""
        if self._position <= self._stored_position:
            return

        try:
            self._gaps.advance(self._source, {self._log: self._position})
            self._stored_position = self._position
        except DatabaseError as error:  # This can wait until the next check, because an old position hides no gap.
            _log.info("consumer %s could not store its position yet: %s", self._gaps.consumer, error.message)

    def _find_first_unknown(self, unacknowledged: Collection[int]) -> int:
        sequence = self._position
        while sequence in self._acknowledged or sequence in unacknowledged:
            sequence += 1
        return sequence

    def _start_log(self, progress: Progress) -> None:
        stored = self._gaps.read_positions(self._source)
        if progress.log not in stored:
            earlier = max((position for log, position in stored.items() if log.startswith(_PREFIX)), default=0)
            is_same_stream = not progress.may_be_new and 0 < earlier <= progress.first_needed
            if is_same_stream:
                stored[progress.log] = earlier
            else:
                if earlier:
                    self._gaps.report(self._source, "the stream was replaced by a new one")
                stored[progress.log] = max(progress.first_stored, progress.first_needed)

            self._gaps.advance(self._source, {progress.log: stored[progress.log]})

        self._log = progress.log
        self._acknowledged = set()
        self._position = stored[progress.log]
        self._stored_position = stored[progress.log]
