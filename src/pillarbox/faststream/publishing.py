"""``broker.publish``, but in a transaction."""

from __future__ import annotations

import sys
from collections.abc import Coroutine, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from typing import Any, Final, TypedDict, Unpack, overload
from uuid import uuid4

from pillarbox.db.sessions import AsyncTarget, Target
from pillarbox.errors import UndeclaredEventTypeError
from pillarbox.events.codec import JSON
from pillarbox.events.destination import Destination, Exchange, To
from pillarbox.events.event import Event
from pillarbox.events.message import CORRELATION_ID
from pillarbox.events.types import declared_type
from pillarbox.outbox import Outbox, Queued
from pillarbox.outbox.outbox import run_in_session

_TRACE: Final = ("traceparent", "tracestate", "baggage")


class _Options(TypedDict, total=False):
    key: str | None
    headers: Mapping[str, str] | None
    correlation_id: str | None
    available_at: datetime | None


class BrokerOutbox:
    """Writes messages for the subscribers of ``broker``, which need not be connected, to ``outbox`` or ``Outbox()``.

    >>> from faststream.nats import NatsBroker
    >>> outbox = BrokerOutbox(NatsBroker())
    """

    def __init__(self, broker: Any, outbox: Outbox | None = None) -> None:
        self._broker = broker
        self._outbox = outbox or Outbox()

    @overload
    def publish(
        self, message: object, to: To | None = None, *, session: Target, **options: Unpack[_Options]
    ) -> Queued: ...
    @overload
    def publish(
        self, message: object, to: To | None = None, *, session: AsyncTarget, **options: Unpack[_Options]
    ) -> Coroutine[Any, Any, Queued]: ...
    def publish(
        self,
        message: object,
        to: To | None = None,
        *,
        session: Target | AsyncTarget,
        key: str | None = None,
        headers: Mapping[str, str] | None = None,
        correlation_id: str | None = None,
        available_at: datetime | None = None,
    ) -> Any:
        """Write a model, JSON data, text, bytes or an Event in the transaction of ``session``. Async: await it.

        A name in ``to`` is what it is to FastStream: a topic, a subject, on RabbitMQ a queue. Correlation id and trace
        are those of the message that is being handled. Raises like :meth:`.Outbox.add`.
        """
        event = message if isinstance(message, Event) else _event(message)
        own = {"content-type": event.content_type or JSON, **self._cause(), **(event.headers or {}), **(headers or {})}
        if correlation_id:
            own[CORRELATION_ID] = correlation_id
        event = replace(event, headers=own, key=event.key if key is None else key)
        if to and hasattr(self._broker, "declare_queue"):  # RabbitBroker, whose client may not be installed
            to = _as_queues(to)
        return run_in_session(
            session, "publish()", lambda sync: self._outbox.add(sync, event, to, available_at=available_at)
        )

    def _cause(self) -> dict[str, str]:
        handled = self._broker.context.get_local("message")
        found = {CORRELATION_ID: handled.correlation_id if handled else str(uuid4())}
        if handled:
            found.update({name: handled.headers[name] for name in _TRACE if name in handled.headers})
        if "opentelemetry.trace" in sys.modules:  # else there is no span
            from opentelemetry.propagate import inject

            inject(found)
        return found


def _event(message: object) -> Event[Any]:
    with suppress(UndeclaredEventTypeError):
        declared_type(type(message))
        return Event(message)
    name = type(message).__name__
    if isinstance(message, str):
        return Event(message.encode(), type=name, content_type="text/plain")
    return Event(message, type=name, content_type="application/octet-stream" if isinstance(message, bytes) else None)


def _as_queues(to: To) -> To:
    from faststream.rabbit import RabbitQueue

    each: Sequence[Any] = [to] if isinstance(to, (str, Destination)) or not isinstance(to, Sequence) else to
    names = [one.name if isinstance(one, RabbitQueue) else one for one in each]
    return [Exchange("", one) if isinstance(one, str) else one for one in names]
