"""The forms in which an application can name its database: a sessionmaker, an engine or a URL."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias

from sqlalchemy import URL, Connection, Engine
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, async_sessionmaker
from sqlalchemy.orm import sessionmaker

from pillarbox.db.connections.credentials import Database
from pillarbox.errors import ConfigError

SessionMaker = sessionmaker[Any] | async_sessionmaker[Any]

ApplicationDatabase: TypeAlias = "Database | SessionMaker | Callable[[], Database | SessionMaker]"


def call_if_function(argument: object) -> object:
    """Return the result of a function, and any other argument unchanged. A sessionmaker is not called."""
    if callable(argument) and not isinstance(argument, sessionmaker | async_sessionmaker):
        return argument()
    return argument


def database_of(value: object) -> Database:
    """Return a sessionmaker's engine, or an engine or URL unchanged.

    Raises:
        ConfigError: The value has the wrong type, or is a sessionmaker without an engine (PB-001).
    """
    if isinstance(value, sessionmaker | async_sessionmaker):
        return _engine_of(value)
    if isinstance(value, Engine | AsyncEngine | URL | str):
        return value
    raise ConfigError(
        f"Pillarbox takes a sessionmaker, an Engine, an AsyncEngine or a URL, got {type(value).__name__}.",
        fix="Pass the sessionmaker itself, not a session or a scoped_session. Convert a Pydantic URL with str().",
    )


def _engine_of(factory: SessionMaker) -> Engine | AsyncEngine:
    bind = factory.kw.get("bind")
    if isinstance(bind, Connection | AsyncConnection):  # A test has bound the sessionmaker to its own transaction.
        return bind.engine
    if isinstance(bind, Engine | AsyncEngine):
        return bind

    raise ConfigError(
        "The sessionmaker has no engine.",
        fix="Pass bind=engine to the sessionmaker or to its configure(), with the engine of Pillarbox's tables.",
    )
