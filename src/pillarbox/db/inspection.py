"""What the database's catalogue says about our tables, asked and answered in the names without prefix."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, Literal

from sqlalchemy import Connection, inspect, text

from pillarbox.db.errors import mask_database_url
from pillarbox.db.naming import PLAIN, Naming, naming_of
from pillarbox.db.schema import SCHEMA_VERSION, inbox_event, inbox_metadata, outbox_meta, outbox_metadata
from pillarbox.errors import (
    AccessDeniedError,
    ConfigError,
    InvalidUrlError,
    SchemaMismatchError,
    TablesMissingError,
    UnorderedIdsError,
)


def has_table(connection: Connection, name: str, naming: Naming | None = None) -> bool:
    """Whether the table is there. Asks the catalogue: a failing SELECT would spoil a PostgreSQL transaction.

    ``naming`` is that of the connection's engine unless given, for connections of the application.
    """
    naming = naming or naming_of(connection)
    return inspect(connection).has_table(naming.name(name), schema=naming.schema or None)


def unseen_schemas(connection: Connection, name: str, naming: Naming) -> list[str]:
    """Schemas with such a table that the connection's search_path leaves out (PostgreSQL)."""
    if connection.dialect.name != "postgresql" or naming.schema:
        return []
    found = text(
        "SELECT n.nspname FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace"
        " WHERE c.relname = :name AND c.relkind IN ('r', 'p') ORDER BY n.nspname LIMIT 5"
    )
    return [*connection.scalars(found, {"name": naming.name(name)})]


def has_view(connection: Connection, name: str) -> bool:
    """Whether the view is there."""
    return naming_of(connection).name(name) in inspect(connection).get_view_names()


def columns(connection: Connection, table: str) -> set[str]:
    """The names of its columns."""
    return {column["name"] for column in inspect(connection).get_columns(naming_of(connection).name(table))}


def indexes(connection: Connection, table: str) -> set[str]:
    """The names of its indexes."""
    naming = naming_of(connection)
    return {naming.ours(str(one["name"])) for one in inspect(connection).get_indexes(naming.name(table))}


def checks(connection: Connection, table: str) -> set[str]:
    """The names of its CHECK constraints."""
    naming = naming_of(connection)
    return {naming.ours(str(one["name"])) for one in inspect(connection).get_check_constraints(naming.name(table))}


# JOINED What this very server can do, by its own version: a URL does not tell MySQL from MariaDB, nor old from new.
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


def detect_capabilities(connection: Connection) -> Capabilities:
    """Ask the server for its version, in one statement. InvalidUrlError (PB-002) when Pillarbox does not work with it."""
    dialect = connection.dialect.name
    if dialect == "sqlite":
        return capabilities_for("SQLite", str(connection.exec_driver_sql("SELECT sqlite_version()").scalar_one()))
    if dialect == "postgresql":
        return capabilities_for("PostgreSQL", str(connection.exec_driver_sql("SHOW server_version").scalar_one()))
    if dialect in {"mysql", "mariadb"}:
        text = str(connection.exec_driver_sql("SELECT VERSION()").scalar_one())
        return capabilities_for("MariaDB" if "mariadb" in text.lower() else "MySQL", text)
    raise InvalidUrlError(f"Pillarbox does not work with {dialect}.")


def capabilities_for(server: Literal["MySQL", "MariaDB", "PostgreSQL", "SQLite"], text: str) -> Capabilities:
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


def check_server(connection: Connection) -> Capabilities:
    """Check isolation level and tables, and say what the server can do.

    Raises ConfigError (PB-001), TablesMissingError (PB-006), SchemaMismatchError (PB-007) or InvalidUrlError (PB-002).
    """
    _check_isolation(connection)
    check_schema(connection)
    return detect_capabilities(connection)


def _check_isolation(connection: Connection) -> None:
    """REPEATABLE READ takes gap locks on MySQL and gives serialisation errors on PostgreSQL."""
    level = connection.get_isolation_level()
    if connection.dialect.name != "sqlite" and level != "READ COMMITTED":
        raise ConfigError(f"A relay works at READ COMMITTED, its engine is at {level}.", fix="Use relay_engine(url).")


def check_schema(connection: Connection, part: str = "outbox", naming: Naming | None = None) -> None:
    """Raise TablesMissingError (PB-006), SchemaMismatchError (PB-007) or AccessDeniedError (PB-008) unless the tables of ``part`` fit
    this release, and their rows can be seen.

    ``part`` is outbox or inbox; ``naming`` as for :func:`.has_table`.
    """
    where, naming = mask_database_url(connection.engine.url), naming or naming_of(connection)
    plain = inbox_event.name if part == "inbox" else outbox_meta.name
    table = f"{naming.schema}.{naming.name(plain)}" if naming.schema else naming.name(plain)
    if not has_table(connection, plain, naming):
        elsewhere = unseen_schemas(connection, plain, naming)
        if elsewhere:
            raise TablesMissingError(
                f"{where} has no table {table} in the search_path of this connection, only in {', '.join(elsewhere)}.",
                fix=f"Say where: Outbox(schema={elsewhere[0]!r}); in a URL ?options=-csearch_path%3D{elsewhere[0]}.",
            )
        raise TablesMissingError(f"{where} has no table {table}.", fix=_init(part, naming))
    check_rows_seen(connection, (inbox_metadata if part == "inbox" else outbox_metadata).tables, naming)
    if part == "inbox":
        return
    sql = naming.on(connection.dialect)("SELECT schema_version FROM outbox_meta WHERE singleton = 1")
    version = connection.execute(text(sql)).scalar_one_or_none()
    if version is None:
        check_rows_seen(connection, [plain], naming, policies=True)
        raise TablesMissingError(
            f"The table {table} in {where} is empty: somebody deleted its row, or `init` did not finish.",
            fix=_init(part, naming),
        )
    if version != SCHEMA_VERSION:
        raise SchemaMismatchError(
            f"The tables in {where} have schema version {version}, this release works with {SCHEMA_VERSION}."
        )


def _init(part: str, naming: Naming) -> str:
    if naming.schema:
        return f"install(engine, schema={naming.schema!r}), or `pillarbox init` with a URL that leads there."
    option = "--part inbox " if part == "inbox" else ""
    option += f"--table-prefix {naming.prefix} " if naming.prefix and part != "inbox" else ""
    return f"Run `pillarbox init {option}--database URL` (or have the DDL of `init --sql` applied)."


# JOINED PostgreSQL's row level security: where it hides our rows, a relay would find nothing to do and report health.
_SECURED: Final = """
SELECT c.relname, current_user FROM pg_class c
WHERE c.oid IN (SELECT to_regclass(one) FROM unnest(CAST(:tables AS text[])) AS one) AND row_security_active(c.oid)
  AND (:policies OR NOT EXISTS (SELECT 1 FROM pg_policy p WHERE p.polrelid = c.oid))
ORDER BY c.relname
"""


def check_rows_seen(connection: Connection, tables: Iterable[str], naming: Naming, *, policies: bool = False) -> None:
    """Raise AccessDeniedError (PB-008) when the connection's user can see no row of one of the tables.

    That is certain where no policy exists; with ``policies``, those are blamed, too: the caller has seen nothing.
    """
    if connection.dialect.name != "postgresql":
        return
    said = naming.on(connection.dialect)
    found = connection.execute(text(_SECURED), {"tables": [said(one) for one in tables], "policies": policies}).all()
    if not found:
        return
    names, user = ", ".join(row[0] for row in found), found[0][1]
    raise AccessDeniedError(
        f"Row level security hides the rows of {names} from the user {user}.",
        fix=f"ALTER TABLE … DISABLE ROW LEVEL SECURITY, or CREATE POLICY … TO {user} USING (true) WITH CHECK (true).",
    )


# JOINED Refuses a database that allocates event row IDs in blocks.
# JOINED
# JOINED Events of one key are published in row ID order. If each session or node takes IDs from its own block, a later event can
# JOINED get a lower ID than an earlier one. It is then published out of order, and late if its ID is below the watermark.
_SINGLE_ALLOCATOR: Final = re.compile(r"\bAUTO_ID_CACHE=1\b", re.I)


def read_sequence(connection: Connection, naming: Naming = PLAIN) -> tuple[str, int] | None:
    """Return the name and the CACHE setting of the PostgreSQL sequence of event row IDs, if the column owns one."""
    sql = (
        "SELECT seqrelid::regclass::text, seqcache FROM pg_sequence"
        " WHERE seqrelid = to_regclass(pg_get_serial_sequence('outbox_event', 'id'))"
    )
    row = connection.execute(text(naming(sql))).first()
    return None if row is None else (row[0], row[1])


def check_id_allocation(connection: Connection, naming: Naming = PLAIN) -> None:
    """Raise UnorderedIdsError (PB-156) if row IDs are allocated in blocks.

    Pass ``naming`` only if the connection does not add the outbox's table prefix by itself.
    """
    if connection.dialect.name == "postgresql":
        name, cache = read_sequence(connection, naming) or ("", 1)
        if cache > 1:
            raise UnorderedIdsError(
                f"The sequence {name} has CACHE {cache}, so events would be published out of order.",
                fix=f"Run `ALTER SEQUENCE {name} CACHE 1;`.",
            )
    elif connection.dialect.name in ("mysql", "mariadb"):
        # Not tested against a real TiDB server: this follows its documentation.
        version = str(connection.exec_driver_sql("SELECT VERSION()").scalar_one())
        if "tidb" not in version.lower():
            return
        table, definition = connection.exec_driver_sql(naming("SHOW CREATE TABLE outbox_event")).one()
        if not _SINGLE_ALLOCATOR.search(definition):
            raise UnorderedIdsError(
                f"The server is TiDB ({version}) and the table {table} does not have AUTO_ID_CACHE=1, so events "
                "would be published out of order.",
                fix="Create the tables from the output of `pillarbox init --sql`, with AUTO_ID_CACHE=1 added to the "
                f"options of {table}. Pillarbox has not been tested on TiDB.",
            )


# JOINED PostgreSQL's ``synchronous_standby_names``, which applies to logical replication clients as well as to standbys.


def can_be_synchronous(standby_names: str, application_name: str) -> bool:
    """Whether the setting may match a replication client. A longer name that contains this one also counts.

    >>> can_be_synchronous("ANY 1 (a, *)", "reader"), can_be_synchronous("ANY 1 (a, b)", "reader")
    (True, False)
    """
    return "*" in standby_names or application_name.lower() in standby_names.lower()
