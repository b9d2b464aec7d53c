"""Publishing into the embedded log: one SQLite transaction per batch."""

from __future__ import annotations

import socket
from collections.abc import Collection, Sequence
from typing import Final

from pillarbox.brokers.embedded.file import CommitUnknown
from pillarbox.brokers.embedded.log import DEFAULT_PARTITIONS, EmbeddedLog
from pillarbox.brokers.embedded.records import NewRecord
from pillarbox.brokers.embedded.url import parse_embedded_url
from pillarbox.brokers.ordering import BlockedKeys, MessageBatch
from pillarbox.brokers.publishing import (
    BrokerIdentity,
    Confirmed,
    Outcome,
    PublisherCapabilities,
    Rejected,
    Unavailable,
    Unknown,
)
from pillarbox.errors import PillarboxError, UsedAfterForkError
from pillarbox.events.message import Message, to_headers

DEFAULT_MAX_RECORD_BYTES: Final = 64 * 1024 * 1024
"""Payloads above it are refused for good. SQLite itself ends at about 1,000,000,000 bytes."""


class EmbeddedPublisher:
    """Appends messages to the log at ``embedded:///path``. The whole batch is on the disk, or nothing of it.

    ``deadline`` (seconds) bounds the wait for another process that holds the file's write lock.
    """

    capabilities = PublisherCapabilities(scheme="embedded", positions=True, headers=True)

    def __init__(self, log: EmbeddedLog, *, max_record_bytes: int = DEFAULT_MAX_RECORD_BYTES) -> None:
        self._log = log
        # With the host name, because the same path on another machine is another file.
        self._identity = BrokerIdentity("embedded", (f"{socket.gethostname()}:{log.path.resolve()}",))
        self._max_record_bytes = max_record_bytes

    @classmethod
    def from_url(
        cls, url: str, *, deadline: float, max_record_bytes: int = DEFAULT_MAX_RECORD_BYTES
    ) -> EmbeddedPublisher:
        """Make one from ``embedded:///absolute/path`` or ``embedded:relative``; ``?partitions=N`` for new topics."""
        place = parse_embedded_url(url)
        log = EmbeddedLog(place.path, partitions=place.partitions or DEFAULT_PARTITIONS, busy_timeout=deadline)
        return cls(log, max_record_bytes=max_record_bytes)

    def open(self) -> None:
        """Open the file, creating it where missing."""
        self._identity = self._identity._replace(cluster_id=self._log.log_id())

    def identity(self) -> BrokerIdentity:
        """See ports.IdentifiablePublisher."""
        return self._identity

    def close(self) -> None:
        """Close the file."""
        self._log.close()

    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        """Append all that are acceptable, and not behind a refused one of their key, in one transaction."""
        batch, blocked, records = MessageBatch(messages, unordered), BlockedKeys(), list[NewRecord]()
        for index, message in enumerate(messages):
            refused = self._refusal(message)
            if refused is not None or blocked:
                key = batch.ordering_key(index)
                refused = batch.outcomes[index] = blocked.get(key) or refused
                if refused is not None:
                    blocked.block(key, message)
            if refused is None:
                records.append(NewRecord(message.destination, message.key, to_headers(message), message.payload))
        answers = iter(self._append(records))
        return [next(answers) if refused is None else refused for refused in batch.outcomes]

    def _append(self, records: Sequence[NewRecord]) -> Sequence[Outcome]:
        try:
            return [Confirmed(partition, offset) for partition, offset in self._log.append(records)]
        except UsedAfterForkError:
            raise
        except CommitUnknown as error:
            return [Unknown(error.message, destination_healthy=False)] * len(records)
        except PillarboxError as error:  # rolled back: disk full, locked, not writable, damaged
            return [Unavailable(error.message)] * len(records)

    def _refusal(self, message: Message) -> Outcome | None:
        if not message.destination:
            return Rejected("the embedded log needs a topic; the destination's name is empty", permanent=True)
        if len(message.payload) > self._max_record_bytes:
            size = f"{len(message.payload):,} bytes, the limit is {self._max_record_bytes:,}"
            return Rejected(f"too large for the embedded log: {size}", permanent=True)
        return None
