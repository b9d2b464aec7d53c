"""Publishes messages to Redis streams, and confirms them only when they are durable.

The entries for one stream are written in one transaction (MULTI and EXEC), so the server stores all of them or none.
That keeps each key in order: an entry cannot be stored if an earlier one failed. If the server executes a transaction
after the publisher has given up on it, the transaction only adds duplicates, which the inbox skips.
"""

from __future__ import annotations

import os
import threading
import time
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from pillarbox.brokers.durability import require_no_risks
from pillarbox.brokers.ordering import MessageBatch
from pillarbox.brokers.publishing import (
    BrokerIdentity,
    Confirmed,
    Outcome,
    Publisher,
    PublisherCapabilities,
    Rejected,
    Unavailable,
    Unknown,
    cause_of,
    check_not_forked,
)
from pillarbox.brokers.redis import durability
from pillarbox.brokers.redis.client import Command, RedisClient, find_error, is_access_denied
from pillarbox.brokers.redis.durability import ServerSettings
from pillarbox.brokers.redis.entries import Fields, encode_message
from pillarbox.errors import BrokerError
from pillarbox.events.message import Message


class RedisPublisher(Publisher):
    """Implements `pillarbox.brokers.Publisher`. A destination's name is the key of its stream."""

    capabilities = PublisherCapabilities(scheme="redis", positions=False, headers=True)

    def __init__(self, url: str, *, timeout: float = 20.0) -> None:
        self._client = RedisClient(url, timeout)
        self._lock = threading.Lock()
        self._closing = False
        self._pid = os.getpid()

    def identity(self) -> BrokerIdentity:
        return self._client.identity

    def open(self) -> None:
        """Connect. Raise BrokerMisconfiguredError (PB-170) if the server's settings can lose events."""
        with self._lock:
            self._closing = False
            self._prepare(time.monotonic() + self._client.timeout)

    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        check_not_forked(self._pid, "This Redis publisher")
        if not messages:
            return []

        deadline = time.monotonic() + self._client.timeout
        if not self._lock.acquire(timeout=self._client.timeout):
            return [Unavailable(f"{self._client.name} has not replied to another thread's batch.")] * len(messages)

        try:
            batch = MessageBatch(messages, unordered)
            settings = self._prepare(deadline)
            return self._publish(batch, settings, deadline)
        except BrokerError as error:  # Nothing was written.
            return [Unavailable(str(error), cause=cause_of(error))] * len(messages)
        finally:
            self._lock.release()
            if self._closing:
                self.close()

    def close(self) -> None:
        """Close the connection. If another thread is publishing, that thread closes it when it has finished."""
        self._closing = True
        if self._lock.acquire(blocking=False):
            self._client.close()
            self._lock.release()

    def _prepare(self, deadline: float) -> ServerSettings:
        """Check the server before each write, because a restart, a failover or CONFIG SET can change its settings."""
        client = self._client
        settings = None
        if client.connected:
            # The server or a firewall may have closed an idle connection. If so, the next call opens a new one.
            with suppress(BrokerError):
                settings = durability.read_settings(client, (time.monotonic() + deadline) / 2)

        settings = settings or durability.read_settings(client, deadline)
        if problems := list(durability.find_problems(settings, client.url)):
            client.close()  # After a failover, a new connection may reach another server.
            require_no_risks(client.name, problems)

        # Wait for the earlier writes first. Otherwise, a missing replica or a stalled disk would let each attempt add
        # another unconfirmed copy of the batch, until the server's memory is full.
        if commands := durability.wait_commands(client.url, settings, deadline):
            durability.require_durable(client, client.send(commands, deadline))

        return settings

    def _publish(self, batch: MessageBatch, settings: ServerSettings, deadline: float) -> list[Outcome]:
        entries: defaultdict[str, list[Fields]] = defaultdict(list)
        for stream, fields in batch.encode_each(partial(_encode, max_bytes=settings.max_field_bytes)):
            entries[stream].append(fields)

        by_stream = self._write(entries, settings, deadline)
        pairs = zip(batch.messages, batch.outcomes, strict=True)
        return [by_stream[message.destination] if outcome is None else outcome for message, outcome in pairs]

    def _write(
        self, entries: Mapping[str, Sequence[Fields]], settings: ServerSettings, deadline: float
    ) -> dict[str, Outcome]:
        """Write the entries in one round trip, and return one outcome for each stream."""
        client = self._client
        commands = list[Command]()
        spans = dict[str, slice]()
        for stream, stream_entries in entries.items():
            start = len(commands)
            key = stream.encode()
            commands.append((b"MULTI",))
            for fields in stream_entries:
                commands.append((b"XADD", key, b"*", *fields))
            commands.append((b"EXEC",))
            spans[stream] = slice(start, len(commands))

        replies: list[Any] = []
        stored: Outcome = Confirmed()
        try:
            wait_commands = durability.wait_commands(client.url, settings, deadline)
            replies = client.send([*commands, *wait_commands], deadline)
            durability.require_durable(client, replies[len(commands) :])
        except BrokerError as error:
            stored = Unknown(str(error), cause=cause_of(error))

        return {stream: self._find_failure(stream, replies[span]) or stored for stream, span in spans.items()}

    def _find_failure(self, stream: str, replies: Sequence[Any]) -> Rejected | Unavailable | None:
        """Return the outcome of a transaction that failed. ``replies`` is empty if the server did not reply."""
        if not replies:
            return None

        exec_reply = replies[-1]
        error = find_error(replies) or find_error(exec_reply)
        if error is None:
            return None

        translated = self._client.translate_error(error)
        # Errors that the reply to EXEC lists for single commands concern the key, for example its type.
        if is_access_denied(error) or find_error(replies) is None:
            reason = f"Cannot write to the stream {stream!r}: {translated}"
            return Rejected(reason, scope="destination", certain=True, cause=cause_of(translated))

        return Unavailable(str(translated))


def _encode(message: Message, max_bytes: int) -> tuple[str, Fields] | Rejected:
    if not message.destination:
        return Rejected("The destination has no name, so it names no stream.", scope="event", certain=True)

    fields = encode_message(message)
    size = max(map(len, fields))
    if size > max_bytes:
        text = f"The event has {size:,} bytes, but the server's proto-max-bulk-len is {max_bytes:,}."
        return Rejected(text, scope="event", certain=True)

    return message.destination, fields
