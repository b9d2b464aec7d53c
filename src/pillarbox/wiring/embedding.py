"""Start and stop the relay of a `Pillarbox` object, and switch to a test's database in test mode."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from sqlalchemy import URL, Engine, make_url
from sqlalchemy.ext.asyncio import AsyncEngine

from pillarbox.db.application.borrowing import is_borrowing
from pillarbox.db.connections.credentials import Database, url_of
from pillarbox.db.urls import mask_database_url
from pillarbox.support import test_mode
from pillarbox.support.config import Config
from pillarbox.support.text.logs import get_logger
from pillarbox.wiring.relays import create_embedded_relay

if TYPE_CHECKING:
    from pillarbox.core.relay import Relay
    from pillarbox.core.rows.builder import Builder

log = get_logger("pillarbox.application")


@dataclass(eq=False, repr=False)  # A repr would show the URL with its password.
class EmbeddedRelay:
    """Runs one relay while at least one `running` block is open.

    Attributes:
        configured_database: Returns the database that the application has configured.
        load_config: Returns the configuration of a relay on the given database.
        create_builders: Returns the builders of the published models for that configuration.
        relay: The relay that is running, or None.
    """

    configured_database: Callable[[], Database]
    load_config: Callable[[Database], Config]
    create_builders: Callable[[Config], list[Builder]]
    relay: Relay | None = None
    _last_engine: Engine | None = None
    _warned_about_engine: bool = False
    _lock: threading.RLock = field(default_factory=threading.RLock)
    _running_apps: list[Any] = field(default_factory=list)
    _relay_stack: ExitStack = field(default_factory=ExitStack)
    _relay_url: URL | str | None = None

    @property
    def database(self) -> Database:
        """The configured database. In test mode, this is the engine that added the most recent event, if any."""
        if self._last_engine is None or not test_mode.is_enabled():
            return self.configured_database()
        if self._last_engine.dialect.is_async:
            return AsyncEngine(self._last_engine)
        return self._last_engine

    @contextmanager
    def running(self, app: Any) -> Iterator[None]:
        """Run the relay until the last overlapping block has ended. ``app`` is the web application, or None."""
        try:
            with self._lock:
                self._running_apps.append(app)
                # If a test has overridden the database, the configured database may contain real events, which must not
                # be published. In that case, on_engine_used starts the relay later, on the test's engine.
                if self.relay is None and not self._has_test_overrides():
                    self._start_relay(self.configured_database())

            yield
        finally:
            with self._lock:
                self._running_apps.remove(app)
                if not self._running_apps:
                    self._stop_relay()

    def on_engine_used(self, engine: Engine) -> None:
        """Handle a notification from the outbox that an event was added through ``engine``.

        In test mode, restart the relay on that engine. Otherwise, warn once if the engine does not connect to the
        configured database.
        """
        # This identity test is only a quick filter. The URLs are compared by value below, before the relay restarts.
        relay_may_need_restart = self._running_apps and self._relay_url is not engine.url
        if engine is self._last_engine and not relay_may_need_restart:
            return

        can_connect = not is_borrowing(engine)  # Relays and consumers cannot use a plain driver's connection.
        if can_connect:
            self._last_engine = engine

        if can_connect and test_mode.is_enabled():
            with self._lock:
                if self._running_apps and self._relay_url != engine.url:
                    self._start_relay(self.database)
        elif not self._warned_about_engine:
            self._warn_if_not_configured(engine)

    def _warn_if_not_configured(self, engine: Engine) -> None:
        configured_url = url_of(self.configured_database())
        if engine.url.database != make_url(configured_url).database:
            self._warned_about_engine = True
            log.warning(
                "events are added to %s, not to the configured database %s, so they need a relay of their own",
                mask_database_url(engine.url),
                mask_database_url(configured_url),
            )

    def _has_test_overrides(self) -> bool:
        return test_mode.is_enabled() and any(getattr(app, "dependency_overrides", None) for app in self._running_apps)

    def _start_relay(self, database: Database) -> None:
        self._stop_relay()
        config = self.load_config(database)
        relay = create_embedded_relay(config, self.create_builders(config))
        # Assign both together, because other threads read them without the lock.
        self.relay, self._relay_url = self._relay_stack.enter_context(relay.running()), url_of(database)

    def _stop_relay(self) -> None:
        self.relay = None
        self._relay_url = None
        self._relay_stack.close()
