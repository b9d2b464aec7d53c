"""A consumer's handlers by event type, and how a delivered message becomes calls of them."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.consumer.handler_signature import HandlerKind, Signature, read_signature
from pillarbox.consumer.received import Received, receive
from pillarbox.consumer.settings import MessageAction
from pillarbox.errors import (
    DeserializationError,
    DuplicateEventTypeError,
    InvalidHandlerError,
    UndeclaredEventTypeError,
)
from pillarbox.events.codec import find_decoding_problem, is_json
from pillarbox.events.limits import check_name
from pillarbox.events.message import Message, from_wire
from pillarbox.events.types import EventType, declared_type
from pillarbox.logs import get_logger

_log = get_logger("pillarbox.consumer")

_MAX_TYPES_LOGGED: Final = 1_000
_FATES: Final[Mapping[MessageAction, tuple[int, str]]] = {
    "skip": (logging.INFO, "such events are skipped"),
    "dead_letter": (
        logging.WARNING,
        "such events are set aside; if it is to leave them to others, say on_unknown_type='skip'",
    ),
    "raise": (logging.ERROR, "that ends it"),
}


class Handler(NamedTuple):
    """One registered function. ``into`` is what the payload is decoded into: a type, or Any for plain JSON.

    ``many``: it takes a list of events.
    """

    function: Callable[..., object]
    event_type: str
    into: Any
    signature: Signature
    many: bool = False

    @property
    def name(self) -> str:
        """What logs call it."""
        return str(getattr(self.function, "__qualname__", None) or repr(self.function))

    def at(self, events: Sequence[Received[Any]]) -> str:
        """What logs call one call of it."""
        more = f" and {len(events) - 1} more" if len(events) > 1 else ""
        return f"{self.name!r} (event {events[0].id}{more})"

    @property
    def declared(self) -> EventType | None:
        """What its payload class says of itself; None where it takes bytes, plain JSON or a class without a type."""
        try:
            return declared_type(self.into) if isinstance(self.into, type) else None
        except UndeclaredEventTypeError:
            return None

    def call(self, events: Sequence[Received[Any]], session: object, connection: Callable[[], object]) -> object:
        """Run the function inside the open transaction: once with all events if it takes many, else with the one."""
        filled: dict[str, object] = {"session": session}
        if self.many:
            filled["events"] = list(events)
        else:
            (filled["event"],) = events
        if any(fill == "connection" for _, fill in self.signature.fills):
            filled["connection"] = connection()
        positional = [filled[fill] for name, fill in self.signature.fills if name in self.signature.positional]
        named = {name: filled[fill] for name, fill in self.signature.fills if name not in self.signature.positional}
        return self.function(*positional, **named)


def make_handler(
    what: type | str, function: Callable[..., object], local_names: Mapping[str, Any], kind: HandlerKind = HandlerKind()
) -> Handler:
    """Check ``function`` and tie it to the event type ``what`` (an ``@event_type`` class or a name).

    Raises InvalidHandlerError (PB-040), also where the annotated payload class belongs to another event type.
    """
    if not callable(function):
        raise InvalidHandlerError(
            f"on({what!r}) decorates a function, not a {type(function).__name__}.", fix="Use it above def."
        )
    event_type = event_type_name(what)
    signature = read_signature(function, local_names, kind)
    into = signature.payload
    if into is None:
        into = Any if isinstance(what, str) else what
    handler = Handler(function, event_type, into, signature, kind.many)
    if handler.declared is not None and handler.declared.name != event_type:
        raise InvalidHandlerError(
            f"The handler {handler.name!r} is registered for {event_type!r} but takes a payload of "
            f"{handler.declared.name!r}.",
            fix="Register it for the type that it takes.",
        )
    if into is not bytes and (reason := find_decoding_problem(into)):
        raise InvalidHandlerError(
            f"The handler {handler.name!r} takes a payload that no body can be decoded into: {reason}.",
            fix="Change that type (a union needs tagged members, see msgspec), or take Received[Any] and decode there.",
        )
    return handler


def event_type_name(what: type | str) -> str:
    """The event type's name on the wire; UndeclaredEventTypeError (PB-015) for a class that has none."""
    return check_name("event type", what) if isinstance(what, str) else declared_type(what).name


class HandlerRegistry:
    """The handlers of one consumer, by event type, in the order of their registration."""

    def __init__(self) -> None:
        self._by_type: dict[str, tuple[Handler, ...]] = {}
        self._classes: dict[EventType, type] = {}
        self._session: type[Any] | None = None
        self._told: set[str] = set()

    def add(self, handler: Handler) -> None:
        """Append ``handler`` to those of its type; they share one mark and one transaction.

        Raises InvalidHandlerError (PB-040) when it asks for another kind of session than the others; DuplicateEventTypeError (PB-053)
        for a second class of one type and version: which of them says what the payload is would depend on the handler,
        and an upcaster of the one would not lift for the other.
        """
        declared = handler.declared
        if declared is not None:
            known = self._classes.setdefault(declared, handler.into)
            if known is not handler.into:
                raise DuplicateEventTypeError(
                    f"Version {declared.version} of {declared.name!r} is {_full_name(known)} already, and the handler "
                    f"{handler.name!r} takes {_full_name(handler.into)}."
                )
        self._agree_on_session(handler)
        self._by_type[handler.event_type] = (*self._by_type.get(handler.event_type, ()), handler)

    def _agree_on_session(self, handler: Handler) -> None:
        known, wanted = self._session, handler.signature.session
        if known is None or wanted is None:
            self._session = known or wanted
        elif issubclass(wanted, known):
            self._session = wanted
        elif not issubclass(known, wanted):
            raise InvalidHandlerError(
                f"The handler {handler.name!r} takes a {wanted.__qualname__}, another one of this consumer a "
                f"{known.__qualname__}; handlers share their session.",
                fix="Annotate both with one of the two, or with sqlalchemy.orm.Session.",
            )

    def of(self, event_type: str) -> tuple[Handler, ...]:
        """The handlers of a type, in order; none for a type that nobody registered."""
        return self._by_type.get(event_type, ())

    def note_unhandled(self, event_type: str, consumer: str, policy: MessageAction) -> None:
        """Log, once per type, what becomes of events of it."""
        if event_type not in self._told and len(self._told) < _MAX_TYPES_LOGGED:
            self._told.add(event_type)
            level, fate = _FATES[policy]
            _log.log(level, "consumer %s has no handler for %r: %s", consumer, event_type, fate)

    def __iter__(self) -> Iterator[str]:
        return iter(self._by_type)

    def __len__(self) -> int:
        return len(self._by_type)


def _full_name(cls: type) -> str:
    """A class so that two of one name are told apart."""
    return f"{cls.__module__}.{cls.__qualname__}"


# From a message to calls ----------------------------------------------------------------------------------------------


class ForeignMessage(DeserializationError):
    """No event: without id or type, of another content type, or no JSON where JSON was said."""


class Prepared(NamedTuple):
    """An event whose payload is decoded for each of its handlers."""

    event_id: str
    event_type: str
    source: str
    calls: tuple[tuple[Handler, Received[Any]], ...]
    key: str | None = None

    @property
    def ordering_key(self) -> tuple[str, str] | None:
        """Events of the same one keep their order; None: of no other."""
        return None if self.key is None else (self.source, self.key)

    def __str__(self) -> str:
        return f"event {self.event_id} ({self.event_type}) of {self.source!r}"


class Unhandled(NamedTuple):
    """An event of a type that this consumer has no handler for."""

    event_id: str
    event_type: str


def prepare(incoming: IncomingMessage, registry: HandlerRegistry) -> Prepared | Unhandled:
    """Identify and decode; raises DeserializationError (PB-016) for what no retry can mend, ForeignMessage for no event."""
    try:
        message = from_wire(incoming.headers, incoming.body, source=incoming.source, key=incoming.key)
    except DeserializationError as error:
        raise _foreign(error) from error
    handlers = registry.of(message.event_type)
    if not handlers:
        return Unhandled(message.event_id, message.event_type)
    try:
        calls = tuple((one, receive(message, one.into, redelivered=incoming.redelivered)) for one in handlers)
    except DeserializationError as error:
        if _is_other_format(message):
            raise _foreign(error) from error
        raise
    return Prepared(message.event_id, message.event_type, incoming.source, calls, incoming.key)


def _is_other_format(message: Message) -> bool:
    """No JSON; an event whose JSON does not fit the declared type is ours, and a mistake."""
    if not is_json(message.content_type):
        return True
    try:
        json.loads(message.payload)
    except (ValueError, RecursionError):  # nested too deeply to be read
        return True
    return False


def _foreign(error: DeserializationError) -> ForeignMessage:
    return ForeignMessage(error.message, fix=error.how_to_fix)
