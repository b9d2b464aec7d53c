"""Create or migrate the tables, or return the DDL for a database administrator to run."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from io import StringIO
from pathlib import Path
from typing import Any, Final, Literal, TypeAlias, TypeVar

from alembic.operations import Operations
from alembic.runtime.migration import MigrationContext, MigrationStep
from alembic.script import Script, ScriptDirectory
from sqlalchemy import URL, Connection, Dialect, Engine, MetaData, func, insert, inspect, make_url, select, text
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession
from sqlalchemy.util.concurrency import in_greenlet

from pillarbox.db import add_procedure, modes, status_view
from pillarbox.db.connections.engines import Timeouts, relay_engine
from pillarbox.db.dialects import MYSQL, POSTGRES, dialect_of
from pillarbox.db.errors import translate_error
from pillarbox.db.inspection import DRAIN_OLD_OUTBOX, check_id_allocation, check_schema, columns, has_table, has_view
from pillarbox.db.migrations.lock import MigrationTarget, change_tables, migration_lock
from pillarbox.db.naming import PLAIN, Naming, naming_of
from pillarbox.db.schema import (
    FIRST_RELEASED_SCHEMA_VERSION,
    INBOX_VERSION_TABLE,
    SCHEMA_VERSION,
    VERSION_TABLE,
    archive_metadata,
    inbox_metadata,
    outbox_cdc,
    outbox_meta,
    outbox_metadata,
    outbox_partition,
)
from pillarbox.errors import ConfigError, InvalidUrlError, SchemaMismatchError, SessionTypeError
from pillarbox.events.partitions import HASH_NAME, PARTITIONS

T = TypeVar("T")
Part = Literal["outbox", "inbox"]
"""A group of tables that has its own migrations and can be installed separately."""
InstallTarget: TypeAlias = Engine | AsyncEngine | Connection | URL | str

PARTS: Final[tuple[Part, ...]] = ("outbox", "inbox")
DIALECTS: Final = ("mysql", "mariadb", "postgresql", "sqlite")
VERSION_TABLES: Final[Mapping[Part, str]] = {"outbox": VERSION_TABLE, "inbox": INBOX_VERSION_TABLE}
METADATA: Final[Mapping[Part, MetaData]] = {"outbox": outbox_metadata, "inbox": inbox_metadata}

MIGRATION_TIMEOUTS: Final = Timeouts(statement=3_600)
"""The timeout is one hour, because a single statement of a migration may build an index on a large table."""

_PRERELEASE_REVISION: Final = re.compile(r"000\d")
_RELEASED_REVISION: Final = re.compile(r"[1-9][0-9]*")
_USE_TABLE_PREFIX: Final = (
    'Give Pillarbox\'s tables a prefix: pass table_prefix="pb_" in your code and --table-prefix pb_ to the commands.'
    " With Django, rename the existing table instead."
)
_RENAME_INBOX_TABLE: Final = (
    "Rename that table, because table_prefix does not apply to the inbox. If this service has no consumers,"
    " run `pillarbox init --part outbox` instead."
)
_REPLACE_OLD_INBOX: Final = (
    "Drain it first: with the checkout that created it, resolve the effects that `pillarbox effects list` shows, then "
    "stop the consumers. Save the rows of the inbox tables, drop the tables, run `pillarbox init` and restore the "
    "rows."
)


def install(
    database: InstallTarget,
    parts: Sequence[Part] = PARTS,
    *,
    timeout: float = 30.0,
    table_prefix: str = "",
    schema: str = "",
) -> list[str]:
    """Create Pillarbox's tables, or migrate them to this release.

    It is safe to call this repeatedly, from several processes at once, and while applications and relays are running.
    Tables that a newer release has migrated are left unchanged, so you can roll back to this release.

    Args:
        database: An engine (sync or async), a URL or a connection. In an Alembic migration, pass ``op.get_bind()``.
            With an async connection, call ``await connection.run_sync(install)``. If you pass a connection, the changes
            are part of its transaction, and you must commit. MySQL and MariaDB cannot run DDL in a transaction, so on
            those servers a second connection from the same engine makes the changes.
        parts: ``["outbox"]``, ``["inbox"]`` or both. Defaults to both.
        timeout: How long to wait for another installation, or for transactions that use the tables, in seconds.
            Defaults to 30.
        table_prefix: A prefix for the names of the outbox tables. The inbox tables never have one. Defaults to none.
        schema: The existing PostgreSQL schema to create the tables in. Defaults to the connection's ``search_path``.

    Returns:
        One sentence for each part, describing what was done.

    Raises:
        DatabaseUnavailableError: The ``timeout`` passed while waiting for a lock (PB-009).
        DatabaseError: The tables belong to an incompatible newer release, an earlier development checkout or another
            application (PB-007).
        SetupError: The prefix is not valid (PB-033).
        ConfigError: A part or the schema does not exist, or ``database`` has an unsupported type (PB-001).
        TransactionError: ``database`` is an async connection or session (PB-027).
        InvalidUrlError: The URL cannot be used (PB-002).
        DatabaseUnavailableError: The database at the URL cannot be reached (PB-004).

    Example:
        >>> from pillarbox import sqlite_engine
        >>> install(sqlite_engine("sqlite://"))
        ['Created the outbox (revision 1).', 'Created the inbox (revision 1).']
    """
    unknown = [part for part in parts if part not in PARTS]
    if unknown:
        raise ConfigError(f"There is no part {unknown[0]!r}, only {' and '.join(PARTS)}.", fix='Pass e.g. ["inbox"].')

    def install_parts(bind: Engine | Connection) -> list[str]:
        summaries: list[str] = []
        target = MigrationTarget(bind, table_prefix, schema)
        for lock_naming, locked_parts in _group_by_lock(parts, target.naming):
            with migration_lock(target, timeout, lock_naming) as connection:
                for part in parts:  # Check all parts before changing any, because MySQL cannot roll back DDL.
                    _check_can_migrate(connection, part)
                summaries += [_install_part(connection, part, timeout) for part in locked_parts]
                if "outbox" in locked_parts:
                    check_id_allocation(connection)
        return summaries

    return _run_with_bind(database, install_parts)


def _group_by_lock(parts: Sequence[Part], naming: Naming) -> list[tuple[Naming, Sequence[Part]]]:
    """Group the parts by migration lock.

    Each table prefix has its own lock. The inbox tables never have a prefix, so they use the lock of the unprefixed
    naming (`PLAIN`).
    """
    if not naming.prefix:
        return [(naming, parts)]
    return [(naming if part == "outbox" else PLAIN, [part]) for part in parts]


def _install_part(connection: Connection, part: Part, timeout: float) -> str:
    context = _migration_context(part, connection=connection, transactional_ddl=False)
    current_revision, latest_revision = context.get_current_revision(), load_scripts(part).get_current_head()
    if is_from_newer_release(part, current_revision):
        return f"The {part} has revision {current_revision} of a newer release, and was left unchanged."
    if current_revision is None:
        _check_no_name_collision(connection, part)
    if current_revision != latest_revision or (part == "outbox" and not has_view(connection, status_view.VIEW)):
        tables = [*METADATA[part].sorted_tables, *(archive_metadata.sorted_tables if part == "outbox" else ())]
        existing = [table.name for table in tables if has_table(connection, table.name)]
        change_tables(connection, existing, timeout, lambda: _run_migrations(connection, context, part))
    if part == "outbox" and dialect_of(connection) is MYSQL:
        add_procedure.create_if_missing(connection)
    repaired_tables = _restore_initial_rows(connection) if part == "outbox" else []
    if current_revision is None:
        return f"Created the {part} (revision {latest_revision})."
    if current_revision != latest_revision:
        return f"Migrated the {part} from revision {current_revision} to {latest_revision}."
    summary = f"The {part} is up to date (revision {latest_revision})"
    if repaired_tables:
        summary += f"; restored the missing rows of {' and '.join(repaired_tables)}"
    return f"{summary}."


def _run_migrations(connection: Connection, context: MigrationContext, part: Part) -> None:
    """Run the pending scripts and update the view. After a failure at any statement, it is safe to call this again."""
    # PostgreSQL cannot change a column that a view uses. Dropping the view also drops its privileges, so they are
    # granted again afterward. On MySQL the view stays, because a failed migration would not bring it back.
    scripts, dialect, grantees = load_scripts(part), dialect_of(connection), list[str]()
    if part == "outbox" and dialect.has_transactional_ddl:
        grantees += connection.scalars(text(status_view.SELECT_GRANTEES)) if dialect is POSTGRES else ()
        connection.execute(text(status_view.DROP))
    for script in _list_pending_scripts(scripts, context.get_current_heads()):
        script.module.upgrade(Operations(context))
        if not script.is_head:
            context.stamp(scripts, script.revision)
    if part == "outbox":
        connection.exec_driver_sql(status_view.create(connection.dialect.name))
    for role in grantees:
        connection.execute(text(f"GRANT SELECT ON {status_view.VIEW} TO {role}".replace(":", "\\:")))
    context.stamp(scripts, "head")  # This comes last, so that the newest revision implies the newest view.


def _restore_initial_rows(connection: Connection) -> list[str]:
    """Restore the rows that the first migration inserted, and return the names of the tables that were missing any.

    Test suites that empty every table delete these rows, too. If the row of ``outbox_meta`` is gone, the number of
    partitions is inferred from the remaining rows of ``outbox_partition``.
    """
    repaired_tables = []
    # Without an explicit LIMIT, MySQL's sql_select_limit could truncate the result.
    existing_partitions = set(connection.scalars(select(outbox_partition.c.partition_no).limit(1 << 16)))
    partitions = connection.scalar(select(func.max(outbox_meta.c.partitions)))
    if partitions is None:
        partitions = max(existing_partitions, default=PARTITIONS - 1) + 1
        mode = modes.LOG if connection.scalar(select(outbox_cdc.c.singleton)) else modes.POLLING
        connection.execute(
            insert(outbox_meta).values(
                singleton=1, schema_version=SCHEMA_VERSION, partitions=partitions, hash_name=HASH_NAME, mode=mode
            )
        )
        repaired_tables.append(outbox_meta.name)
    if missing := sorted(set(range(partitions)) - existing_partitions):
        connection.execute(insert(outbox_partition), [{"partition_no": number} for number in missing])
        repaired_tables.append(outbox_partition.name)
    return repaired_tables


# Checks before migrating


def _check_can_migrate(connection: Connection, part: Part) -> None:
    revision = _migration_context(part, connection=connection).get_current_revision()
    if is_from_newer_release(part, revision):
        if part == "outbox":  # After a rollback, this release can use the tables unless the schema version has changed.
            check_schema(connection)
    elif revision is not None:
        _check_revision(part, revision)
    if part == "inbox" or not has_table(connection, "outbox_meta"):
        return
    # Unreleased versions of Pillarbox also used revision 1, but for different tables, so check the schema version too.
    if "schema_version" in columns(connection, "outbox_meta"):
        version = connection.scalar(text("SELECT schema_version FROM outbox_meta"))
        if version is not None and version < FIRST_RELEASED_SCHEMA_VERSION:
            raise _earlier_checkout_error(part)


def is_from_newer_release(part: Part, revision: str | None) -> bool:
    """Return True if the revision is later than all of this release's revisions, which are consecutive numbers."""
    if revision is None or not _RELEASED_REVISION.fullmatch(revision):
        return False
    return int(revision) > int(load_scripts(part).get_current_head() or 0)


def _check_revision(part: Part, revision: str) -> None:
    if _PRERELEASE_REVISION.fullmatch(revision):
        raise _earlier_checkout_error(part)
    if revision not in {script.revision for script in load_scripts(part).walk_revisions()}:
        raise SchemaMismatchError(
            f"The {part} has revision {revision!r}, which this release does not know.",
            fix="Run `pillarbox init` with the newest release in use.",
        )


def _earlier_checkout_error(part: Part) -> SchemaMismatchError:
    return SchemaMismatchError(
        f"The {part} was created by an earlier checkout of Pillarbox and cannot be migrated. Nothing was changed.",
        fix=DRAIN_OLD_OUTBOX if part == "outbox" else _REPLACE_OLD_INBOX,
    )


def _check_no_name_collision(connection: Connection, part: Part) -> None:
    """Raise if another application's table has the name of a Pillarbox table.

    Tables that an interrupted installation has left behind are accepted.
    """
    for table in METADATA[part].sorted_tables:
        if not has_table(connection, table.name):
            continue
        name = naming_of(connection).name(table.name)
        missing = sorted({column.name for column in table.c} - columns(connection, table.name))
        if not missing and not inspect(connection).get_pk_constraint(name)["constrained_columns"]:
            missing = ["primary key"]
        if missing:
            raise SchemaMismatchError(
                f"A table named {name} already exists and is not Pillarbox's: it has no {', '.join(missing)}.",
                fix=_USE_TABLE_PREFIX if part == "outbox" else _RENAME_INBOX_TABLE,
            )


# Alembic and offline DDL


def load_scripts(part: Part) -> ScriptDirectory:
    folder = str(Path(__file__).parent / part)
    return ScriptDirectory(folder, version_locations=[folder])


def _list_pending_scripts(scripts: ScriptDirectory, current: tuple[str, ...]) -> list[Script]:
    return list(scripts.iterate_revisions("head", current or None))[::-1]


def _migration_context(
    part: Part, *, connection: Connection | None = None, dialect: Dialect | None = None, **options: Any
) -> MigrationContext:
    """Return an Alembic context that upgrades one part to the newest revision, without needing an ``env.py``."""

    def list_steps(current: tuple[str, ...], _context: MigrationContext) -> list[MigrationStep]:
        scripts = load_scripts(part)
        pending = _list_pending_scripts(scripts, current)
        return [MigrationStep.upgrade_from_script(scripts.revision_map, script) for script in pending]

    naming = PLAIN if connection is None else naming_of(connection)
    options |= {"version_table": naming.name(VERSION_TABLES[part]), "fn": list_steps}
    return MigrationContext.configure(connection=connection, dialect=dialect, opts=options)


def ddl(dialect_name: str, parts: Sequence[Part] = PARTS, *, since: str | None = None, table_prefix: str = "") -> str:
    """Return the statements that `install` would run, as a script for ``psql``, ``mysql`` or ``sqlite3``.

    The script also fills the version table, so a later `install` continues from the right revision.

    Args:
        dialect_name: One of `DIALECTS`.
        parts: The parts to include.
        since: Include only the migrations after this revision. By default, the script is for an empty database.
        table_prefix: A prefix for the names of the outbox tables.
    """
    naming = Naming(table_prefix)
    if dialect_name not in DIALECTS:
        raise InvalidUrlError(f"Pillarbox has no tables for {dialect_name!r}, only for {', '.join(DIALECTS)}.")
    return "\n".join(naming(_render_part(part, dialect_name, since)) for part in parts)


def _render_part(part: Part, dialect_name: str, since: str | None) -> str:
    if since is not None:
        _check_revision(part, since)
    script = StringIO()
    transactional = dialect_of(dialect_name).has_transactional_ddl
    dialect = make_url(f"{dialect_name}://").get_dialect()()
    dialect.insert_returning = False  # Older servers do not support RETURNING, and a script does not need it.
    context = _migration_context(
        part, dialect=dialect, as_sql=True, output_buffer=script, transactional_ddl=transactional, starting_rev=since
    )
    with context.begin_transaction():
        if part == "outbox" and transactional:  # PostgreSQL cannot change a column that a view uses.
            script.write(f"{status_view.DROP};\n\n")
        context.run_migrations(op=Operations(context))
        if part == "outbox":
            script.write(f"{status_view.create(dialect_name)};\n\n")
        if not transactional:
            script.write("COMMIT;\n")  # Commit the version row even if the client has autocommit disabled.
        if part == "outbox" and since is None and dialect_of(dialect_name) is MYSQL:
            script.write(f"\n{add_procedure.SCRIPT}")
    return f"-- Pillarbox: the {part} for {dialect_name}\n\n{script.getvalue().strip()}\n"


# The kinds of `database` argument


def _run_with_bind(database: InstallTarget, work: Callable[[Engine | Connection], T]) -> T:
    """Call ``work`` with a synchronous engine or connection for ``database``."""
    if isinstance(database, Engine) and database.dialect.is_async and not in_greenlet():
        database = AsyncEngine(database)  # The caller passed an AsyncEngine's sync_engine from synchronous code.
    if isinstance(database, (Engine, Connection)):
        return work(database)
    if isinstance(database, AsyncEngine):
        return _run_in_new_event_loop(database, work)
    if isinstance(database, (str, URL)):
        engine = relay_engine(database, timeouts=MIGRATION_TIMEOUTS)
        try:
            return work(engine)
        except SQLAlchemyError as error:
            raise translate_error(error, database) from error
        finally:
            engine.dispose()
    if isinstance(database, (AsyncConnection, AsyncSession)):
        raise SessionTypeError(
            f"install() cannot use an {type(database).__name__} directly.",
            fix="Call `await connection.run_sync(install)`.",
        )
    raise ConfigError(
        f"install() takes an Engine, a Connection or a URL, got {type(database).__name__}.",
        fix="In an offline migration (`alembic upgrade --sql`), use the output of `pillarbox init --sql`.",
    )


def _run_in_new_event_loop(async_engine: AsyncEngine, work: Callable[[Engine | Connection], T]) -> T:
    """Call ``work`` on a separate thread, because the caller's event loop may be running.

    Most async drivers tie a connection to the loop that opened it. So this uses a copy of the engine's pool, with the
    same arguments and listeners. SQLite keeps the original pool, because an in-memory database exists only there.
    """
    engine = async_engine.sync_engine
    uses_pool_copy = dialect_of(engine).has_server
    if uses_pool_copy:
        engine = Engine(engine.pool.recreate(), engine.dialect, engine.url, hide_parameters=engine.hide_parameters)

    def run_in_greenlet(connection: Connection) -> T:
        # This connection was only needed to enter SQLAlchemy's greenlet, and it may be the only one in the pool.
        connection.close()
        try:
            return work(engine)
        finally:
            if uses_pool_copy:
                engine.dispose()

    async def run() -> T:
        async with AsyncEngine(engine).connect() as connection:
            return await connection.run_sync(run_in_greenlet)

    def run_in_thread() -> T:
        with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:  # psycopg refuses Windows' default loop.
            return runner.run(run())

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(run_in_thread).result()
