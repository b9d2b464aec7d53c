"""The consumer middleware behind `Pillarbox.init_app`. This module does not import Flask."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from pillarbox.core.consumer import HandlerCall


class FlaskMiddleware:
    """Runs each handler in a context of ``app``. If the handler has a transaction, ``db.session`` is its session."""

    def __init__(self, app: Any) -> None:
        self.app = app

    @contextmanager
    def __call__(self, call: HandlerCall) -> Iterator[None]:
        db = self.app.extensions.get("sqlalchemy")
        with self.app.app_context():
            if db is None or call.session is None:
                yield
                return
            # Flask-SQLAlchemy's own session would not commit with the inbox record, so its writes would be lost.
            db.session.registry.set(call.session)
            try:
                yield
            finally:
                db.session.registry.clear()  # Otherwise Flask-SQLAlchemy closes the session before the commit.
