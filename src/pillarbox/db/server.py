"""What this very server can do, by its own version: a URL does not tell MySQL from MariaDB, nor old from new."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final, Literal

from sqlalchemy import Connection

from pillarbox.db.engines import check_schema
from pillarbox.errors import ConfigError, InvalidUrlError

_OLDEST: Final = {"MySQL": (5, 7), "MariaDB": (10, 2), "PostgreSQL": (12,), "SQLite": (3, 24)}

_SKIPS_LOCKED: Final = {"MySQL": (8, 0, 1), "MariaDB": (10, 6), "PostgreSQL": (9, 5), "SQLite": (1_000,)}


@dataclass(frozen=True, slots=True)
class Capabilities:
    """A server and what differs between servers. ``version`` is as the server says it, e.g. (10, 11, 19)."""

    server: Literal["MySQL", "MariaDB", "PostgreSQL", "SQLite"]
    version: tuple[int, ...]
    skip_locked: bool

    def __str__(self) -> str:
        return f"{self.server} {'.'.join(map(str, self.version))}"


def detect(connection: Connection) -> Capabilities:
    """Ask the server for its version, in one statement. InvalidUrlError (PB-002) when Pillarbox does not work with it."""
    dialect = connection.dialect.name
    if dialect == "sqlite":
        return of_version("SQLite", str(connection.exec_driver_sql("SELECT sqlite_version()").scalar_one()))
    if dialect == "postgresql":
        return of_version("PostgreSQL", str(connection.exec_driver_sql("SHOW server_version").scalar_one()))
    if dialect in {"mysql", "mariadb"}:
        text = str(connection.exec_driver_sql("SELECT VERSION()").scalar_one())
        return of_version("MariaDB" if "mariadb" in text.lower() else "MySQL", text)
    raise InvalidUrlError(f"Pillarbox does not work with {dialect}.")


def of_version(server: Literal["MySQL", "MariaDB", "PostgreSQL", "SQLite"], text: str) -> Capabilities:
    """The capabilities of a server that gives ``text`` as its version."""
    version = _numbers(text)
    if version < _OLDEST[server]:
        oldest = ".".join(map(str, _OLDEST[server]))
        raise InvalidUrlError(f"{server} {text} is too old, {oldest} or newer is needed.", fix="Use a newer server.")
    return Capabilities(server, version, version >= _SKIPS_LOCKED[server])


def _numbers(text: str) -> tuple[int, ...]:
    # MariaDB behind old replication protocols says "5.5.5-10.11.6-MariaDB".
    found = re.match(r"\d+(?:\.\d+)*", text.removeprefix("5.5.5-"))
    return tuple(int(part) for part in found.group().split(".")) if found else ()


def look_at(connection: Connection) -> Capabilities:
    """Check isolation level and tables, and say what the server can do.

    Raises ConfigError (PB-001), TablesMissingError (PB-006), SchemaMismatchError (PB-007) or InvalidUrlError (PB-002).
    """
    _check_isolation(connection)
    check_schema(connection)
    return detect(connection)


def _check_isolation(connection: Connection) -> None:
    """REPEATABLE READ takes gap locks on MySQL and gives serialisation errors on PostgreSQL."""
    level = connection.get_isolation_level()
    if connection.dialect.name != "sqlite" and level != "READ COMMITTED":
        raise ConfigError(f"A relay works at READ COMMITTED, its engine is at {level}.", fix="Use relay_engine(url).")
