"""Connect the guards to Django's connections."""

from __future__ import annotations

from typing import Any

from pillarbox.guards.watch_django import watch_connection


def install_write_guard(connection: Any, **_: Any) -> None:
    watch_connection(connection, _find_engine)


def _find_engine(db: Any) -> Any:
    from pillarbox.frameworks.django.transactions import find_engine  # It imports SQLAlchemy.

    return find_engine(db)
