"""Decide which inboxes the operator's tools read for an outbox.

Two services that answer each other record each other's events. So besides the outbox's own inbox and those from
`--inbox`, the tools read the inbox in the database of every other configured outbox.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Final

from sqlalchemy import Engine

from pillarbox.db.connections.credentials import Database, url_of
from pillarbox.db.connections.engines import Timeouts, create_own_engine
from pillarbox.db.connections.sharing import Registry, database_key
from pillarbox.db.errors import parse_url, require_sqlite_file
from pillarbox.errors import SetupError, TablesMissingError
from pillarbox.support.config import Config
from pillarbox.support.text.logs import get_logger
from pillarbox.wiring.databases import resolve_database

_log = get_logger("pillarbox.ops")


class _SharedEngine:
    """One pool for all outboxes that read an inbox. Otherwise 32 outboxes could open about 1,000 connections."""

    def __init__(self, database: Database, timeouts: Timeouts, pool_size: int) -> None:
        self.engine = create_own_engine(database, pool_size=pool_size, timeouts=timeouts)

    def close(self) -> None:
        self.engine.dispose()


_engines: Final = Registry[_SharedEngine]()


@contextmanager
def open_other_inboxes(
    configured: Iterable[Config], *, besides: Iterable[Database], timeouts: Timeouts, pool_size: int = 1
) -> Iterator[list[Engine]]:
    """Provide one engine for each database of the configured outboxes, without connecting.

    Args:
        configured: The settings of all outboxes. Their databases do not need to have an inbox.
        besides: The databases to leave out, because the caller already reads them.
        timeouts: The timeouts of the engines.
        pool_size: The maximum number of connections to each database, for all callers together.
    """
    seen = {locate_database(database) for database in besides}
    engines = []
    with ExitStack() as stack:
        for config in configured:
            if config.database is None:  # The command was given only `--inbox`.
                continue

            try:
                database = resolve_database(config)
                location = locate_database(database)
                if location in seen:
                    continue

                require_sqlite_file(url_of(database))
                key = (database_key(database), timeouts, pool_size)
                shared = stack.enter_context(_engines.use(key, partial(_SharedEngine, database, timeouts, pool_size)))
            except (SetupError, TablesMissingError) as error:  # One outbox's wrong setting must not stop the others.
                _log.warning("the inbox in another outbox's database is not read: %s", error)
                continue

            seen.add(location)
            engines.append(shared.engine)

        yield engines


def locate_database(database: Database) -> str:
    """Return the database's URL without the driver and the password, so that two URLs can be compared."""
    url = parse_url(url_of(database))
    return str(url.set(drivername=url.get_backend_name()))
