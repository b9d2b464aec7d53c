"""``Outbox.add``: the event into the caller's own transaction, or an error that says what to change."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final, NamedTuple, TypeVar
from uuid import UUID
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, Engine
from sqlalchemy.engine import Dialect
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession, async_scoped_session

from pillarbox.clock import Clock, SystemClock
from pillarbox.db.listen_notify import channel
from pillarbox.db.multi_engine import track_multi_engine_sessions
from pillarbox.db.naming import Naming
from pillarbox.db.sessions import (
    ApiClass,
    AsyncTarget,
    PendingCall,
    Target,
    connection_of,
    pending_calls_of,
    sync_engine,
    unwrap_async,
)
from pillarbox.db.transaction_state import DRIVERS
from pillarbox.errors import PillarboxWarning
from pillarbox.events.destination import To
from pillarbox.events.event import Event, to_utc
from pillarbox.events.limits import DEFAULT_MAX_PAYLOAD_BYTES
from pillarbox.outbox import guards
from pillarbox.outbox.drafts import Drafter, Routes
from pillarbox.outbox.listeners import watch
from pillarbox.outbox.transaction_state import check_process, get_transaction_state

MAX_EVENTS: Final = 1_000
MAX_BYTES: Final = 16 * 1024 * 1024

_SYNC: Final = ApiClass("Outbox", "AsyncOutbox")
_ASYNC: Final = ApiClass("AsyncOutbox", "Outbox")

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Queued:
    """An event that will leave when its transaction commits. ``id`` is what the consumer sees; log it.

    >>> str(Queued(UUID("0198f3a0-0000-7000-8000-000000000001")).id)
    '0198f3a0-0000-7000-8000-000000000001'
    """

    id: UUID


class Outbox:
    """Writes events in the caller's transaction: they exist exactly if its commit does.

    ``bind`` is the engine of the sessions that add; another one is refused. ``routes`` gives destinations by event type
    (its name or its class) where ``to`` is left out. ``max_payload_bytes`` limits one payload; ``max_events`` and
    ``max_bytes`` (payloads and headers) limit one transaction. ``notify`` makes PostgreSQL wake relays that listen, at
    the price of one lock at each commit (:mod:`pillarbox.db.listen_notify`). ``table_prefix`` goes before the
    names of the tables: one schema can hold several outboxes, and one transaction may add to more than one. ``schema``
    says where they are, whatever the search_path of the session is (on MySQL and MariaDB: another database of the
    server). One Outbox serves any number of threads. Raises InvalidTablePrefixError (PB-033).

    >>> from sqlalchemy.orm import Session
    >>> from pillarbox.db.engines import sqlite_engine
    >>> from pillarbox.db.migrations.install import install
    >>> engine = sqlite_engine("sqlite://")
    >>> done = install(engine)
    >>> outbox = Outbox(bind=engine)
    >>> with Session(engine) as session, session.begin():
    ...     queued = outbox.add(session, Event({"total": "19.90"}, type="order.created"), to="orders")
    >>> queued.id.version
    7
    """

    def __init__(
        self,
        bind: Engine | AsyncEngine | None = None,
        *,
        routes: Routes | None = None,
        max_payload_bytes: int = DEFAULT_MAX_PAYLOAD_BYTES,
        max_events: int = MAX_EVENTS,
        max_bytes: int = MAX_BYTES,
        notify: bool = False,
        table_prefix: str = "",
        schema: str = "",
        clock: Clock | None = None,
    ) -> None:
        self._naming = Naming(table_prefix, schema)
        self._bind = sync_engine(bind)
        self._limits = guards.Limits(max_payload_bytes, max_events, max_bytes)
        self._notify = notify
        self._wake: Callable[[], None] | None = None
        self.on_engine: Callable[[Engine], None] | None = None
        """Told at each add through which engine it goes."""
        self._clock = clock or SystemClock()
        self._drafter = Drafter(routes or {}, max_payload_bytes, self._clock)
        # Engines are known by their dialect, which copies made by execution_options() share.
        self._known: WeakKeyDictionary[Dialect, guards.TableFacts] = WeakKeyDictionary()
        self._inherited: list[object] = []
        """Connections that a fork brought here: closed, they would end the parent's sessions."""
        if self._bind is not None:
            watch(self._bind)
        track_multi_engine_sessions()

    def add(
        self, session: Target, event: Event[Any], to: To | None = None, *, available_at: datetime | None = None
    ) -> Queued:
        """Write one event in the transaction of ``session`` (Session, scoped_session or Connection), begun if needed.

        Nothing is sent: the relay does that after the commit, and not before ``available_at`` (a datetime with a zone;
        by the database's clock), if that is given. Such an event enters the order of its key when it is due.

        Raises InvalidEventError (PB-010), SerializationError (PB-011), PayloadTooLargeError (PB-012), AggregateIdMissingError (PB-013),
        NoDestinationError (PB-014), UndeclaredEventTypeError (PB-015) for the event; TablesMissingError (PB-006), SchemaMismatchError (PB-007),
        NoTransactionError (PB-020), EngineMismatchError (PB-021), SessionClosedError (PB-022), ImplicitCommitError (PB-023), UnsafeSavepointError
        (PB-024), TransactionTooLargeError (PB-025), SessionTypeError (PB-027), UsedAfterForkError (PB-028) for the transaction.
        """
        return self.add_all(session, (event,), to, available_at=available_at)[0]

    def add_all(
        self,
        session: Target,
        events: Iterable[Event[Any]],
        to: To | None = None,
        *,
        available_at: datetime | None = None,
    ) -> list[Queued]:
        """Write several events in the order of the list, with a constant number of statements; all of them or none."""
        due = None if available_at is None else to_utc("available_at", available_at)
        drafts = self._drafter.drafts(events, to)
        connection = connection_of(session, self._bind, _SYNC)
        check_process(connection, self._inherited)
        tables = self._known.get(connection.dialect) or self._meet(connection)
        if self.on_engine is not None:
            self.on_engine(connection.engine)
        rows = [draft.row(tables.partitions, due) for draft in drafts]
        # Only where it may be past by the database's clock, too, is that worth a question.
        guards.write(connection, rows, tables, self._limits, perhaps_past=due is not None and due <= self._clock.now())
        self._arrange_waking(connection)
        return [Queued(draft.id) for draft in drafts]

    def wake_on_commit(self, wake: Callable[[], None] | None) -> None:
        """From now on, call ``wake`` (a relay's ``wake``) after each commit that holds an event added here.

        Not after a rollback. It is called when the connection goes back to its pool or begins its next transaction; one
        that is kept open and idle leaves the event to the relay's polling. None ends it.
        """
        self._wake = wake

    def _arrange_waking(self, connection: Connection) -> None:
        if self._wake is None and not self._notify:
            return
        ledger = get_transaction_state(connection)
        if self._notify and connection.dialect.name == "postgresql":
            ledger.channels.add(channel(self._naming.prefix))
        if self._wake is not None:
            ledger.wakes.add(self._wake)

    def _meet(self, connection: Connection) -> guards.TableFacts:
        """The first add on an engine: are the tables there, and of this release?"""
        watch(connection.engine)
        if connection.dialect.driver not in DRIVERS:
            warnings.warn(
                f"Pillarbox is not tested with the database driver {connection.dialect.driver!r}, only with "
                f"{', '.join(DRIVERS)}: AUTOCOMMIT and implicit commits may go unseen.",
                PillarboxWarning,
                stacklevel=4,
            )
        tables = guards.read_tables(connection, self._naming)
        self._known[connection.dialect] = tables
        return tables


class AsyncOutbox:
    """The same for AsyncSession, async_scoped_session and AsyncConnection: ``await outbox.add(session, event)``.

    A call that is never awaited makes the commit fail with NotAwaitedError (PB-026).

    >>> AsyncOutbox(routes={"order.created": "orders"}).add.__name__
    'add'
    """

    def __init__(
        self,
        bind: Engine | AsyncEngine | None = None,
        *,
        routes: Routes | None = None,
        max_payload_bytes: int = DEFAULT_MAX_PAYLOAD_BYTES,
        max_events: int = MAX_EVENTS,
        max_bytes: int = MAX_BYTES,
        notify: bool = False,
        table_prefix: str = "",
        schema: str = "",
        clock: Clock | None = None,
    ) -> None:
        self.sync = Outbox(
            bind,
            routes=routes,
            max_payload_bytes=max_payload_bytes,
            max_events=max_events,
            max_bytes=max_bytes,
            notify=notify,
            table_prefix=table_prefix,
            schema=schema,
            clock=clock,
        )

    def add(
        self, session: AsyncTarget, event: Event[Any], to: To | None = None, *, available_at: datetime | None = None
    ) -> Coroutine[Any, Any, Queued]:
        """Write one event in the session's transaction; see :meth:`Outbox.add`. Await it."""
        return self._later(session, "add()", lambda sync: self.sync.add(sync, event, to, available_at=available_at))

    def add_all(
        self,
        session: AsyncTarget,
        events: Iterable[Event[Any]],
        to: To | None = None,
        *,
        available_at: datetime | None = None,
    ) -> Coroutine[Any, Any, list[Queued]]:
        """Write several events in the order of the list; see :meth:`Outbox.add_all`. Await it."""
        return self._later(
            session, "add_all()", lambda sync: self.sync.add_all(sync, events, to, available_at=available_at)
        )

    def wake_on_commit(self, wake: Callable[[], None] | None) -> None:
        """Call ``wake`` after each commit that holds an event added here; see :meth:`Outbox.wake_on_commit`."""
        self.sync.wake_on_commit(wake)

    def _later(self, session: AsyncTarget, what: str, write: Callable[[Target], T]) -> Coroutine[Any, Any, T]:
        side = unwrap_async(session, _ASYNC)
        return PendingCall(pending_calls_of(side.sync), what, lambda: side.run(write))


# JOINED What integrations share on the way in: an event with its address and time, and one call for either colour.


class OutgoingEvent(NamedTuple):
    """The arguments of an ``add``."""

    event: Event[Any]
    to: To
    available_at: datetime | None = None


def run_in_session(session: Target | AsyncTarget, what: str, write: Callable[[Any], object]) -> Any:
    """``write(session)``. For an async session that is to be awaited, or its commit fails (PB-026) naming ``what``."""
    if not isinstance(session, (AsyncSession, async_scoped_session, AsyncConnection)):
        return write(session)
    side = unwrap_async(session, ApiClass("AsyncOutbox", "Outbox"))
    return PendingCall(pending_calls_of(side.sync), what, lambda: side.run(write))
