"""Dead letters in the stream that all consumers at a NATS server share, each with subjects of its own."""

from __future__ import annotations

import base64
from collections.abc import Iterator

from pillarbox.brokers.dead_letters import DeadLetterMessage, ReplayRequest, replay_headers, without_dead_letter_headers
from pillarbox.brokers.nats.headers import parse, read, read_losslessly
from pillarbox.brokers.nats.own_streams import DEAD_STREAM, RETRY_STREAM, dead_subject, durable_of, put, retry_subject
from pillarbox.brokers.nats.requests import Requests
from pillarbox.errors import SourceMissingError
from pillarbox.events.message import KEY


class NatsDeadLetters:
    """The subject ``pillarbox.dead.<consumer>.<source>``. The place of each is its sequence in the stream; when it is
    replayed, it is deleted there."""

    def __init__(self, url: str, consumer: str, source: str, *, deadline: float = 10.0) -> None:
        """``url`` is ``nats://host:port``."""
        self._server = Requests(url, f"dead-letters {consumer}", deadline)
        self._consumer = consumer
        self._source = source
        self._dead = dead_subject(source, consumer)
        self._retry = retry_subject(source, consumer)
        self._deadline = deadline

    def open(self) -> None:
        """Connect. SourceMissingError (PB-042) when there was no consumer of this name."""
        durable = durable_of(self._consumer, self._source)
        found = self._server.api(f"CONSUMER.INFO.{RETRY_STREAM}.{durable}", None, missing=True)
        if "error" in found:
            raise SourceMissingError(
                f"NATS at {self._server.url.redacted} has no dead letters"
                f" of a consumer {self._consumer!r} of {self._source!r}.",
                fix="Check the names of consumer and source; the consumer makes their places when it starts.",
            )

    def messages(self) -> Iterator[DeadLetterMessage]:
        """Those that are in the stream now, the oldest first."""
        last = int(self._server.api(f"STREAM.INFO.{DEAD_STREAM}", None)["state"]["last_seq"])
        after = 0
        while after < last:
            question = {"seq": after + 1, "next_by_subj": self._dead}
            found = self._server.api(f"STREAM.MSG.GET.{DEAD_STREAM}", question, missing=True).get("message")
            if found is None or found["seq"] > last:
                return
            after = int(found["seq"])
            stored = parse(base64.b64decode(found.get("hdrs") or ""))
            headers = read(stored)
            body = base64.b64decode(found.get("data") or "")
            yield DeadLetterMessage(str(after), headers.get(KEY), headers, len(body), (read_losslessly(stored), body))

    def send(self, message: DeadLetterMessage, request: ReplayRequest) -> None:
        """Publish a copy to the consumer's retry subject and wait for the stream."""
        headers, body = message.handle
        kept, again = without_dead_letter_headers(headers), dict(replay_headers(message, request))
        seconds = self._deadline / 2
        self._server.wait(put(self._server.connection(), self._retry, body, kept, again, msg_id=None, seconds=seconds))

    def remove(self, message: DeadLetterMessage, request: ReplayRequest) -> None:
        """Delete it. Who wanted it, and why, is in the log and in the copy's ``retryReason``."""
        self._server.api(f"STREAM.MSG.DELETE.{DEAD_STREAM}", {"seq": int(message.location), "no_erase": True})

    def close(self) -> None:
        """Close the connection."""
        self._server.close()
