"""Publish directly with pika's SelectConnection: persistent, mandatory messages with pipelined confirms."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from datetime import datetime
from functools import partial
from itertools import islice
from typing import Any

import pika
from pika.frame import Method
from pika.spec import Basic

from bench.raw.loop import Position, Row

TIMEOUT = 20.0
MESSAGES_PER_TURN = 100
NO_POSITION: Position = (None, None)


class RawRabbitMQ:
    """A publisher that runs the connection's I/O loop on a background thread and passes batches to it."""

    def __init__(self, url: str, *, one_at_a_time: bool = False) -> None:
        """Connect. With ``one_at_a_time``, each confirmation triggers the next send on the I/O thread."""
        self._per_turn = 1 if one_at_a_time else MESSAGES_PER_TURN
        self._waiting: Iterator[Row] | None = None  # Rows to send after the in-flight message is confirmed.
        self._one_at_a_time = one_at_a_time
        self._channel: Any = None
        self._awaited: set[int] = set()  # Unconfirmed delivery tags.
        self._next_tag = self._lowest_awaited = 1
        self._count = 0
        self._error = ""
        self._done = threading.Event()
        self._connection = pika.SelectConnection(pika.URLParameters(url), self._opened, self._closed, self._closed)
        self._thread = threading.Thread(target=self._connection.ioloop.start, name="raw-rabbitmq", daemon=True)
        self._thread.start()
        self._wait()

    def start(self, rows: Sequence[Row]) -> None:
        self._done.clear()
        self._count = len(rows)
        self._awaited.update(range(self._next_tag, self._next_tag + len(rows)))
        self._next_tag += len(rows)
        self._waiting = iter(rows) if self._one_at_a_time else None
        self._connection.ioloop.add_callback_threadsafe(partial(self._send_some, self._waiting or iter(rows)))

    def finish(self) -> Sequence[Position]:
        self._wait()
        return [NO_POSITION] * self._count

    def _send_some(self, rows: Iterator[Row]) -> None:
        """Send some rows and yield to the I/O loop, so that the broker works on them while the next are encoded."""
        part = tuple(islice(rows, self._per_turn))
        if not part:
            return

        publish = self._channel.basic_publish
        properties = pika.BasicProperties
        for row in part:
            (_, _, event_id, kind, version, a_type, a_id, key, occurred_at, _, media, payload, exchange, *_) = row
            headers = {
                "id": event_id,
                "eventType": kind,
                "schemaVersion": str(version),
                "occurredAt": occurred_at,
                "contentType": media,
                "aggregateType": a_type,
                "aggregateId": a_id,
                "key": key,
            }
            moment = int(datetime.fromisoformat(occurred_at).timestamp())
            envelope = properties(
                media, headers=headers, delivery_mode=2, message_id=event_id, timestamp=moment, type=kind
            )
            publish(exchange, kind, payload, envelope, mandatory=True)

        if self._waiting is None:
            self._connection.ioloop.add_callback_threadsafe(partial(self._send_some, rows))

    def close(self) -> None:
        self._connection.ioloop.add_callback_threadsafe(self._connection.close)
        self._thread.join(TIMEOUT)

    def _wait(self) -> None:
        """Wait for the pending confirmations. Raise RuntimeError on timeout or failure."""
        if not self._done.wait(TIMEOUT + (0.05 * self._count if self._one_at_a_time else 0)):
            raise RuntimeError("timed out waiting for RabbitMQ")
        if self._error:
            raise RuntimeError(self._error)

    def _opened(self, connection: pika.SelectConnection) -> None:
        connection.channel(on_open_callback=self._channel_opened)

    def _channel_opened(self, channel: Any) -> None:
        self._channel = channel
        channel.add_on_close_callback(lambda _channel, reason: self._fail(str(reason)))
        channel.add_on_return_callback(lambda *_: self._fail("a message was returned as unroutable"))
        channel.confirm_delivery(self._on_confirmation, callback=lambda _: self._done.set())

    def _on_confirmation(self, frame: Method) -> None:
        """Handle a confirmation. They arrive in any order, and `multiple` covers all tags up to this one."""
        if isinstance(frame.method, Basic.Nack):
            self._fail("a message was refused")
            return

        tag = frame.method.delivery_tag
        if frame.method.multiple:
            self._awaited.difference_update(range(self._lowest_awaited, tag + 1))
            self._lowest_awaited = tag + 1
        else:
            self._awaited.discard(tag)

        if not self._awaited:
            self._done.set()
        elif self._waiting is not None:
            self._send_some(self._waiting)

    def _closed(self, _connection: object, reason: object) -> None:
        self._fail(str(reason))
        self._connection.ioloop.stop()

    def _fail(self, reason: str) -> None:
        self._error = reason
        self._done.set()
