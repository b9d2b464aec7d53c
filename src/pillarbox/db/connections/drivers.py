"""Choose the driver for a database URL, and load it."""

from __future__ import annotations

from typing import Any, Final

from sqlalchemy import URL, Engine, create_engine, exc

from pillarbox.db.connections.credentials import for_sync_driver
from pillarbox.db.error_translation import translate_error
from pillarbox.db.urls import mask_database_url, parse_url
from pillarbox.errors import InvalidUrlError

_DEFAULT_DRIVERS: Final = {
    "mysql": "mysql+pymysql",
    "mariadb": "mariadb+pymysql",
    "postgresql": "postgresql+psycopg",
    "postgres": "postgresql+psycopg",
}
_SYNC_DRIVERS: Final = frozenset({"pymysql", "mysqldb", "psycopg", "psycopg2", "pysqlite", "sqlite"})


def with_default_driver(url: str | URL) -> URL:
    """Parse a database URL. If it does not name a driver, use PyMySQL or psycopg."""
    parsed = parse_url(url)
    return parsed.set(drivername=_DEFAULT_DRIVERS.get(parsed.drivername, parsed.drivername))


def with_sync_driver(url: str | URL) -> URL:
    """Return the URL that Pillarbox's own connections use. Raise InvalidUrlError (PB-002) if there is none."""
    try:
        parsed = for_sync_driver(with_default_driver(url))
        driver = parsed.get_driver_name()
    except (exc.ArgumentError, ImportError, ValueError) as error:  # A port that is not a number is a ValueError.
        raise translate_error(error, url) from error

    if driver not in _SYNC_DRIVERS:
        suggestion = _DEFAULT_DRIVERS.get(parsed.get_backend_name(), "sqlite")
        raise InvalidUrlError(
            f"Relays, consumers and commands do not support the driver {driver!r} of {mask_database_url(parsed)}.",
            fix=f"Use {suggestion}://….",
        )

    return parsed


def create_plain_engine(url: URL, **options: Any) -> Engine:
    """Like ``create_engine``, but raise a PillarboxError for an invalid URL or a missing driver."""
    try:
        return create_engine(url, **options)
    except (exc.ArgumentError, ImportError) as error:
        raise translate_error(error, url) from error
