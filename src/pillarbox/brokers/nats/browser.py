"""Reading a subject of a stream by sequence numbers: a request for each message, and no consumer at the server."""

from __future__ import annotations

import base64
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any, Final

from pillarbox.brokers.consuming import StoredRecord
from pillarbox.brokers.nats.headers import parse, read
from pillarbox.brokers.nats.requests import Requests
from pillarbox.errors import SourceMissingError
from pillarbox.events.destination import Destination
from pillarbox.events.ids import read_event_id

_BATCH: Final = 500


class NatsTopicReader:
    """A :class:`pillarbox.brokers.consuming.Browser`; a topic is a subject."""

    def __init__(self, url: str, *, deadline: float = 10.0) -> None:
        self._server = Requests(url, "browser", deadline)

    def topic_of(self, destination: Destination) -> str:
        return ".".join(filter(None, destination))

    def offsets(self, topic: str, since: datetime | None = None) -> dict[int, range]:
        stream = self._stream(topic)
        kept = range(max(1, stream["state"]["first_seq"]), stream["state"]["last_seq"] + 1)

        def stored_at(sequence: int) -> float:
            found = self._next(stream, topic, sequence)
            return found.at if found and found.at else float("inf")

        return {0: kept if since is None else kept[bisect_left(kept, since.timestamp(), key=stored_at) :]}

    def is_compacted(self, topic: str) -> bool:
        config = self._stream(topic)["config"]
        return bool(config["retention"] != "limits" or config.get("max_msgs_per_subject", -1) > 0)

    def read(self, topic: str, offsets: Mapping[int, range]) -> Iterator[Sequence[StoredRecord]]:
        stream, left, batch = self._stream(topic), offsets.get(0, range(0)), []
        while left and (found := self._next(stream, topic, left.start)) and found.offset in left:
            batch.append(found)
            left = range(found.offset + 1, left.stop)
            if len(batch) == _BATCH:
                yield batch
                batch = []
        yield batch

    def close(self) -> None:
        self._server.close()

    def _stream(self, subject: str) -> dict[str, Any]:
        names = self._server.api("STREAM.NAMES", {"subject": subject}).get("streams")
        if not names:
            raise SourceMissingError(f"NATS at {self._server.url.redacted} has no stream with the subject {subject!r}.")
        return self._server.api(f"STREAM.INFO.{names[0]}", None)

    def _next(self, stream: Mapping[str, Any], subject: str, sequence: int) -> StoredRecord | None:
        question = {"seq": sequence, "next_by_subj": subject}
        found = self._server.api(f"STREAM.MSG.GET.{stream['config']['name']}", question, missing=True).get("message")
        if found is None:
            return None
        headers = read(parse(base64.b64decode(found.get("hdrs") or "")))
        return StoredRecord(read_event_id(headers), 0, found["seq"], datetime.fromisoformat(found["time"]).timestamp())
