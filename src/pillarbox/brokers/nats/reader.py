"""Reads a subject by sequence number, with one request per message and without creating a server-side consumer."""

from __future__ import annotations

from base64 import b64decode
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from datetime import datetime
from itertools import islice
from typing import Final

from nats.js.api import RawStreamMsg, RetentionPolicy, StreamInfo

from pillarbox.brokers.consuming import IncomingMessage, StoredRecord
from pillarbox.brokers.nats.headers import parse_header_block, unescape_headers
from pillarbox.brokers.nats.jetstream import BlockingApi, JetStreamApi
from pillarbox.errors import SourceMissingError
from pillarbox.events.destination import Destination
from pillarbox.events.ids import read_event_id
from pillarbox.events.message import KEY

_BATCH_SIZE: Final = 500


class NatsTopicReader:
    """Implements `pillarbox.brokers.TopicReader` for NATS. A topic is a NATS subject.

    NATS has no partitions, so all messages are reported as partition 0. Offsets are the stream's sequence numbers.
    """

    def __init__(self, url: str, *, timeout: float = 10.0) -> None:
        self._api = BlockingApi(url, name="browser", timeout=timeout)  # The server's monitoring shows this name.

    def topic_of(self, destination: Destination) -> str:
        return ".".join(filter(None, destination))  # The destination's name, and its routing key if it has one.

    def offsets(self, topic: str, since: datetime | None = None) -> dict[int, range]:
        stream = self._stream_info(topic)
        retained = range(max(1, stream.state.first_seq), stream.state.last_seq + 1)

        def stored_at(sequence: int) -> float:
            message = self._api.call(JetStreamApi.next_message, stream.config.name, topic, sequence)
            return message.time.timestamp() if message and message.time else float("inf")

        if since is None:
            return {0: retained}

        first_index = bisect_left(retained, since.timestamp(), key=stored_at)
        return {0: retained[first_index:]}

    def is_compacted(self, topic: str) -> bool:
        """Return True if the stream deletes messages once they are consumed, or limits their number per subject."""
        config = self._stream_info(topic).config
        return config.retention != RetentionPolicy.LIMITS or config.max_msgs_per_subject > 0

    def read(self, topic: str, offsets: Mapping[int, range]) -> Iterator[Sequence[StoredRecord]]:
        wanted = offsets.get(0, range(0))
        messages = self._read_messages(self._stream_info(topic), topic, wanted)
        records = (_to_record(sequence, message) for sequence, message in messages if sequence in wanted)
        while batch := list(islice(records, _BATCH_SIZE)):
            yield batch

    def read_whole(self, topic: str, offsets: range) -> Iterator[IncomingMessage]:
        """Read like `read`, and keep each message's key, headers and payload."""
        stream = self._stream_info(topic)
        for sequence, message in self._read_messages(stream, topic, offsets):
            headers = _read_headers(message)
            body = message.data or b""
            origin = f"{stream.config.name}/{sequence}"
            yield IncomingMessage(topic, headers, body, headers.get(KEY), None, redelivered=True, origin=origin)

    def close(self) -> None:
        self._api.close()

    def _stream_info(self, subject: str) -> StreamInfo:
        names = self._api.call(JetStreamApi.stream_names, subject)
        if names:
            info = self._api.call(JetStreamApi.stream_info, names[0])
            if info is not None:
                return info

        raise SourceMissingError(f"NATS at {self._api.url.redacted} has no stream with the subject {subject!r}.")

    def _read_messages(self, stream: StreamInfo, subject: str, offsets: range) -> Iterator[tuple[int, RawStreamMsg]]:
        """Yield the subject's messages with their sequence numbers. The last one can be beyond ``offsets``."""
        while offsets:
            message = self._api.call(JetStreamApi.next_message, stream.config.name, subject, offsets.start)
            if message is None or message.seq is None:
                return

            yield message.seq, message
            offsets = range(message.seq + 1, offsets.stop)


def _to_record(sequence: int, message: RawStreamMsg) -> StoredRecord:
    stored_at = message.time.timestamp() if message.time else None
    return StoredRecord(read_event_id(_read_headers(message)), partition=0, offset=sequence, at=stored_at)


def _read_headers(message: RawStreamMsg) -> dict[str, str]:
    # ``message.headers`` does not preserve invalid UTF-8, so an event ID could differ from the consumer's.
    return unescape_headers(parse_header_block(b64decode(message.hdrs or b"")))


def read_history(url: str, source: str, since: datetime | None, *, timeout: float) -> Iterator[IncomingMessage]:
    """Implement the ``history`` hook of `pillarbox.brokers.BrokerAdapter`."""
    with closing(NatsTopicReader(url, timeout=timeout)) as reader:
        yield from reader.read_whole(source, reader.offsets(source, since)[0])
