"""The consumer middleware behind `Pillarbox.init_app`. This module does not import Flask."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from pillarbox.consumer import HandlerCall
from pillarbox.errors import ConfigError


@contextmanager
def explain_missing_app_context() -> Iterator[None]:
    """Replace Flask's error for ``db.engine`` without an application, which does not mention ``init_app``."""
    try:
        yield
    except RuntimeError as error:
        if "outside of application context" not in str(error):
            raise
        raise ConfigError(
            "The database function needs a Flask application, but pillarbox.init_app(app) has not been called.",
            fix="Call pillarbox.init_app(app) in create_app(). For commands, name a module that calls create_app()"
            " and imports your Pillarbox object, for example --app wsgi:pillarbox.",
        ) from error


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
