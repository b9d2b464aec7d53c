"""The handlers' sessions after `Pillarbox.init_app`. Importing this module does not import Flask."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

from sqlalchemy.orm import Session

from pillarbox.core.consumer.handlers.registry import Handler
from pillarbox.core.consumer.transactions.handler_sessions import HandlerSessions
from pillarbox.db.application.database_argument import SessionMaker
from pillarbox.db.connections.consumer_engine import is_async_database
from pillarbox.db.connections.credentials import Database


class FlaskSessions(HandlerSessions):
    """Runs each handler in a context of ``app``. If the handler has a transaction, ``db.session`` is its session."""

    def __init__(self, app: Any, factory: SessionMaker | None, configured: Database) -> None:
        self._app = app
        self._db = app.extensions.get("sqlalchemy")
        if factory is None and self._db is not None and not is_async_database(configured):
            factory = self._db.session.session_factory
        super().__init__(factory, configured)

    def is_needed(self, handler: Handler) -> bool:
        return self._db is not None or super().is_needed(handler)

    @contextmanager
    def around_call(self, session: Session | None) -> Iterator[None]:
        with self._app.app_context(), self._use_session(session):
            yield

    @contextmanager
    def around_listeners(self, session: Session) -> Iterator[None]:
        """Run the session's listeners in an application context.

        After a commit, the listeners already have the handler's context variables, and therefore its ``g``.
        """
        from flask import has_app_context

        context = nullcontext() if has_app_context() else self._app.app_context()
        with context, self._use_session(session):
            yield

    @contextmanager
    def _use_session(self, session: Session | None) -> Iterator[None]:
        if self._db is None or session is None:
            yield
            return

        registry = self._db.session.registry
        previous = registry() if registry.has() else None  # `deliver_to` can run in a test's application context.
        registry.set(session)
        try:
            yield
        finally:
            registry.clear()  # Otherwise Flask-SQLAlchemy closes the session before the commit.
            if previous is not None:
                registry.set(previous)
