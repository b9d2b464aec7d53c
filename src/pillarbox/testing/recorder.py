"""Which events a test's code really committed, on whatever engine: what the fixture ``pillarbox_outbox`` is made of."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final, Generic, NamedTuple, TypeVar, overload
from uuid import UUID

from sqlalchemy import Connection, Engine, event, select
from sqlalchemy.engine import ExceptionContext
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from pillarbox.consumer import Consumer, ConsumerStats
from pillarbox.consumer.consumer import runtime_of
from pillarbox.consumer.handlers import event_type_name
from pillarbox.consumer.received import decode_payload
from pillarbox.db import sessions
from pillarbox.db.schema import outbox_event
from pillarbox.events.destination import Destination
from pillarbox.events.message import Message
from pillarbox.outbox.after_commit import COMMIT_IS_FINAL, outer_connections
from pillarbox.outbox.transaction_state import find_transaction_state

P = TypeVar("P")

_UNCERTAIN: Final = "pillarbox.recorded"
_COLUMNS: Final = (
    "event_id", "event_type", "schema_version", "aggregate_type", "aggregate_id", "event_key", "occurred_at", "headers",
    "content_type", "payload", "destination", "routing_key",
)  # fmt: skip


class OutboxRecorder:
    """Sees every commit that carries events, whichever Outbox wrote them, and hands them to consumers without a broker.

    It listens to SQLAlchemy and replaces nothing: the code under test writes to its own tables in its own transactions.
    What is rolled back is not seen, nor what only a SAVEPOINT released. Tests that give their session a connection in
    an outer transaction, and roll that back in the end, see what the session committed.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._stored: list[Stored] = []
        self._delivered: dict[str, set[str]] = {}

    @overload
    def committed(self, event_type: type[P]) -> CommittedEvents[P]: ...

    @overload
    def committed(self, event_type: str | None = None) -> CommittedEvents[Any]: ...

    def committed(self, event_type: type[P] | str | None = None) -> CommittedEvents[Any]:
        """The committed events of a type, payloads decoded into the class; plain JSON types for a name, or for all."""
        stored = self._events()
        name = None if event_type is None else event_type_name(event_type)
        into = event_type if isinstance(event_type, type) else Any
        found = [as_committed(one, into) for one in stored if name is None or one.type == name]
        return CommittedEvents(found, [one.type for one in stored])

    def one(self, event_type: type[P] | str | None = None) -> CommittedEvent[P]:
        """The only committed event of this type; else an AssertionError that tells what there is."""
        return self.committed(event_type).one()

    def deliver_to(self, consumer: Consumer, *, again: bool = False) -> ConsumerStats:
        """Hand the consumer every committed event that it has not had from here, in order, through its real inbox.

        ``again=True`` delivers all of them once more, as a broker may: a correct consumer then changes nothing.
        Events for topics that are not among the consumer's ``sources`` stay out, except on RabbitMQ, where only the
        broker knows the bindings. Raises what a handler raises. Returns how many were applied, known or unhandled.
        """
        messages = [message for one in self._events() for message in one.messages]
        had = self._delivered.setdefault(consumer.name, set())
        stats = ConsumerStats()
        for message in messages:
            if runtime_of(consumer).may_receive(message.destination) and (again or message.event_id not in had):
                stats = stats.plus(runtime_of(consumer).deliver([message]))
                had.add(message.event_id)
        return stats

    @contextmanager
    def listening(self) -> Iterator[None]:
        """Record from here to the end of the block."""
        listeners = (("begin", self._on_begin), ("commit", self._on_commit), ("handle_error", self._on_error))
        for name, listener in listeners:
            event.listen(Engine, name, listener)
        event.listen(Session, "after_commit", self._on_session_commit)
        try:
            yield
        finally:
            event.remove(Session, "after_commit", self._on_session_commit)
            for name, listener in listeners:
                event.remove(Engine, name, listener)

    def _events(self) -> list[Stored]:
        with self._lock:
            return list(self._stored)

    def _on_begin(self, connection: Connection) -> None:
        connection.info.pop(_UNCERTAIN, None)  # whatever was committed before this is certain now

    def _on_session_commit(self, session: Session) -> None:
        if session.get_nested_transaction() is None:
            session.info[COMMIT_IS_FINAL] = True  # this listens to the class, and is called before those of one session
            for connection in outer_connections(session):
                self._record(connection)

    def _on_commit(self, connection: Connection) -> None:
        """Before the COMMIT: the last moment at which the events can be read whatever the driver, async ones too."""
        connection.info[_UNCERTAIN] = self._record(connection)

    def _record(self, connection: Connection) -> list[Stored]:
        """Note the events of the connection's transaction that are not noted yet."""
        state = find_transaction_state(connection)
        if state is None or not state.has_pending_events or sessions.not_awaited_error(connection.info) is not None:
            return []  # nothing to commit, or the outbox will refuse it
        with self._lock:
            known = {message.event_id for one in self._stored for message in one.messages}
        try:
            stored = _read(connection, [one for one in state.event_ids if one not in known])
        except DBAPIError:
            return []  # a transaction that cannot read any more cannot commit either
        with self._lock:
            self._stored += stored
        return stored

    def _on_error(self, context: ExceptionContext) -> None:
        failed = context.connection.info.pop(_UNCERTAIN, None) if context.connection is not None else None
        if failed:  # the COMMIT itself failed
            with self._lock:
                self._stored = [one for one in self._stored if one not in failed]


def _read(connection: Connection, event_ids: Sequence[str]) -> list[Stored]:
    columns = [outbox_event.c[name] for name in (*_COLUMNS, "more_destinations")]
    query = select(*columns).where(outbox_event.c.event_id.in_(event_ids)).order_by(outbox_event.c.id)
    return [stored_of(*row) for row in connection.execute(query)]


def stored_of(*row: Any) -> Stored:
    """From the fields of a message, followed by its further destinations as the table has them."""
    *fields, more = row
    message = Message._make(fields)
    message = message._replace(payload=bytes(message.payload), occurred_at=_aware(message.occurred_at))
    others = [message._replace(destination=name, routing_key=key) for name, key in json.loads(more or "[]")]
    return Stored((message, *others))


def _aware(moment: datetime) -> datetime:
    return moment.replace(tzinfo=UTC) if moment.tzinfo is None else moment.astimezone(UTC)


# JOINED Committed events as a test looks at them.
P = TypeVar("P")


class Stored(NamedTuple):
    """An event as its transaction wrote it: one message for each destination."""

    messages: tuple[Message, ...]

    @property
    def type(self) -> str:
        return self.messages[0].event_type


@dataclass(frozen=True, slots=True)
class CommittedEvent(Generic[P]):
    """One event of the outbox.

    ``to`` is where it goes (the first place, if there are several): a topic's name, or a Destination with routing key.
    """

    id: UUID
    type: str
    version: int
    payload: P
    to: str | Destination
    destinations: tuple[Destination, ...]
    aggregate: tuple[str, str] | None
    key: str | None
    headers: dict[str, str]
    occurred_at: datetime
    content_type: str


class CommittedEvents(Sequence[CommittedEvent[P]]):
    """Events in the order in which their transactions committed."""

    def __init__(self, found: Sequence[CommittedEvent[P]], there: Sequence[str]) -> None:
        self._found = list(found)
        self._there = list(there)

    def one(self) -> CommittedEvent[P]:
        """The only one; AssertionError, which tells what there is instead, when there is none or more."""
        if len(self._found) != 1:
            there = ", ".join(self._there) or "nothing"
            raise AssertionError(f"expected one committed event, found {len(self._found)}; committed were: {there}")
        return self._found[0]

    def all(self) -> list[CommittedEvent[P]]:
        """All of them."""
        return list(self._found)

    @overload
    def __getitem__(self, index: int) -> CommittedEvent[P]: ...

    @overload
    def __getitem__(self, index: slice) -> list[CommittedEvent[P]]: ...

    def __getitem__(self, index: int | slice) -> CommittedEvent[P] | list[CommittedEvent[P]]:
        return self._found[index]

    def __len__(self) -> int:
        return len(self._found)

    def __repr__(self) -> str:
        return f"CommittedEvents({self._found!r})"


def as_committed(stored: Stored, into: Any) -> CommittedEvent[Any]:
    """Decode the payload into the class, or Any for plain JSON types; raises DeserializationError (PB-016)."""
    first = stored.messages[0]
    places = tuple(Destination(message.destination, message.routing_key) for message in stored.messages)
    aggregate = None
    if first.aggregate_type is not None and first.aggregate_id is not None:
        aggregate = (first.aggregate_type, first.aggregate_id)
    return CommittedEvent(
        id=UUID(first.event_id),
        type=first.event_type,
        version=first.schema_version,
        payload=decode_payload(first, into),
        to=places[0].name if places[0].routing_key is None else places[0],
        destinations=places,
        aggregate=aggregate,
        key=first.key,
        headers=json.loads(first.headers) if first.headers else {},
        occurred_at=first.occurred_at,
        content_type=first.content_type,
    )
