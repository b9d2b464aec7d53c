"""Tasks to any broker of Celery's, through the application's own connection settings."""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from typing import Any

from celery import Celery

from ..errors import BrokerUnavailable
from ..event.amqp import CORRELATION_ID, PROPERTIES, AmqpProperties
from ..event.message import Message
from ..ports import Confirmed, Outcome, PublisherCapabilities, Rejected
from ..publish.one_by_one import one_by_one
from .recording import QUEUE


class CeleryPublisher:
    """The broker of a relay: ``relay_for(engine, CeleryPublisher(app))``. It declares queues as Celery does.

    It sends tasks and refuses other events. Keep ``timeout`` (seconds for one answer) at a quarter of the relay's
    ``broker_deadline`` or less.

    >>> CeleryPublisher(Celery(broker="memory://", set_as_current=False)).capabilities.scheme
    'celery'
    """

    capabilities = PublisherCapabilities(scheme="celery", positions=False, headers=True, one_in_flight=True)

    def __init__(self, app: Celery, *, timeout: float = 5.0) -> None:
        self._app = app
        self._timeout = timeout
        self._connection: Any = None

    def open(self) -> None:
        """Connect, or raise BrokerUnavailable (PB-005)."""
        if self._connection is not None:
            return
        waits = ("socket_timeout", "socket_connect_timeout", "read_timeout", "write_timeout")  # Redis's, and AMQP's
        options = {"confirm_publish": True, "max_retries": 0, **dict.fromkeys(waits, self._timeout)}
        connection = self._app.connection_for_write(connect_timeout=self._timeout, transport_options=options)
        try:
            self._connection = connection.ensure_connection(max_retries=0)
        except Exception as error:
            connection.collect()
            raise BrokerUnavailable(f"Celery cannot connect to {connection.as_uri()}: {error}") from error

    def close(self) -> None:
        """Drop the connection, without waiting for the broker."""
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.collect()

    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        """Send one after the other; confirmed is what the transport has taken without an error."""
        return one_by_one(messages, unordered, self._send, self._timeout)

    def _send(self, message: Message) -> Outcome:
        headers = json.loads(message.headers or "{}")
        try:
            own = AmqpProperties.read(headers.get(PROPERTIES, "{}"))
            declare = [self._app.amqp.queues[headers[QUEUE]]] if QUEUE in headers else []
        except ValueError as error:
            return Rejected(str(error), permanent=True)
        except KeyError as error:
            return Rejected(f"task_queues has no queue {error}", permanent=False, of_route=True)
        if "task" not in own.headers:
            return Rejected("it is no task of Celery's: other events need an outbox of their own", permanent=True)
        self.open()
        lost = (OSError, *self._connection.connection_errors)
        try:
            self._app.amqp.Producer(self._connection, auto_declare=False).publish(
                message.payload,
                exchange=message.destination,
                routing_key=message.routing_key,
                declare=declare,
                content_type=message.content_type,
                content_encoding=own.content_encoding,
                headers=own.headers,
                priority=own.priority or 0,
                correlation_id=headers.get(CORRELATION_ID),
                reply_to=own.reply_to or "",
                delivery_mode=2,
                timeout=self._timeout,
            )
        except Exception as error:
            self.close()
            if isinstance(error, lost):
                raise
            return Rejected(f"{type(error).__name__}: {error}", permanent=False, of_route=True)  # full, or read-only
        return Confirmed()
