"""One object for an application: its outbox, its relay, its consumers and its tables, told once where things are."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import asdict
from datetime import datetime
from typing import Any, Final, overload

from sqlalchemy import URL, Engine, MetaData, make_url
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession, async_scoped_session

from pillarbox.brokers.publishing import Publisher
from pillarbox.consumer import Broker, Consumer, ConsumerSettings, FailurePolicy
from pillarbox.consumer.engine import is_async_url
from pillarbox.db.credentials import Database, url_of
from pillarbox.db.errors import mask_database_url
from pillarbox.db.sessions import AsyncTarget, Target
from pillarbox.errors import ConfigError, InvalidConsumerError
from pillarbox.events.destination import To
from pillarbox.events.event import Event
from pillarbox.logs import get_logger
from pillarbox.outbox import AsyncOutbox, Queued
from pillarbox.outbox.drafts import Routes
from pillarbox.relay import Relay, RelaySettings
from pillarbox.relay_factory import publisher_for, relay_for

log = get_logger("pillarbox.application")

RUN_RELAY: Final = "PILLARBOX_RUN_RELAY"
_ASYNC: Final = (AsyncSession, async_scoped_session, AsyncConnection)


class Pillarbox:
    """What an application needs, in one place. It connects to nothing when it is made, so make it at import.

    ``database`` is an Engine, an AsyncEngine, a URL, or a function that returns one when it is needed. ``broker`` is a
    URL or a publisher of your own, ``options`` are its options as in :func:`.relay_for`. ``routes``, ``table_prefix``
    and all further arguments are those of :class:`.Outbox`, except ``schema``.

    ``run_relay``: whether :meth:`lifespan` runs a relay in this process. By default it does, except under pytest and
    unittest; the variable ``PILLARBOX_RUN_RELAY`` (1 or 0) changes that default.

    Under tests, relay and consumers follow the sessions: they work on the engine through which events are added, by
    ``dependency_overrides`` or otherwise. Raises ConfigError (PB-001).

    >>> from pillarbox import sqlite_engine
    >>> engine = sqlite_engine("sqlite:///shop.db")
    >>> pillarbox = Pillarbox(engine, broker="embedded:log.db", routes={"item.created": "items"})
    >>> done = pillarbox.install()
    >>> with engine.begin() as connection:
    ...     queued = pillarbox.add(connection, Event({"id": 1}, type="item.created"))
    """

    def __init__(
        self,
        database: Database | Callable[[], Database],
        *,
        broker: str | Publisher,
        routes: Routes | None = None,
        run_relay: bool | None = None,
        relay_settings: RelaySettings | None = None,
        options: Mapping[str, Any] | None = None,
        table_prefix: str = "",
        **outbox: Any,
    ) -> None:
        if broker is None or broker == "":
            raise ConfigError(
                "No broker is given.", fix='Pass broker="kafka://…" or "amqp://…"; "embedded:log.db" needs no server.'
            )
        if "schema" in outbox:
            raise ConfigError(
                "Pillarbox takes no schema: relay and consumers find the tables by the engine's search_path.",
                fix="Put the schema into that: ?options=-csearch_path%3Devents,public.",
            )
        self.broker = broker
        self.run_relay = run_relay
        self.consumers: dict[str, Consumer] = {}
        self._database = database if callable(database) else _checked(database)
        self._relay_settings = relay_settings
        self._options = options
        self._prefix = table_prefix
        self._async = AsyncOutbox(routes=routes, table_prefix=table_prefix, **outbox)
        self.outbox = self._async.sync
        self.outbox._on_engine = self._note_engine
        self._used: Engine | None = None
        self._warned = False
        self._lock = threading.RLock()
        self._hosts: list[Any] = []
        self._relays = ExitStack()
        self._served: URL | str | None = None
        self.relay: Relay | None = None
        """The relay of this process while it runs, for its ``health()`` and ``stats``."""

    @property
    def database(self) -> Database:
        """The one that was given; under tests, the one that the last event was added to."""
        if self._used is not None and under_tests():
            return AsyncEngine(self._used) if self._used.dialect.is_async else self._used
        return self._given()

    # Events ------------------------------------------------------------------------------------------------------

    @overload
    def add(
        self, session: Target, event: Event[Any], to: To | None = None, *, available_at: datetime | None = None
    ) -> Queued: ...

    @overload
    def add(
        self, session: AsyncTarget, event: Event[Any], to: To | None = None, *, available_at: datetime | None = None
    ) -> Coroutine[Any, Any, Queued]: ...

    def add(
        self, session: Any, event: Event[Any], to: To | None = None, *, available_at: datetime | None = None
    ) -> Any:
        """Write an event in the session's transaction, as :meth:`.Outbox.add`; with an async session, await it."""
        return self._outbox_for(session).add(session, event, to, available_at=available_at)

    @overload
    def add_all(
        self,
        session: Target,
        events: Iterable[Event[Any]],
        to: To | None = None,
        *,
        available_at: datetime | None = None,
    ) -> list[Queued]: ...

    @overload
    def add_all(
        self,
        session: AsyncTarget,
        events: Iterable[Event[Any]],
        to: To | None = None,
        *,
        available_at: datetime | None = None,
    ) -> Coroutine[Any, Any, list[Queued]]: ...

    def add_all(
        self, session: Any, events: Iterable[Event[Any]], to: To | None = None, *, available_at: datetime | None = None
    ) -> Any:
        """The same for several, as :meth:`.Outbox.add_all`."""
        return self._outbox_for(session).add_all(session, events, to, available_at=available_at)

    def consumer(
        self,
        name: str,
        *,
        sources: Sequence[str],
        broker: str | Broker | None = None,
        settings: ConsumerSettings | None = None,
        failures: FailurePolicy | None = None,
        broker_options: Mapping[str, Any] | None = None,
    ) -> Consumer:
        """A :class:`.Consumer` on this database and broker. InvalidConsumerError (PB-041) for a name that is taken."""
        if name in self.consumers:
            raise InvalidConsumerError(
                f"There is a consumer {name!r} already.", fix="Give each its own name, or add the handler to the first."
            )
        if broker is None:
            if not isinstance(self.broker, str):
                raise InvalidConsumerError(
                    f"The consumer {name!r} cannot read from a publisher.", fix="Pass broker=URL."
                )
            broker = self.broker
            if broker_options is None and self._options and "config" in self._options:
                broker_options = {"config": self._options["config"]}  # the Kafka client's credentials
        self.consumers[name] = Consumer(
            name,
            database=self._consumers_database,
            broker=broker,
            sources=sources,
            settings=settings,
            failures=failures,
            broker_options=broker_options,
        )
        return self.consumers[name]

    # Tables ------------------------------------------------------------------------------------------------------

    def install(self) -> list[str]:
        """Create or migrate the tables, as :func:`.install`."""
        from pillarbox.db.migrations.install import install

        return install(self._given(), table_prefix=self._prefix)

    def tables(self, metadata: MetaData) -> None:
        """Put the tables into your metadata, for your Alembic and ``create_all``, as :func:`.tables`."""
        from pillarbox.db.migrations.metadata import tables

        tables(metadata, table_prefix=self._prefix)

    # The relay ---------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def lifespan(self, app: Any = None) -> AsyncIterator[None]:
        """``FastAPI(lifespan=pillarbox.lifespan)``: each worker runs a relay while it serves.

        Nothing that is away delays the start, or the end by more than half a second.
        """
        stack = ExitStack()
        stack.enter_context(self.running(app))
        try:
            yield
        finally:
            await asyncio.to_thread(stack.close)

    def mount(self, app: Any) -> None:
        """The same for a FastAPI or Starlette application with a lifespan of its own: ours runs inside that one."""
        theirs = app.router.lifespan_context

        @asynccontextmanager
        async def both(app: Any) -> AsyncIterator[Any]:
            async with theirs(app) as state, self.lifespan(app):
                yield state

        app.router.lifespan_context = both

    @contextmanager
    def running(self, app: Any = None) -> Iterator[None]:
        """:meth:`lifespan` without asyncio. Blocks that overlap share one relay."""
        if not wants_relay(self.run_relay, default=not under_tests()):
            log.info("no relay runs in this process; run_relay=True or %s=1 starts one", RUN_RELAY)
            yield
            return
        try:
            with self._lock:
                self._hosts.append(app)
                # With overrides the given database may be the developer's own, whose events no test may send.
                if self.relay is None and not self._is_overridden():
                    self._serve(self._given())
            yield
        finally:
            with self._lock:
                self._hosts.remove(app)
                if not self._hosts:
                    self._end_relay()

    def publisher(self) -> Publisher:
        """A publisher for the broker, not opened yet."""
        return publisher_for(self.broker, self._relay_settings or RelaySettings(), self._options)

    def command_settings(self, name: str) -> dict[str, Any]:
        """What ``pillarbox --app name`` takes from here: names for objects, since other processes may need them."""
        plain = isinstance(self.broker, str) and not self._options
        ours, usual = asdict(self._relay_settings or RelaySettings()), asdict(RelaySettings())
        return {
            "database": f"{name}.database",
            "broker": self.broker if plain else f"{name}.publisher",
            "table_prefix": self._prefix,
            "relay": {key: value for key, value in ours.items() if value != usual[key]},
        }

    def _serve(self, database: Database) -> None:
        self._end_relay()
        relay = relay_for(database, self.publisher(), self._relay_settings, table_prefix=self._prefix)
        self.relay, self._served = self._relays.enter_context(relay.started()), url_of(database)
        self.outbox.wake_on_commit(relay.wake)

    def _end_relay(self) -> None:
        self.outbox.wake_on_commit(None)
        self.relay = self._served = None
        self._relays.close()

    # Which database ----------------------------------------------------------------------------------------------

    def _given(self) -> Database:
        return _checked(self._database()) if callable(self._database) else self._database

    def _consumers_database(self) -> Database:
        """Handlers are written for the given one, sync or async, and cannot follow to the other kind."""
        given, found = self._given(), self.database
        return found if _is_async(found) == _is_async(given) else given

    def _outbox_for(self, session: object) -> Any:
        return self._async if isinstance(session, _ASYNC) else self.outbox

    def _is_overridden(self) -> bool:
        return under_tests() and any(getattr(app, "dependency_overrides", None) for app in self._hosts)

    def _note_engine(self, engine: Engine) -> None:
        if engine is self._used and not (self._hosts and self._served is not engine.url):
            return
        self._used = engine
        if under_tests():
            with self._lock:
                if self._hosts and self._served != engine.url:
                    self._serve(self.database)
        elif not self._warned and engine.url.database != make_url(given := url_of(self._given())).database:
            self._warned = True
            log.warning(
                "events are added to %s, not to %s: they need a relay of their own",
                mask_database_url(engine.url),
                mask_database_url(given),
            )


def wants_relay(asked: bool | None, *, default: bool) -> bool:
    """The argument, else the variable, else the default. ConfigError (PB-001) for a value that is neither."""
    if asked is not None:
        return asked
    said = os.environ.get(RUN_RELAY, "").strip().lower()
    if said not in ("", "1", "true", "0", "false"):
        raise ConfigError(f"{RUN_RELAY} is {said!r}.", fix="Set it to 1 or 0.")
    return said in ("1", "true") if said else default


def under_tests() -> bool:
    """Whether this very process runs tests; that pytest is merely imported, or has started it, does not count."""
    if "_pytest" in sys.modules and ("PYTEST_VERSION" in os.environ or "PYTEST_CURRENT_TEST" in os.environ):
        return True
    return bool(getattr(sys.modules.get("unittest.signals"), "_results", None))  # what unittest's runners register


def _is_async(database: Database) -> bool:
    return isinstance(database, AsyncEngine) or is_async_url(str(url_of(database)))


def _checked(database: object) -> Database:
    if isinstance(database, (Engine, AsyncEngine, URL, str)):
        return database
    raise ConfigError(
        f"Pillarbox takes an Engine, an AsyncEngine or a URL, got {type(database).__name__}.",
        fix="Pass the engine that your sessions use; of a pydantic URL, its str().",
    )
