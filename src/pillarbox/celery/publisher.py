"""Tasks to any broker of Celery's, through the application's own connection settings."""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from functools import cached_property
from typing import Any

from celery import Celery

from pillarbox.brokers.ordering import publish_one_by_one
from pillarbox.brokers.publishing import (
    BrokerIdentity,
    Confirmed,
    IdentifiablePublisher,
    Outcome,
    PublisherCapabilities,
    Rejected,
    Unavailable,
    Unknown,
)
from pillarbox.brokers.registry import make_publisher
from pillarbox.celery.recording import QUEUE
from pillarbox.errors import BrokerUnavailableError
from pillarbox.events.message import CORRELATION_ID, PROPERTIES, AmqpProperties, Message


class CeleryPublisher:
    """The broker of a relay: ``relay_for(engine, CeleryPublisher(app))``. It declares queues as Celery does.

    What is no task goes to the broker at the URL ``events``, or is refused. Keep ``timeout`` (seconds for one answer)
    at a quarter of the relay's ``broker_deadline`` or less. One publisher serves one relay.

    >>> CeleryPublisher(Celery(broker="memory://", set_as_current=False)).capabilities.scheme
    'celery'
    """

    capabilities = PublisherCapabilities(scheme="celery", positions=False, headers=True, one_in_flight_per_key=True)

    def __init__(self, app: Celery, *, events: str | None = None, timeout: float = 5.0) -> None:
        self._app = app
        self._timeout = timeout
        self._connection: Any = None
        self.events = events
        self._other = make_publisher(events, deadline=2 * timeout) if events else None
        self._other_is_open = False

    def open(self) -> None:
        """Connect, or raise BrokerUnavailableError (PB-005). Of two brokers, each is connected when it is needed."""
        if self._other is None:
            self._connect()

    def identity(self) -> BrokerIdentity:
        """See ports.IdentifiablePublisher. Celery reports no cluster ID, so a new address needs a deliberate switch."""
        return self._identity

    @cached_property
    def _identity(self) -> BrokerIdentity:
        with self._app.connection_for_write() as connection:  # does not connect
            info = connection.info()
        # Failover URLs are alternatives for the same broker, and the first one identifies it.
        address = f"{info['hostname']}:{info['port']}".rpartition("@")[2].lower()
        namespace = f"{info['transport']} virtual host {info['virtual_host']}"
        if isinstance(self._other, IdentifiablePublisher):
            namespace += f", events to {self._other.identity()._replace(cluster_id='', version='')}"
        return BrokerIdentity("celery", (address,), namespace)

    def close(self) -> None:
        """Close, without waiting for Celery's broker."""
        self._disconnect()
        if self._other is not None and self._other_is_open:
            self._other_is_open = False
            self._other.close()

    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        """Send tasks one after the other; confirmed is what the transport has taken without an error."""
        if self._other is None:
            return self._tasks(messages, unordered)
        found: dict[int, Outcome] = {}
        for tasks, send in ((True, self._tasks), (False, self._events)):
            if places := [place for place, one in enumerate(messages) if _is_task(one) is tasks]:
                free = [index for index, place in enumerate(places) if place in unordered]
                found.update(zip(places, send([messages[place] for place in places], free), strict=True))
        # The outage of one broker is that of its destinations only: the relay goes on with the other's.
        return [
            one._replace(broker_reachable=True) if isinstance(one, (Unavailable, Unknown)) else one
            for _, one in sorted(found.items())
        ]

    def _tasks(self, messages: Sequence[Message], unordered: Collection[int]) -> list[Outcome]:
        return publish_one_by_one(messages, unordered, self._send, self._timeout)

    def _events(self, messages: Sequence[Message], unordered: Collection[int]) -> list[Outcome]:
        assert self._other is not None
        if not self._other_is_open:
            try:
                self._other.open()
            except BrokerUnavailableError as error:
                return [Unavailable(error.message)] * len(messages)
            self._other_is_open = True
        return self._other.publish(messages, unordered)

    def _connect(self) -> None:
        if self._connection is not None:
            return
        waits = ("socket_timeout", "socket_connect_timeout", "read_timeout", "write_timeout")  # Redis's, and AMQP's
        options = {"confirm_publish": True, "max_retries": 0, **dict.fromkeys(waits, self._timeout)}
        connection = self._app.connection_for_write(connect_timeout=self._timeout, transport_options=options)
        try:
            self._connection = connection.ensure_connection(max_retries=0)
        except Exception as error:
            connection.collect()
            raise BrokerUnavailableError(f"Celery cannot connect to {connection.as_uri()}: {error}") from error

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.collect()

    def _send(self, message: Message) -> Outcome:
        if not _is_task(message):
            return Rejected("it is no task: name a broker for it, CeleryPublisher(app, events=URL)", permanent=True)
        headers = json.loads(message.headers or "{}")
        own = AmqpProperties.read(headers[PROPERTIES])
        try:
            declare = [self._app.amqp.queues[headers[QUEUE]]] if QUEUE in headers else []
        except KeyError as error:
            return Rejected(f"task_queues has no queue {error}", permanent=False, route_wide=True)
        self._connect()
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
            self._disconnect()
            if isinstance(error, lost):
                raise
            return Rejected(f"{type(error).__name__}: {error}", permanent=False, route_wide=True)  # full, or read-only
        return Confirmed()


def _is_task(message: Message) -> bool:
    try:
        return "task" in AmqpProperties.read(json.loads(message.headers or "{}")[PROPERTIES]).headers
    except (KeyError, ValueError):
        return False
