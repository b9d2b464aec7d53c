"""Register handlers, check their signatures, and match each message to its handlers.

Signatures are checked at registration, so that a mistake is reported at import time and not at the first event.
"""

from __future__ import annotations

import inspect
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from functools import partial
from types import SimpleNamespace
from typing import Any, Final, Literal, NamedTuple, cast, get_args, get_origin, get_type_hints

import msgspec
from sqlalchemy.engine import Connection
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession
from sqlalchemy.orm import Session

from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.core.consumer.handling.decoding import FailedEvent, MalformedMessageError, Received, make_received
from pillarbox.core.consumer.handling.event_isolation import EXIT_ERRORS, await_without_exit, to_handler_error
from pillarbox.core.consumer.handling.middleware import (
    HandlerCall,
    Middleware,
    run_async_in_middleware,
    run_in_middleware,
)
from pillarbox.core.consumer.handling.parsing import MessageParser
from pillarbox.core.consumer.handling.succeeded_handlers import identify_handlers
from pillarbox.core.consumer.jobs import Mode
from pillarbox.errors import (
    DeserializationError,
    DuplicateEventTypeError,
    InvalidHandlerError,
    UnknownEventTypeError,
)
from pillarbox.events.cloudevents import to_plain
from pillarbox.events.codec import find_decoding_problem, is_json
from pillarbox.events.limits import check_name
from pillarbox.events.message import TYPE, Message, from_wire
from pillarbox.events.types import EventType, declared_type, find_codec, find_declared_type
from pillarbox.support.introspection import signature_of

Role = Literal["event", "events", "session", "connection"]
"""Which value the consumer passes to a handler's parameter. ``"events"`` is the list that a batch handler takes."""

HandlerArgument = Received[Any] | FailedEvent

_ATOMIC: Final = Mode()


class HandlerKind(NamedTuple):
    """Whether a handler must be ``async def``, whether it takes a list of events, and the class of its events."""

    asynchronous: bool = False
    batched: bool = False
    event_class: type[Any] = Received

    @property
    def event_annotation(self) -> str:
        """The expected annotation of the event parameter, for error messages."""
        if self.event_class is not Received:
            return self.event_class.__name__
        return "list[Received[T]]" if self.batched else "Received[T]"

    @property
    def session_annotations(self) -> str:
        """The possible annotations of the session parameter, for error messages."""
        if self.asynchronous:
            return "AsyncSession or AsyncConnection"
        return "sqlalchemy.orm.Session or sqlalchemy.Connection"


class HandlerSignature(NamedTuple):
    """How to call a handler.

    Attributes:
        roles: The name and role of each parameter that the consumer supplies.
        payload_type: The ``T`` of ``Received[T]``, or None for plain ``Received``.
        positional_only: The names of the parameters that cannot be passed by keyword.
        session_class: The subclass of Session or AsyncSession that the handler requires, if any.
    """

    roles: tuple[tuple[str, Role], ...]
    payload_type: Any | None
    positional_only: frozenset[str]
    session_class: type[Any] | None = None


class Handler(NamedTuple):
    """A registered function.

    If ``payload_type`` is ``Any``, payloads are plain JSON data. If ``batched``, the function takes a list of events.
    If ``atomic``, it runs in the transaction that writes the inbox record. ``id`` is unique for its event type.
    """

    function: Callable[..., object]
    event_type: str
    payload_type: Any
    signature: HandlerSignature
    batched: bool = False
    atomic: bool = True
    middleware: Sequence[Middleware] = ()
    id: str = ""

    @property
    def name(self) -> str:
        return _function_name(self.function)

    def describe_call(self, events: Sequence[HandlerArgument]) -> str:
        """Return the function's name and the event's ID, for logs and error messages."""
        more = f" and {len(events) - 1} more" if len(events) > 1 else ""
        return f"{self.name!r} (event {events[0].id}{more})"

    def call(
        self,
        events: Sequence[Any],
        session: Any,
        get_connection: Callable[[], object],
        *,
        asynchronous: bool = False,
    ) -> object:
        """Call the function. Unless the handler is batched, ``events`` must contain exactly one event.

        With ``asynchronous``, the function returns a coroutine, and so does this method.
        """
        roles, positional_only = self.signature.roles, self.signature.positional_only
        values: dict[str, object] = {"session": session}
        if self.batched:
            values["events"] = list(events)
        else:
            (values["event"],) = events
        if any(role == "connection" for _, role in roles):
            values["connection"] = get_connection()
        args = [values[role] for name, role in roles if name in positional_only]
        kwargs = {name: values[role] for name, role in roles if name not in positional_only}
        call = partial(self.function, *args, **kwargs)
        try:
            run: Any = run_async_in_middleware if asynchronous else run_in_middleware
            result = run(self.middleware, HandlerCall(self.name, events, session), call) if self.middleware else call()
        except EXIT_ERRORS as error:
            raise to_handler_error(self.name, error) from error
        return await_without_exit(result, self.name) if inspect.iscoroutine(result) else result


class HandlerRegistry:
    """The handlers of one consumer, by event type and in order of registration.

    Args:
        share_transactions: Whether events may share a transaction even if their type has no batch handler.

    Attributes:
        has_task: For a consumer of tasks, returns whether this process has the task with the given name.
        ignored: The names and patterns that were passed to `Consumer.ignore`.
    """

    def __init__(self, *, share_transactions: bool = False) -> None:
        self._share_transactions = share_transactions
        self.middleware: list[Middleware] = []
        self.parser = MessageParser()
        self.all_atomic = True
        self.any_batched = False
        self._common_mode: Mode | None = _ATOMIC
        self._modes: dict[str, Mode] = {}
        self.dead_letter_callback: Handler | None = None
        self.has_task: Callable[[str], bool] | None = None
        self.ignored: tuple[str, ...] = ()
        self._by_type: dict[str, tuple[Handler, ...]] = {}
        self._payload_classes: dict[EventType, type] = {}
        self._session_class: type[Any] | None = None

    def add(self, handler: Handler) -> None:
        """Add a handler. If any handler of an event needs a transaction, it stays open while all of them run.

        Raises:
            InvalidHandlerError: The handler's session class is incompatible with that of other handlers (PB-040).
            DuplicateEventTypeError: Another class has the same event type and version (PB-053). The two classes
                could have different fields, and different upcasters (functions that convert older payloads).
        """
        declared = find_declared_type(handler.payload_type)
        if declared is not None:
            existing = self._payload_classes.setdefault(declared, handler.payload_type)
            if existing is not handler.payload_type:
                raise DuplicateEventTypeError(
                    f"Version {declared.version} of {declared.name!r} is already declared by {_full_name(existing)}, "
                    f"but the handler {handler.name!r} takes {_full_name(handler.payload_type)}."
                )
        self._update_session_class(handler)
        handlers = (*self.for_type(handler.event_type), handler._replace(middleware=self.middleware))
        ids = identify_handlers([each.function for each in handlers])
        self._by_type[handler.event_type] = tuple(each._replace(id=ids[index]) for index, each in enumerate(handlers))
        atomic = any(each.atomic for each in handlers)
        shares_batch = any(each.batched for each in handlers) or (atomic and self._share_transactions)
        self._modes[handler.event_type] = Mode(atomic, shares_batch)
        self.any_batched |= handler.batched
        modes = set(self._modes.values())
        self.all_atomic = all(mode.atomic for mode in modes)
        self._common_mode = modes.pop() if self.all_atomic and len(modes) == 1 else None

    @property
    def any_atomic(self) -> bool:
        return any(mode.atomic for mode in self._modes.values())

    @property
    def any_batch_without_transaction(self) -> bool:
        return Mode(atomic=False, shares_batch=True) in self._modes.values()

    def mode_of(self, incoming: IncomingMessage) -> Mode:
        """Return how a message's handlers run. This reads only the message's headers."""
        if self._common_mode is not None:
            return self._common_mode
        event_type = incoming.headers.get(TYPE) or to_plain(incoming.headers).get(TYPE, "")
        return self._modes.get(event_type, _ATOMIC)

    def _update_session_class(self, handler: Handler) -> None:
        """Keep the most specific Session subclass that any handler requires, because handlers share their session."""
        current, required = self._session_class, handler.signature.session_class
        if current is None or required is None:
            self._session_class = current or required
        elif issubclass(required, current):
            self._session_class = required
        elif not issubclass(current, required):
            raise InvalidHandlerError(
                f"The handler {handler.name!r} takes the session class {required.__qualname__}, but another handler "
                f"takes {current.__qualname__}. The handlers of a consumer share their session.",
                fix="Annotate both with the same class, or with sqlalchemy.orm.Session.",
            )

    def for_type(self, event_type: str) -> tuple[Handler, ...]:
        return self._by_type.get(event_type, ())

    def can_handle(self, name: str) -> bool:
        """Return whether this process has a handler for the event type or task."""
        return name in self._by_type or bool(self.has_task and self.has_task(name))

    def ignores(self, name: str, *, had_handler: bool) -> bool:
        """Return whether the name is listed. Patterns match neither a task nor a type that has had a handler."""
        patterns = () if had_handler or self.has_task else (each for each in self.ignored if "*" in each)
        return name in self.ignored or any(fnmatchcase(name, pattern) for pattern in patterns)

    def __iter__(self) -> Iterator[str]:
        return iter(self._by_type)

    def __len__(self) -> int:
        return len(self._by_type)


def _function_name(function: object) -> str:
    return str(getattr(function, "__qualname__", None) or repr(function))


def _routine_of(function: Callable[..., object]) -> object:
    return function if inspect.isroutine(function) else getattr(function, "__call__", function)  # noqa: B004


def is_async_function(function: Callable[..., object]) -> bool:
    return inspect.iscoroutinefunction(_routine_of(function))


def _full_name(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"


# Matching a message to its handlers


class UnknownTaskError(UnknownEventTypeError):
    """This process does not have the task ``name``. The consumer treats it like an unknown event type."""

    def __init__(self, name: str) -> None:
        super().__init__(f"{name[:200]!r} is not a task that this process has imported.")
        self.name = name


class DecodedEvent(msgspec.Struct):
    """An event that is ready for its handlers. ``calls`` pairs each handler with that handler's argument.

    ``source`` is the topic or queue that delivered the event. ``hold_hashes`` identify the holds that prevent the event
    from running: first the one for its own ID, then the one for its key. A claimed event has none.
    ``succeeded_handlers`` has the IDs of the handlers to skip (see ``succeeded_handlers.py``).
    """

    event_id: str
    event_type: str
    source: str
    calls: Sequence[tuple[Handler, Received[Any]]]
    key: str | None = None
    atomic: bool = True
    hold_hashes: tuple[int, ...] = ()
    succeeded_handlers: set[str] = set()

    @property
    def ordering_key(self) -> tuple[str, str] | None:
        """``(source, key)``, or None if there is no key. Events with the same ordering key must be handled in order."""
        return None if self.key is None else (self.source, self.key)

    def __str__(self) -> str:
        return f"event {self.event_id} ({self.event_type}) of {self.source!r}"


class Unhandled(NamedTuple):
    """An event whose type has no handler in this consumer."""

    event_id: str
    event_type: str


def decode_message(incoming: IncomingMessage, registry: HandlerRegistry, attempt: int = 1) -> DecodedEvent | Unhandled:
    """Find the handlers for a message and decode its payload for each of them.

    Raises:
        MalformedMessageError: The message is not an event.
        DeserializationError: The payload is valid JSON but does not match a handler's type (PB-016).
    """
    incoming = registry.parser.prepare(incoming)
    try:
        message = from_wire(incoming.headers, incoming.body, source=incoming.source, key=incoming.key)
    except DeserializationError as error:
        raise MalformedMessageError(error.message, fix=error.fix) from error
    handlers = registry.for_type(message.event_type)
    if not handlers:
        return Unhandled(message.event_id, message.event_type)
    calls = []
    try:
        for handler in handlers:
            event = make_received(message, handler.payload_type, redelivered=incoming.redelivered, attempt=attempt)
            calls.append((handler, event))
    except DeserializationError as error:
        if not _has_json_body(message) and not any(find_codec(handler.payload_type) for handler in handlers):
            raise MalformedMessageError(error.message, fix=error.fix) from error
        raise
    atomic = registry.all_atomic or registry.mode_of(incoming).atomic
    return DecodedEvent(message.event_id, message.event_type, incoming.source, calls, incoming.key, atomic)


def _has_json_body(message: Message) -> bool:
    if not is_json(message.content_type):
        return False
    try:
        json.loads(message.payload)
    except (ValueError, RecursionError):  # RecursionError: nested too deeply to parse
        return False
    return True


# Checking a handler at registration


def make_handler(
    event_type: type | str,
    function: Callable[..., object],
    local_names: Mapping[str, Any],
    kind: HandlerKind = HandlerKind(),
    *,
    atomic: bool | None = None,
) -> Handler:
    """Check a function and create its ``Handler``. ``local_names`` are the variables of the scope that defines it.

    If ``atomic`` is None, the handler runs in a transaction if it takes a session or a connection.

    Raises:
        InvalidHandlerError: A parameter cannot be supplied, or the payload class is not for ``event_type`` (PB-040).
    """
    if not callable(function):
        raise InvalidHandlerError(
            f"on({event_type!r}) must decorate a function, got {type(function).__name__}.",
            fix="Put the decorator directly above a function definition.",
        )
    type_name = event_type_name(event_type)
    signature = _SignatureReader(function, local_names, kind).read()
    payload_type = signature.payload_type
    if payload_type is None:
        payload_type = Any if isinstance(event_type, str) else event_type
    takes_session = len(signature.roles) > 1
    handler = Handler(function, type_name, payload_type, signature, kind.batched, takes_session or bool(atomic))
    if takes_session and atomic is False:
        raise InvalidHandlerError(
            f"The handler {handler.name!r} has atomic=False, but takes a session or connection.",
            fix="Remove that parameter, or remove atomic=False.",
        )
    if (declared := find_declared_type(handler.payload_type)) is not None and declared.name != type_name:
        raise InvalidHandlerError(
            f"The handler {handler.name!r} is registered for {type_name!r} but takes a payload of {declared.name!r}.",
            fix="Register it for the event type of its payload.",
        )
    if payload_type is not bytes and not find_codec(payload_type) and (problem := find_decoding_problem(payload_type)):
        raise InvalidHandlerError(
            f"The handler {handler.name!r} takes a payload type that cannot be decoded: {problem}.",
            fix="Change that type (a union needs tagged members, see msgspec), or take Received[Any] and decode there.",
        )
    return handler


def make_dead_letter_callback(
    function: Callable[..., object], local_names: Mapping[str, Any], *, asynchronous: bool
) -> Handler:
    """Check a function like a handler, except that it takes a `FailedEvent`."""
    signature = _SignatureReader(function, local_names, HandlerKind(asynchronous, event_class=FailedEvent)).read()
    return Handler(function, "", bytes, signature)


def event_type_name(event_type: type | str) -> str:
    """Return the type name that messages carry. A class without one raises UndeclaredEventTypeError (PB-015)."""
    return check_name("event type", event_type) if isinstance(event_type, str) else declared_type(event_type).name


class _SignatureReader:
    """Assigns a role to each parameter of a handler, or raises InvalidHandlerError (PB-040)."""

    def __init__(self, function: Callable[..., object], local_names: Mapping[str, Any], kind: HandlerKind) -> None:
        self._function = function
        self._local_names = local_names
        self._kind = kind
        self._name = _function_name(function)
        self._expected = f"{kind.event_annotation}, {kind.session_annotations}"
        self._fix = (
            f"Annotate one parameter with {kind.event_annotation} and at most one with {kind.session_annotations}."
        )

    def read(self) -> HandlerSignature:
        self._check_function_kind()
        roles: list[tuple[str, Role]] = []
        positional_only: set[str] = set()
        payload_type: Any = None
        session_class: type[Any] | None = None
        for parameter in self._parameters():
            annotation = self._resolve_annotation(parameter)
            role = self._choose_role(parameter, annotation)
            if role is None:
                continue
            roles.append((parameter.name, role))
            if parameter.kind is parameter.POSITIONAL_ONLY:
                positional_only.add(parameter.name)
            if role in ("event", "events"):
                received = get_args(annotation)[0] if role == "events" else annotation
                payload_type = get_args(received)[0] if get_args(received) else None
            if role == "session" and annotation not in (Session, AsyncSession):
                session_class = self._check_session_class(annotation)
        self._check_role_counts([role for _, role in roles])
        return HandlerSignature(tuple(roles), payload_type, frozenset(positional_only), session_class)

    def _check_function_kind(self) -> None:
        routine = _routine_of(self._function)
        if inspect.isgeneratorfunction(routine) or inspect.isasyncgenfunction(routine):
            raise InvalidHandlerError(
                f"The handler {self._name!r} is a generator, so its body would never run.", fix="Remove the `yield`."
            )
        if inspect.iscoroutinefunction(routine) and not self._kind.asynchronous:
            raise InvalidHandlerError(
                f"The handler {self._name!r} is async, but the consumer's engine is not.",
                fix="Give the consumer an AsyncEngine, or write `def` and take a sync Session or Connection.",
            )
        if self._kind.asynchronous and not inspect.iscoroutinefunction(routine):
            raise InvalidHandlerError(
                f"The handler {self._name!r} is not async, so it would block the consumer's event loop.",
                fix="Write `async def`, or give the consumer a synchronous engine.",
            )

    def _parameters(self) -> list[inspect.Parameter]:
        """Return all parameters except those that have a default and no annotation.

        If only one parameter remains and it has no annotation, it is annotated as the event parameter.
        """
        try:
            parameters = list(signature_of(self._function).parameters.values())
        except (TypeError, ValueError) as error:
            raise InvalidHandlerError(
                f"The handler {self._name!r} has no readable signature: {error}.", fix="Wrap it in a Python function."
            ) from error
        empty = inspect.Parameter.empty
        parameters = [item for item in parameters if item.annotation is not empty or item.default is empty]
        if len(parameters) == 1 and parameters[0].annotation is empty:
            annotation = list[Received] if self._kind.batched else self._kind.event_class  # type: ignore[type-arg]
            return [parameters[0].replace(annotation=annotation)]
        return parameters

    def _resolve_annotation(self, parameter: inspect.Parameter) -> object:
        is_variadic = parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        if is_variadic or parameter.annotation is parameter.empty:
            raise InvalidHandlerError(
                f"The parameter {parameter.name!r} of handler {self._name!r} is not annotated with {self._expected}.",
                fix=self._fix,
            )
        function = inspect.unwrap(self._function)
        global_names = getattr(getattr(function, "__func__", function), "__globals__", {})
        if not global_names and not inspect.isroutine(function):
            global_names = getattr(type(function).__call__, "__globals__", {})
        # Resolve only this parameter, so that a return type imported under TYPE_CHECKING causes no error.
        holder = SimpleNamespace(__annotations__={parameter.name: parameter.annotation})
        try:
            return get_type_hints(holder, dict(global_names), dict(self._local_names))[parameter.name]
        except (NameError, AttributeError, TypeError, SyntaxError) as error:
            raise InvalidHandlerError(
                f"The annotation {parameter.annotation!r} of parameter {parameter.name!r} of handler {self._name!r} "
                f"cannot be resolved: {error}.",
                fix="Import the name at run time (not only under TYPE_CHECKING), at the top of the module.",
            ) from error

    def _choose_role(self, parameter: inspect.Parameter, annotation: object) -> Role | None:
        """Return which value the consumer passes to the parameter, or None if the parameter keeps its default."""
        kind = self._kind
        if kind.event_class in (annotation, get_origin(annotation)) and not kind.batched:
            return "event"
        if kind.batched and get_origin(annotation) in (list, Sequence) and _is_received(get_args(annotation)[0]):
            return "events"
        # Subclasses of Session are allowed because libraries such as SQLModel define their own.
        is_session = isinstance(annotation, type) and issubclass(annotation, (Session, AsyncSession))
        if is_session or annotation in (Connection, AsyncConnection):
            is_async = issubclass(cast("type", annotation), (AsyncSession, AsyncConnection))
            if is_async is not kind.asynchronous:
                actual, expected = ("asynchronous", "synchronous") if is_async else ("synchronous", "asynchronous")
                raise InvalidHandlerError(
                    f"The parameter {parameter.name!r} of handler {self._name!r} is {actual}, but the consumer's "
                    f"engine is {expected}.",
                    fix=f"Annotate it with {kind.session_annotations}.",
                )
            return "session" if is_session else "connection"
        if parameter.default is not parameter.empty:
            return None
        annotation_name = annotation.__qualname__ if isinstance(annotation, type) else str(annotation)
        raise InvalidHandlerError(
            f"The parameter {parameter.name!r} of handler {self._name!r} is annotated {annotation_name}, "
            f"not {self._expected}.",
            fix=self._fix,
        )

    def _check_session_class(self, session_class: Any) -> type[Any]:
        """Reject a Session subclass that overrides ``get_bind``, because it could bypass the consumer's connection."""
        fix = "Annotate the parameter with sqlalchemy.orm.Session."
        try:
            session = session_class(close_resets_only=False)
        except TypeError as error:
            raise InvalidHandlerError(
                f"The handler {self._name!r} takes a {session_class.__qualname__}, which does not accept the arguments "
                f"of a Session: {error}.",
                fix=fix,
            ) from error
        if type(getattr(session, "sync_session", session)).get_bind is not Session.get_bind:
            raise InvalidHandlerError(
                f"The handler {self._name!r} takes a {session_class.__qualname__}, which chooses its engine itself. "
                "The handler's writes would not commit together with the inbox record.",
                fix=fix,
            )
        return cast("type[Any]", session_class)

    def _check_role_counts(self, roles: list[Role]) -> None:
        event_parameters = roles.count("events" if self._kind.batched else "event")
        if event_parameters != 1:
            raise InvalidHandlerError(
                f"The handler {self._name!r} must take exactly one {self._kind.event_annotation} parameter, "
                f"but takes {event_parameters}."
            )
        if len(roles) > 2:
            raise InvalidHandlerError(
                f"The handler {self._name!r} takes more than one Session or Connection, but runs in one transaction."
            )


def _is_received(annotation: object) -> bool:
    return annotation is Received or get_origin(annotation) is Received
