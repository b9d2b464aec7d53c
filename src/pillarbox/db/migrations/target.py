"""What people hold when they want tables, as an engine or a connection that statements run on."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, TypeVar

from sqlalchemy import URL, Connection, Engine
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession
from sqlalchemy.util.concurrency import in_greenlet

from pillarbox.db.engines import Timeouts, connect_error, relay_engine
from pillarbox.errors import ConfigError, SessionTypeError

T = TypeVar("T")
Target = Engine | AsyncEngine | Connection | URL | str

LONG: Final = Timeouts(statement=3_600)
"""For migrations: an index over a large table is one statement."""


def run_on(database: Target, work: Callable[[Engine | Connection], T]) -> T:
    """Run ``work`` with it. ConfigError (PB-001) or SessionTypeError (PB-027) for something else."""
    if isinstance(database, Engine) and database.dialect.is_async and not in_greenlet():  # an engine's `sync_engine`
        database = AsyncEngine(database)
    if isinstance(database, (Engine, Connection)):
        return work(database)
    if isinstance(database, AsyncEngine):
        return _in_a_loop_of_its_own(database, work)
    if isinstance(database, (str, URL)):
        engine = relay_engine(database, timeouts=LONG)
        try:
            return work(engine)
        except SQLAlchemyError as error:
            raise connect_error(error, database) from error
        finally:
            engine.dispose()
    if isinstance(database, (AsyncConnection, AsyncSession)):
        raise SessionTypeError(
            f"install got an {type(database).__name__}.", fix="`await connection.run_sync(install)`."
        )
    raise ConfigError(
        f"install takes an Engine, a Connection or a URL, got {type(database).__name__}.",
        fix="In a migration that only prints SQL (`alembic upgrade --sql`), use the text of `pillarbox init --sql`.",
    )


def _in_a_loop_of_its_own(engine: AsyncEngine, work: Callable[[Engine | Connection], T]) -> T:
    """On a thread, since the caller's loop may be running. Connections of most async drivers belong to the loop that
    opened them, hence a pool of its own, made as the engine's: with its arguments, listeners and tokens. SQLite's do
    not, and a database in memory is its connection."""
    ours = engine.sync_engine
    if ours.dialect.name != "sqlite":
        ours = Engine(ours.pool.recreate(), ours.dialect, ours.url, hide_parameters=ours.hide_parameters)

    async def run() -> T:
        async with AsyncEngine(ours).connect() as connection:
            return await connection.run_sync(lambda found: _with_engine(found, work))

    def whole() -> T:
        return asyncio.run(run())

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(whole).result()


def _with_engine(connection: Connection, work: Callable[[Engine | Connection], Any]) -> Any:
    """Its connection was only the way into SQLAlchemy's greenlet; with a pool of one, `work` needs it back."""
    engine = connection.engine
    connection.close()
    try:
        return work(engine)
    finally:
        if engine.dialect.name != "sqlite":
            engine.dispose()
