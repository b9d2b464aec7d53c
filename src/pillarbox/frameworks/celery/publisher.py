"""Convert Celery task calls to events, and publish those events to Celery's broker.

Celery still routes and serializes each task. Pillarbox replaces only the last step, the send to the broker.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextvars import ContextVar
from copy import copy
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import cached_property
from typing import Any, Final

from celery import Celery, Signature
from celery.backends.rpc import RPCBackend
from celery.utils.time import maybe_iso8601, maybe_make_aware
from kombu import Queue, compression, serialization
from kombu.exceptions import EncodeError

from pillarbox.brokers.ordering import publish_one_by_one
from pillarbox.brokers.publishing import (
    BrokerIdentity,
    Cause,
    Confirmed,
    Outcome,
    Publisher,
    PublisherCapabilities,
    Rejected,
    Unavailable,
    Unknown,
    is_interrupted,
    to_unavailable,
)
from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.brokers.router import Router
from pillarbox.core.outbox.outbox import OutgoingEvent
from pillarbox.errors import AccessDeniedError, BrokerError, BrokerUnavailableError, ConfigError, SerializationError
from pillarbox.events.destination import Destination, Exchange
from pillarbox.events.event import Event
from pillarbox.events.ids import EventIdGenerator
from pillarbox.events.message import CORRELATION_ID, PROPERTIES, AmqpProperties, Message
from pillarbox.support.config.locations import with_options

QUEUE_HEADER: Final = "celeryQueue"
"""The header with the name of the queue that Celery would have declared before sending."""

_captured_events: ContextVar[list[OutgoingEvent] | None] = ContextVar("pillarbox.frameworks.celery", default=None)


# From a task call to events


def capture_events(signature: Signature) -> tuple[str, list[OutgoingEvent]]:
    """Call ``signature.apply_async()`` without sending anything. Return its `AsyncResult.id` and the unsent events."""
    for nested in walk_signatures(signature):
        app = nested.app
        if app.conf.task_protocol != 2:
            raise ConfigError("The outbox supports only Celery's task protocol 2.", fix="Remove task_protocol.")
        if not isinstance(app.send_task, _SendTaskInterceptor):
            app.send_task = _SendTaskInterceptor(app)

    events: list[OutgoingEvent] = []
    token = _captured_events.set(events)
    try:
        return signature.apply_async().id, events
    finally:
        _captured_events.reset(token)


def walk_signatures(signature: Signature) -> Iterator[Signature]:
    """Yield a signature and all signatures in its chains, groups and chords."""
    yield signature

    tasks = getattr(signature, "tasks", ())
    if isinstance(tasks, Signature):
        tasks = [tasks]

    for nested in (*tasks, getattr(signature, "body", None)):
        if isinstance(nested, Signature):
            yield from walk_signatures(nested)


class _SendTaskInterceptor:
    """Replaces ``app.send_task``. Outside ``capture_events``, it calls the original method unchanged.

    Passing ``apply_async(producer=...)`` is not enough, because chains and chords ignore that argument.
    """

    def __init__(self, app: Celery) -> None:
        self._app = app
        self._send_task = app.send_task
        self._ids = EventIdGenerator()

    def __call__(self, *args: Any, **options: Any) -> Any:
        events = _captured_events.get()
        if events is None:
            return self._send_task(*args, **options)

        event_id = self._ids.new()
        available_at = self._available_at(countdown=options.pop("countdown", None), eta=options.pop("eta", None))

        # The task ID defaults to the event ID. A task ID that the caller chose is not used as the event ID, because it
        # may repeat or may not be a UUID.
        options["task_id"] = options.get("task_id") or str(event_id)

        eta = available_at.isoformat() if available_at else None
        headers = {"eta": eta, "ignore_result": options.get("ignore_result")}
        options["headers"] = headers | (options.get("headers") or {})

        # The result backend may be unavailable, so set ignore_result to keep Celery from contacting it. Workers still
        # get the caller's value, from the header. The RPC backend is an exception: it has to declare its reply queue.
        if not isinstance(self._app.backend, RPCBackend):
            options["ignore_result"] = True

        options.pop("connection", None)
        with self._app.producer_or_acquire(options.pop("producer", None)) as real_producer:
            producer = _CapturingProducer(real_producer)
            result = self._send_task(*args, producer=producer, **options)

        for event, to in producer.captured:
            events.append(OutgoingEvent(replace(event, id=event_id), to, available_at))
        return result

    def _available_at(self, countdown: float | None, eta: datetime | str | None) -> datetime | None:
        if countdown:
            return datetime.now(UTC) + timedelta(seconds=countdown)
        if not eta:
            return None

        aware_eta: datetime = maybe_make_aware(maybe_iso8601(eta), self._app.timezone)
        return aware_eta


class _CapturingProducer:
    """A Kombu producer that collects messages instead of publishing them."""

    def __init__(self, real_producer: Any) -> None:
        self._real_producer = real_producer
        self.captured: list[tuple[Event[Any], Destination]] = []

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real_producer, name)

    def publish(self, body: object, *, headers: dict[str, Any], exchange: Any, **options: Any) -> None:
        if "task" not in headers:
            return  # drop Celery's "task-sent" monitoring event, because the task has not been sent yet

        try:
            content_type, encoding, serialized = serialization.dumps(body, options["serializer"])
            payload = serialized.encode(encoding) if isinstance(serialized, str) else serialized
            if options["compression"]:
                payload, headers["compression"] = compression.compress(payload, options["compression"])

            properties = AmqpProperties(
                content_encoding=encoding,
                priority=options.get("priority"),
                reply_to=options.get("reply_to"),
                headers=headers,
            )
            event_headers = properties.as_header()
        except (EncodeError, TypeError) as error:
            raise SerializationError(
                f"The arguments of {headers['task']} cannot be serialized as {options['serializer']}: {error}.",
                fix="Pass IDs and plain values, not objects.",
            ) from error

        event_headers[CORRELATION_ID] = options[CORRELATION_ID]
        declared = options["declare"] or ()
        queue_names = [entity.name for entity in declared if isinstance(entity, Queue)]
        if queue_names:
            event_headers[QUEUE_HEADER] = queue_names[0]

        event = Event(payload, type=headers["task"], content_type=content_type, headers=event_headers)
        exchange_name = getattr(exchange, "name", exchange)
        destination = Exchange(exchange_name, options["routing_key"] or "")
        self.captured.append((event, destination))


# From events to the broker


class CeleryPublisher(Publisher):
    """Lets a relay publish tasks to any Celery broker, with the application's own connection settings.

    It declares queues as Celery does. Each relay needs its own instance, and only the relay calls its methods.

    On RabbitMQ, a task that reaches no queue is retried. The publisher cannot check this for a broadcast, or for a task
    with the ``x-delay`` header of the delayed message plugin. Prefer ``countdown``, which waits in the outbox.

    Args:
        app: The Celery application.
        events: The URL of a second broker, for events that are not tasks. By default, such events are rejected.
        broker_options: Options for the broker in ``events``, as in `pillarbox.Pillarbox`. Defaults to none.
        timeout: The number of seconds to wait for one response from the broker. Keep this at or below a quarter of
            the relay's ``broker_timeout``. Defaults to 5.

    Raises:
        InvalidUrlError: ``events`` is not a valid broker URL (PB-002).

    Example:
        >>> from celery import Celery
        >>> from pillarbox import relay_for
        >>> app = Celery("shop", broker="memory://", set_as_current=False)
        >>> relay = relay_for("sqlite:///shop.db", CeleryPublisher(app))
    """

    capabilities = PublisherCapabilities(scheme="celery", positions=False, headers=True, one_in_flight_per_key=True)

    def __init__(
        self,
        app: Celery,
        *,
        events: str | None = None,
        broker_options: Mapping[str, Any] | None = None,
        timeout: float = 5.0,
    ) -> None:
        self.event_broker = ResolvedBroker.of(with_options(events, broker_options)) if events else None
        self._timeout = timeout
        self._tasks = _TaskPublisher(app, timeout)
        self._events: _LazyPublisher | None = None
        self._publisher: Publisher = self._tasks
        if self.event_broker and not self.event_broker.is_outbox_database:
            self._pass_events_to(self.event_broker)

    def with_event_broker(self, broker: ResolvedBroker) -> Publisher:
        """Return a copy for one outbox. The relay calls this if ``events`` is ``"database"``.

        Args:
            broker: The database broker in that outbox's database.

        Returns:
            A publisher that is not connected yet.
        """
        publisher = copy(self)
        publisher._pass_events_to(broker)
        return publisher

    def _pass_events_to(self, broker: ResolvedBroker) -> None:
        self._events = _LazyPublisher(broker.publisher(2 * self._timeout))
        self._publisher = Router(self._tasks, self._events, _find_events)

    @property
    def event_publisher(self) -> Publisher:
        """The publisher for ``events``, or this publisher if there is no second broker."""
        return self._events.publisher if self._events else self

    def open(self) -> None:
        """Connect to Celery's broker, or raise BrokerUnavailableError (PB-005).

        If ``events`` names a second broker, this does nothing, and each broker is connected when it is first used.
        The exception is a PostgreSQL database, which must report its schema before the relay can check the broker.
        """
        if self._events is None:
            self._tasks.open()
        elif self.event_broker and self.event_broker.url.lower().startswith("database+postgres"):
            self._events.open()

    def identity(self) -> BrokerIdentity:
        """Identify the broker by its address. Celery reports no cluster ID, so a new address counts as a new broker.

        Returns:
            The identity that the relay compares with the one recorded in the outbox.
        """
        tasks = self._tasks.identity()
        if self._events is None:
            return tasks

        events = self._events.publisher.identity()
        # The namespace of `events` comes last, because connecting may extend it.
        parts = (tasks.namespace, f"events to {BrokerIdentity(events.type, events.addresses)}", events.namespace)
        namespace = ", ".join(part for part in parts if part)
        return tasks._replace(namespace=namespace)

    def close(self) -> None:
        """Close the connections without waiting for Celery's broker."""
        self._publisher.close()

    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        """Publish a batch, one task at a time. A task is confirmed if the transport accepts it without an error.

        Args:
            messages: The messages, in the order in which to publish them.
            unordered: The indexes of the messages that do not have to wait for others with the same key.

        Returns:
            One outcome for each message, in the same order.
        """
        outcomes = self._publisher.publish(messages, unordered)
        if self._events is None or any(map(is_interrupted, outcomes)):  # The relay must first find the cause.
            return outcomes

        # The relay sees the two brokers as one. If one of them is down, report an outage of the destination, so that
        # the relay pauses only the affected destinations and keeps publishing to the other broker.
        narrowed_outcomes = []
        for outcome in outcomes:
            if isinstance(outcome, Unavailable | Unknown) and outcome.scope == "broker":
                outcome = replace(outcome, scope="destination")
            narrowed_outcomes.append(outcome)

        return narrowed_outcomes


class _LazyPublisher(Publisher):
    """Opens a publisher when it is first used."""

    def __init__(self, publisher: Publisher) -> None:
        self.capabilities = publisher.capabilities._replace(pipelining=False)
        self.publisher = publisher
        self._is_open = False

    def open(self) -> None:
        if not self._is_open:
            self.publisher.open()
            self._is_open = True

    def close(self) -> None:
        if self._is_open:
            self._is_open = False
            self.publisher.close()

    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        try:
            self.open()
        except BrokerError as error:
            return [to_unavailable(error)] * len(messages)
        return self.publisher.publish(messages, unordered)


class _TaskPublisher(Publisher):
    """Publishes tasks to Celery's broker, and rejects all other messages."""

    capabilities = CeleryPublisher.capabilities

    def __init__(self, app: Celery, timeout: float) -> None:
        self._app = app
        self._timeout = timeout
        self._connection: Any = None

    def identity(self) -> BrokerIdentity:
        return self._identity

    @cached_property
    def _identity(self) -> BrokerIdentity:
        with self._app.connection_for_write() as connection:  # does not connect
            info = connection.info()

        # If Celery has several failover URLs, they count as one broker, which the first URL identifies.
        address = f"{info['hostname']}:{info['port']}".rpartition("@")[2].lower()
        namespace = f"{info['transport']} virtual host {info['virtual_host']}"
        return BrokerIdentity("celery", (address,), namespace)

    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        return publish_one_by_one(messages, unordered, self._publish_task, self._timeout)

    def open(self) -> None:
        if self._connection is not None:
            return

        timeout_options = ("socket_timeout", "socket_connect_timeout", "read_timeout", "write_timeout")  # Redis, AMQP
        options = {"confirm_publish": True, "max_retries": 0, **dict.fromkeys(timeout_options, self._timeout)}
        connection = self._app.connection_for_write(connect_timeout=self._timeout, transport_options=options)
        try:
            self._connection = connection.ensure_connection(max_retries=0)
        except Exception as error:
            connection.collect()
            error_class = AccessDeniedError if _cause_of(error) == "access-denied" else BrokerUnavailableError
            raise error_class(f"Celery cannot connect to {connection.as_uri()}: {error}") from error

    def close(self) -> None:
        connection = self._connection
        self._connection = None
        if connection is not None:
            connection.collect()

    def _publish_task(self, message: Message) -> Outcome:
        if not _is_task(message):
            reason = "the event is not a Celery task; use CeleryPublisher(app, events=URL) to publish other events"
            return Rejected(reason, scope="event", certain=True)

        headers = json.loads(message.headers or "{}")
        properties = AmqpProperties.read(headers[PROPERTIES])

        declare = []
        if QUEUE_HEADER in headers:
            try:
                declare.append(self._app.amqp.queues[headers[QUEUE_HEADER]])
            except KeyError as error:
                return Rejected(f"task_queues has no queue {error}", scope="route")

        # RabbitMQ also confirms a message that reaches no queue, and Kombu declares a queue only once per connection.
        # Two kinds of task cannot be mandatory. A broadcast declares no queue, and may have no receiver. RabbitMQ's
        # delayed message plugin returns each mandatory message that it delays, and still delivers it later.
        is_delayed_by_exchange = bool(message.destination and properties.headers.get("x-delay"))
        must_reach_queue = bool(declare) and not is_delayed_by_exchange

        self.open()
        connection_errors = (OSError, *self._connection.connection_errors)
        try:
            self._app.amqp.Producer(self._connection, auto_declare=False).publish(
                message.payload,
                exchange=message.destination,
                routing_key=message.routing_key,
                declare=declare,
                mandatory=must_reach_queue,
                content_type=message.content_type,
                content_encoding=properties.content_encoding,
                headers=properties.headers,
                priority=properties.priority or 0,
                correlation_id=headers.get(CORRELATION_ID),
                reply_to=properties.reply_to or "",
                delivery_mode=2,
                timeout=self._timeout,
            )
        except Exception as error:
            self.close()
            if isinstance(error, connection_errors):
                raise

            # For example, the broker is out of memory or read-only. The scope tells the relay that the error affects
            # every message with this exchange and routing key.
            return Rejected(f"{type(error).__name__}: {error}", scope="route", cause=_cause_of(error))

        return Confirmed()


def _cause_of(error: BaseException) -> Cause | None:
    """Classify an error by its AMQP reply code. Kombu may have wrapped the client's error in its own."""
    reply_code = getattr(error, "reply_code", None) or getattr(error.__cause__, "reply_code", None)
    if reply_code == 312:
        return "unroutable"
    if reply_code == 403:
        return "access-denied"
    if reply_code == 404:
        return "destination-missing"
    return None


def _find_events(messages: Sequence[Message]) -> list[int]:
    return [index for index, message in enumerate(messages) if not _is_task(message)]


def _is_task(message: Message) -> bool:
    try:
        headers = json.loads(message.headers or "{}")
        properties = AmqpProperties.read(headers[PROPERTIES])
        return "task" in properties.headers
    except (KeyError, ValueError):
        return False
