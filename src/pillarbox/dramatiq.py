"""Dramatiq: messages that are sent exactly if their transaction commits, and applied once.

See docs/frameworks/celery.md.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Coroutine, Sequence
from datetime import UTC, datetime, timedelta
from inspect import unwrap
from typing import Any, Final, overload
from uuid import UUID

from pillarbox.brokers.ordering import publish_one_by_one
from pillarbox.brokers.publishing import BrokerIdentity, Confirmed, Outcome, PublisherCapabilities, Rejected
from pillarbox.brokers.registry import importing
from pillarbox.consumer.once import Function, OnceHandler, Sessions, check_function
from pillarbox.db.sessions import AsyncTarget, Target
from pillarbox.errors import InvalidConsumerError, InvalidEventError, SerializationError
from pillarbox.events.codec import JSON
from pillarbox.events.destination import Exchange
from pillarbox.events.event import Event
from pillarbox.events.ids import storable_id
from pillarbox.events.message import AmqpProperties, Message
from pillarbox.inbox.inbox import Inbox
from pillarbox.outbox import Outbox
from pillarbox.outbox.outbox import OutgoingEvent, run_in_session

with importing("dramatiq"):
    import dramatiq
    from dramatiq.middleware import CurrentMessage, MiddlewareError

_BATCH_SECONDS: Final = 5.0

Sendable = dramatiq.Actor[..., Any] | dramatiq.Message[Any] | dramatiq.pipeline


class _Setup(CurrentMessage):
    def __init__(self, sessions: Sessions | None, outbox: Outbox) -> None:
        self.sessions = sessions
        self.outbox = outbox


def configure(broker: dramatiq.Broker, sessions: Sessions | None = None, *, outbox: Outbox | None = None) -> None:
    """Add the middleware that ``send`` and ``@once`` need to the broker of ``dramatiq.set_broker``."""
    broker.add_middleware(_Setup(sessions, outbox or Outbox()))


def _setup() -> _Setup:
    for one in reversed(dramatiq.get_broker().middleware):
        if isinstance(one, _Setup):
            return one
    raise InvalidConsumerError(
        "Dramatiq's broker does not know Pillarbox.",
        fix="Call pillarbox.dramatiq.configure(broker, sessions) beside dramatiq.set_broker(broker).",
    )


@overload
def send(session: Target, actor: Sendable, /, *args: Any, **kwargs: Any) -> str: ...
@overload
def send(session: AsyncTarget, actor: Sendable, /, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, str]: ...
def send(session: Target | AsyncTarget, actor: Sendable, /, *args: Any, **kwargs: Any) -> Any:
    """``actor.send(*args, **kwargs)`` in the transaction of ``session``; returns the message's id. Async: await it.

    It also takes a pipeline, or ``actor.message_with_options(args=…, delay=…)``. Raises like :meth:`.Outbox.add`.
    """
    if isinstance(actor, dramatiq.Actor):
        message = actor.message(*args, **kwargs)
    elif isinstance(actor, (dramatiq.Message, dramatiq.pipeline)) and not (args or kwargs):
        message = actor if isinstance(actor, dramatiq.Message) else actor.messages[0]
    else:
        raise InvalidEventError(
            f"send() takes an actor with its arguments, or a message or pipeline without; got {type(actor).__name__}.",
            fix="Write send(session, actor, *args).",
        )
    outbox, (event, to, due) = _setup().outbox, _outgoing(message)
    return run_in_session(session, "send()", lambda sync: str(outbox.add(sync, event, to, available_at=due).id))


def _outgoing(message: dramatiq.Message[Any]) -> OutgoingEvent:
    due = None
    if delay := message.options.get("delay"):
        due = datetime.now(UTC) + (delay if isinstance(delay, timedelta) else timedelta(milliseconds=delay))
        message = message.copy(options={"delay": None})
    try:
        body = message.encode()
    except (TypeError, ValueError) as error:
        raise SerializationError(
            f"The call of {message.actor_name} cannot be written: {error}.",
            fix="Pass ids and plain values, not objects.",
        ) from error
    priority = message.options.get("broker_priority")
    event = Event(
        body,
        id=UUID(message.message_id),
        type=message.actor_name,
        content_type=JSON if isinstance(dramatiq.get_encoder(), dramatiq.JSONEncoder) else "application/octet-stream",
        headers=None if priority is None else AmqpProperties(priority=priority).as_header(),
    )
    return OutgoingEvent(event, Exchange("", message.queue_name), due)


def once(consumer: str, sessions: Sessions | None = None) -> Callable[[Function], Function]:
    """Below ``@actor``: run it in a transaction, once for each message id. A parameter ``session`` is given that one.

    Whatever it raises rolls back, the mark too: a retry runs. A duplicate returns None.
    """
    inbox = Inbox(consumer)

    def decorate(function: Function) -> Function:
        check_function(function)
        handler = OnceHandler(inbox, function)

        def run(*args: Any, **kwargs: Any) -> Any:
            setup = _setup()
            message = setup.get_current_message()
            # Called as a plain function, perhaps by another actor, it has no id.
            ids = [storable_id(str(message.message_id))] if message and _is_for(message.actor_name, function) else []
            with handler.open(sessions or setup.sessions) as session, handler.transaction(session, ids) as new:
                result = handler.call(session, args, kwargs) if new == ids else None
                if message and ids and result is not None:
                    _check_not_piped(message)
                return result

        return handler.dress(run)

    return decorate


def _check_not_piped(message: dramatiq.Message[Any]) -> None:
    if target := message.options.get("pipe_target"):
        options = dramatiq.get_broker().get_actor(message.actor_name).options
        if not (target["options"].get("pipe_ignore") or options.get("pipe_ignore")):
            raise InvalidConsumerError(
                f"{message.actor_name} passes its result down a pipeline, and after a crash nothing would remember it.",
                fix="Return nothing, and send(session, next_actor, result) in the actor.",
            )


def _is_for(actor_name: str, function: Function) -> bool:
    """Whether the function is that actor's. Where a decorator hides whose it is, it counts as such."""
    owners = [name for name, actor in dramatiq.get_broker().actors.items() if unwrap(actor.fn) is unwrap(function)]
    return not owners or actor_name in owners


class DramatiqPublisher:
    """The broker of a relay, for Redis: ``relay_for(engine, DramatiqPublisher(broker))``. It refuses other events.

    Its time-outs are those of the broker's client.

    >>> from dramatiq.brokers.stub import StubBroker
    >>> DramatiqPublisher(StubBroker()).capabilities.scheme
    'dramatiq'
    """

    capabilities = PublisherCapabilities(scheme="dramatiq", positions=False, headers=False, one_in_flight_per_key=True)

    def __init__(self, broker: dramatiq.Broker) -> None:
        self._broker = broker

    def open(self) -> None:
        """Nothing: the broker connects when it is used."""

    def identity(self) -> BrokerIdentity:
        """See ports.IdentifiablePublisher. A broker other than Redis is identified only by its type."""
        pool = getattr(getattr(self._broker, "client", None), "connection_pool", None)
        options = getattr(pool, "connection_kwargs", {})
        if "host" not in options:
            return BrokerIdentity("dramatiq")
        address = f"{options['host']}:{options.get('port', 6379)}".lower()
        return BrokerIdentity("dramatiq", (address,), f"database {options.get('db', 0)}")

    def close(self) -> None:
        """Nothing: the broker is the application's."""

    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        """Enqueue one after the other."""
        return publish_one_by_one(messages, unordered, self._send, _BATCH_SECONDS)

    def _send(self, message: Message) -> Outcome:
        try:
            decoded = dramatiq.Message.decode(message.payload)
        except dramatiq.DecodeError:
            return Rejected("it is no message of Dramatiq's: other events need an outbox of their own", permanent=True)
        try:
            self._broker.enqueue(decoded)
        except MiddlewareError as error:  # about this message only: as an outage, it would stop all other messages too
            return Rejected(f"a middleware refused it: {type(error).__name__}: {error}", permanent=False)
        return Confirmed()


__all__ = ["DramatiqPublisher", "configure", "once", "send"]
