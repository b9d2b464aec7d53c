"""From a call of a task to events. Celery itself routes and serialises; only its last step, to the broker, is ours."""

from __future__ import annotations

from collections.abc import Iterator
from contextvars import ContextVar
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from celery import Celery, Signature
from celery.backends.rpc import RPCBackend
from celery.utils.time import maybe_iso8601, maybe_make_aware
from kombu import Queue, compression, serialization
from kombu.exceptions import EncodeError

from pillarbox.errors import ConfigError, SerializationError
from pillarbox.events.destination import Exchange
from pillarbox.events.event import Event
from pillarbox.events.ids import EventIds
from pillarbox.events.message import CORRELATION_ID, AmqpProperties
from pillarbox.outbox.outbox import OutgoingEvent

QUEUE: Final = "celeryQueue"
"""Header: the queue that Celery would have declared before it sent."""

_recorded: ContextVar[list[OutgoingEvent] | None] = ContextVar("pillarbox.celery", default=None)


def record(call: Signature) -> tuple[str, list[OutgoingEvent]]:
    """The id of the result of ``call.apply_async()``, and what that would have sent."""
    for app in (part.app for part in parts_of(call)):
        if app.conf.task_protocol != 2:
            raise ConfigError("The outbox takes tasks in Celery's protocol 2 only.", fix="Leave task_protocol out.")
        if not isinstance(app.send_task, _SendTask):
            app.send_task = _SendTask(app)
    found: list[OutgoingEvent] = []
    token = _recorded.set(found)
    try:
        return call.apply_async().id, found
    finally:
        _recorded.reset(token)


def parts_of(call: Signature) -> Iterator[Signature]:
    """The call, and every signature in its chains, groups and chords."""
    yield call
    tasks = getattr(call, "tasks", ())
    for part in (*([tasks] if isinstance(tasks, Signature) else tasks), getattr(call, "body", None)):
        if isinstance(part, Signature):
            yield from parts_of(part)


class _SendTask:
    """Stands before an application's ``send_task``, and does nothing outside of :func:`record`.

    ``apply_async(producer=…)`` would not do: chains and chords drop that argument, and send at once.
    """

    def __init__(self, app: Celery) -> None:
        self._app = app
        self._send = app.send_task
        self._ids = EventIds()

    def __call__(self, *args: Any, **options: Any) -> Any:
        found = _recorded.get()
        if found is None:
            return self._send(*args, **options)
        event_id, due = self._ids.new(), self._due(options.pop("countdown", None), options.pop("eta", None))
        # A task id that is given may come twice, or be no UUID: it cannot be the event's.
        options["task_id"] = options.get("task_id") or str(event_id)
        headers = {"eta": due and due.isoformat(), "ignore_result": options.get("ignore_result")}
        options["headers"] = headers | (options.get("headers") or {})
        if not isinstance(self._app.backend, RPCBackend):  # which has to declare its queue for the answer now
            options["ignore_result"] = True  # or Redis is asked for it now, and may be away; workers read the header
        options.pop("connection", None)
        with self._app.producer_or_acquire(options.pop("producer", None)) as real:
            producer = _Producer(real)
            result = self._send(*args, producer=producer, **options)
        found.extend(OutgoingEvent(replace(one.event, id=event_id), one.to, due) for one in producer.kept)
        return result

    def _due(self, countdown: float | None, eta: datetime | str | None) -> datetime | None:
        if countdown:
            return datetime.now(UTC) + timedelta(seconds=countdown)
        return maybe_make_aware(maybe_iso8601(eta), self._app.timezone) if eta else None


class _Producer:
    """A producer of kombu that keeps what it is to publish."""

    def __init__(self, real: Any) -> None:
        self._real = real
        self.kept: list[OutgoingEvent] = []

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def publish(self, body: object, *, headers: dict[str, Any], exchange: Any, **options: Any) -> None:
        if "task" not in headers:
            return  # "task-sent" for monitors, which is not true yet
        try:
            content_type, encoding, written = serialization.dumps(body, options["serializer"])
            payload = written.encode(encoding) if isinstance(written, str) else written
            if options["compression"]:
                payload, headers["compression"] = compression.compress(payload, options["compression"])
            own = AmqpProperties(encoding, options.get("priority"), options.get("reply_to"), headers).as_header()
        except (EncodeError, TypeError) as error:
            raise SerializationError(
                f"The call of {headers['task']} cannot be written by {options['serializer']}: {error}.",
                fix="Pass ids and plain values, not objects.",
            ) from error
        own[CORRELATION_ID] = options[CORRELATION_ID]
        if queues := [one.name for one in options["declare"] or () if isinstance(one, Queue)]:
            own[QUEUE] = queues[0]
        event = Event(payload, type=headers["task"], content_type=content_type, headers=own)
        to = Exchange(getattr(exchange, "name", exchange), options["routing_key"] or "")
        self.kept.append(OutgoingEvent(event, to))
