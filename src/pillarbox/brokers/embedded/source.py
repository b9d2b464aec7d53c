"""Reading from the embedded log, by a group whose members lease its partitions in the file; and its dead letters."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime

from pillarbox.brokers.consuming import IncomingMessage, StoredRecord
from pillarbox.brokers.dead_letters import (
    DeadLetterMessage,
    ReplayRequest,
    dead_letter_headers,
    dead_letter_name,
    exclude_replayed,
    replay_headers,
    replay_marker_headers,
    without_dead_letter_headers,
)
from pillarbox.brokers.embedded.log import DEFAULT_PARTITIONS, EmbeddedLog
from pillarbox.brokers.embedded.records import NewRecord, Record
from pillarbox.brokers.embedded.url import parse_embedded_url
from pillarbox.brokers.retries import (
    DelayedMessages,
    read_retry_headers,
    retry_headers,
    retry_name,
    without_retry_headers,
)
from pillarbox.errors import BrokerUnavailableError, PillarboxError, SourceMissingError
from pillarbox.events.destination import Destination
from pillarbox.events.message import ID
from pillarbox.logs import get_logger

_log = get_logger("pillarbox.brokers.embedded.source")


class EmbeddedDeadLetters:
    """The topic ``<source>.<consumer>.dead``; what went back is noted in it by records without body."""

    def __init__(self, url: str, consumer: str, source: str, *, deadline: float = 10.0) -> None:
        """``url`` is ``embedded:///absolute/path`` or ``embedded:relative``."""
        self._log = EmbeddedLog(parse_embedded_url(url).path, busy_timeout=deadline)
        self._dead = dead_letter_name(source, consumer)
        self._retry = retry_name(source, consumer)

    def open(self) -> None:
        """Open the file. SourceMissingError (PB-042) when the consumer has given up nothing yet."""
        path = self._log.path
        if not path.exists():  # and a look is not to make it
            raise SourceMissingError(f"There is no embedded log at {path}.", fix="Check the path in the broker's URL.")
        if self._dead not in self._log.topics():
            raise SourceMissingError(
                f"The log has no topic {self._dead!r}: nothing was given up, or the names are wrong.",
                fix="Check the names of consumer and source, and the log's path.",
            )

    def messages(self) -> Iterator[DeadLetterMessage]:
        """Those that were not replayed, the oldest first."""
        records = self._log.records(self._dead)
        found = [DeadLetterMessage(f"{r.partition}/{r.offset}", r.key, r.headers, len(r.body), r) for r in records]
        yield from sorted(exclude_replayed(found), key=lambda one: one.dead_lettered_at)

    def send(self, message: DeadLetterMessage, request: ReplayRequest) -> None:
        """Append a copy to the consumer's retry topic."""
        headers = {**without_dead_letter_headers(message.headers), **dict(replay_headers(message, request))}
        self._log.create_topic(self._retry, 1)
        self._log.append([NewRecord(self._retry, message.key, list(headers.items()), message.handle.body)])

    def remove(self, message: DeadLetterMessage, request: ReplayRequest) -> None:
        """Append the note."""
        self._log.append([NewRecord(self._dead, message.key, replay_marker_headers(message, request), b"")])

    def close(self) -> None:
        """Close the file."""
        self._log.close()


class EmbeddedTopicReader:
    """A :class:`pillarbox.brokers.consuming.Browser`. The log keeps no times: a topic is read from its start."""

    def __init__(self, url: str, *, deadline: float = 10.0) -> None:
        self._log = EmbeddedLog(parse_embedded_url(url).path, busy_timeout=deadline)

    def topic_of(self, destination: Destination) -> str:
        return destination.name

    def offsets(self, topic: str, since: datetime | None = None) -> dict[int, range]:
        ends = self._log.ends(topic) if self._log.path.exists() else {}
        if not ends:
            raise SourceMissingError(f"There is no topic {topic!r} in a log at {self._log.path}.")
        return {number: range(end) for number, end in ends.items()}

    def is_compacted(self, topic: str) -> bool:
        return False

    def read(self, topic: str, offsets: Mapping[int, range]) -> Iterator[Sequence[StoredRecord]]:
        for number, wanted in offsets.items():
            for start in range(0, len(wanted), 1_000):
                found = self._log.headers(topic, number, wanted[start : start + 1_000])
                yield [StoredRecord(headers.get(ID, ""), number, offset, None) for offset, headers in found.items()]

    def close(self) -> None:
        self._log.close()


class EmbeddedSource:
    """Topics of the log at ``embedded:///path``, created where missing.

    ``lease`` (seconds) is how long the partitions of a killed consumer stay blocked. A thread renews it, so that a
    handler may take longer.
    """

    def __init__(
        self, url: str, consumer: str, sources: Sequence[str], *, lease: float = 10.0, busy_timeout: float = 5.0
    ) -> None:
        """``url`` is ``embedded:///absolute/path`` or ``embedded:relative``; ``?partitions=N`` for new topics."""
        place = parse_embedded_url(url)
        partitions = place.partitions or DEFAULT_PARTITIONS
        self._embedded = EmbeddedLog(place.path, partitions=partitions, lease=lease, busy_timeout=busy_timeout)
        self._consumer = consumer
        self._sources = tuple(sources)
        self._retries = {retry_name(source, consumer): source for source in sources}
        # A group of its own, so that reading ahead in it can pause while the others are read on.
        self._retry_group = f"{consumer}.retry"
        self._delayed = DelayedMessages()
        self._lease = lease
        self._closed = threading.Event()
        self._renewer: threading.Thread | None = None

    def open(self) -> None:
        """Join the group. Raises InvalidUrlError, AccessDeniedError or BrokerUnavailableError when the file cannot be used."""
        for name in self._retries:
            self._embedded.create_topic(name, 1)
        self._embedded.read(self._consumer, self._sources, 0)
        self._embedded.read(self._retry_group, list(self._retries), 0)
        self._renewer = threading.Thread(target=self._renew, name=f"pillarbox-embedded-{self._consumer}", daemon=True)
        self._renewer.start()

    def poll(self, timeout: float, limit: int) -> list[IncomingMessage]:
        """The next records of the partitions that this member holds."""
        if limit == 0:
            time.sleep(timeout)
            return []
        try:
            again = self._due_again(limit)
            if len(again) >= limit:
                return again
            wait = 0.0 if again else self._delayed.seconds_until_next(time.time(), timeout)
            records = self._embedded.read(self._consumer, self._sources, limit - len(again), timeout=wait)
        except BrokerUnavailableError as error:
            _log.warning("consumer %s: the log cannot be read: %s", self._consumer, error)
            time.sleep(timeout)
            return []
        return again + [IncomingMessage(r.topic, r.headers, r.body, r.key, r, redelivered=False) for r in records]

    def _due_again(self, limit: int) -> list[IncomingMessage]:
        """Messages of the retry topics whose time has come; those read too early wait in memory."""
        now = time.time()
        if not self._delayed.full:
            for record in self._embedded.read(self._retry_group, list(self._retries), limit):
                waited = read_retry_headers(record.headers)
                headers = without_retry_headers(record.headers)
                source = self._retries[record.topic]
                incoming = IncomingMessage(
                    source, headers, record.body, record.key, record, False, waited.attempts, waited.due
                )
                self._delayed.add(incoming, waited.due)
        return [incoming for incoming in self._delayed.take(now, limit) if self.owns(incoming)]

    def owns(self, incoming: IncomingMessage) -> bool:
        """False once the partition was leased to another member."""
        record = _record(incoming)
        return self._embedded.owns(self._group_of(record), record)

    def acknowledge(self, done: Sequence[IncomingMessage]) -> None:
        """Move the groups' positions; partitions that were lost meanwhile stay where they are."""
        records = [_record(incoming) for incoming in done]
        for group in (self._consumer, self._retry_group):
            own = [record for record in records if self._group_of(record) == group]
            if own:
                self._embedded.commit(group, own)

    def dead_letter(self, incoming: IncomingMessage, reason: str, attempts: int) -> None:
        """Append the record, with the reason, to the dead-letter topic."""
        added = dead_letter_headers(incoming, self._consumer, self._where(incoming), reason, attempts)
        self._append(dead_letter_name(incoming.source, self._consumer), incoming, added, "dead letter")

    def retry_later(self, incoming: IncomingMessage, seconds: float, reason: str, attempts: int) -> None:
        """Append the record to the consumer's retry topic."""
        added = retry_headers(self._where(incoming), seconds, reason, attempts)
        self._append(retry_name(incoming.source, self._consumer), incoming, added, "copy for the retry")

    def _append(self, topic: str, incoming: IncomingMessage, added: list[tuple[str, str]], what: str) -> None:
        headers = {**incoming.headers, **dict(added)}
        try:
            self._embedded.append([NewRecord(topic, incoming.key, list(headers.items()), incoming.body)])
        except PillarboxError as error:
            raise BrokerUnavailableError(
                f"The {what} was not written: {error.message}", fix=error.how_to_fix
            ) from error

    def _where(self, incoming: IncomingMessage) -> str:
        """Where the original stood, also for one that comes from the retry topic."""
        record = _record(incoming)
        before = read_retry_headers(record.headers).position if record.topic in self._retries else ""
        return before or f"{record.partition}/{record.offset}"

    def _group_of(self, record: Record) -> str:
        return self._retry_group if record.topic in self._retries else self._consumer

    def close(self) -> None:
        """Leave the group and close the file."""
        self._closed.set()
        if self._renewer is not None:
            self._renewer.join(5.0)
        self._embedded.close()

    def _renew(self) -> None:
        while not self._closed.wait(self._lease / 3):
            try:
                self._embedded.renew(self._consumer)
                self._embedded.renew(self._retry_group)
            except PillarboxError as error:  # tried again; without success another member takes over
                _log.warning("consumer %s: the leases could not be renewed: %s", self._consumer, error)


def _record(incoming: IncomingMessage) -> Record:
    assert isinstance(incoming.position, Record)
    return incoming.position
