"""Suites that roll each test back: a transaction that a fixture has begun stands for the database itself."""

from __future__ import annotations

import weakref
from collections.abc import Iterable
from typing import Any

from sqlalchemy import Connection
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, async_sessionmaker
from sqlalchemy.orm import Session, sessionmaker

from pillarbox.outbox.after_commit import COMMIT_IS_FINAL, outer_connections


def treat_commits_as_final(fixtures: Iterable[object]) -> None:
    """``after_commit`` calls its functions within the transactions that these values are in by now, and in no other."""
    for value in fixtures:
        for connection in _connections(value):
            if not connection.invalidated and (transaction := connection.get_transaction()):
                connection.info[COMMIT_IS_FINAL] = weakref.ref(transaction)


def _connections(value: Any) -> list[Connection]:
    kind = type(value)  # isinstance would wake lazy proxies
    if issubclass(kind, (sessionmaker, async_sessionmaker)):
        return _connections(value.kw.get("bind"))
    if issubclass(kind, AsyncSession):
        return _connections(value.sync_session)
    if issubclass(kind, AsyncConnection):
        return _connections(value.sync_connection)
    if issubclass(kind, Session):
        return outer_connections(value)
    return [value] if issubclass(kind, Connection) else []
