"""Creating and migrating the tables, one process at a time."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from io import StringIO
from pathlib import Path
from typing import Any, Final, Literal, TypeVar

from alembic.operations import Operations
from alembic.runtime.migration import MigrationContext
from alembic.script import ScriptDirectory
from alembic.util import CommandError
from sqlalchemy import (
    URL,
    ColumnElement,
    Connection,
    Dialect,
    Engine,
    MetaData,
    func,
    insert,
    inspect,
    make_url,
    select,
    text,
)
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession
from sqlalchemy.util.concurrency import in_greenlet

from pillarbox.db import clock, modes, ranges
from pillarbox.db import status_view as view
from pillarbox.db.engines import Timeouts, relay_engine
from pillarbox.db.errors import translate_error
from pillarbox.db.inspection import check_id_allocation, columns, has_table, has_view
from pillarbox.db.migrations import bytewise
from pillarbox.db.migrations.lock import Place, alone, lock_tables
from pillarbox.db.naming import NAMES, PLAIN, Naming, naming_of
from pillarbox.db.schema import (
    INBOX_VERSION_TABLE,
    SCHEMA_VERSION,
    SINCE,
    VERSION_TABLE,
    archive_metadata,
    inbox_effect,
    inbox_metadata,
    outbox_log,
    outbox_meta,
    outbox_metadata,
    outbox_partition,
    outbox_ready,
    outbox_relay,
)
from pillarbox.errors import (
    ConfigError,
    InvalidUrlError,
    MigrationLockedError,
    SchemaMismatchError,
    SessionTypeError,
    TablesMissingError,
)
from pillarbox.events.partitions import HASH_NAME, PARTITIONS

__all__ = ["PARTS", "Part", "ddl", "downgrade", "include_object", "install"]


PARTS: Final = ("outbox", "inbox")


def install(
    database: Target,
    parts: Sequence[Part] = PARTS,
    *,
    deadline: float = 30.0,
    table_prefix: str = "",
    schema: str = "",
) -> list[str]:
    """Create the tables of ``parts``, or migrate them to this release; says what it did, one sentence each.

    ``database`` is an Engine, an AsyncEngine, a URL, or a Connection: that of ``op.get_bind()`` in your own migration,
    or of ``await connection.run_sync(install)``. With a Connection all is part of its transaction, and yours to commit;
    MySQL and MariaDB commit DDL by themselves, so there another connection of its engine does the work.

    Can be run at any time, also while writers and relays work. Of two at once the second waits up to ``deadline``
    seconds. ``table_prefix`` goes before the names of the outbox's tables; the inbox's have none. ``schema`` is the one
    in which the tables are to be (PostgreSQL; it must exist). Raises MigrationLockedError (PB-009), SchemaMismatchError (PB-007) for
    tables of a newer release, InvalidTablePrefixError (PB-033), and what is wrong with a URL.
    """
    unknown = [part for part in parts if part not in PARTS]
    if unknown:
        raise ConfigError(f"There is no part {unknown[0]!r}, only {' and '.join(PARTS)}.", fix='Pass e.g. ["inbox"].')

    def work(found: Engine | Connection) -> list[str]:
        done: list[str] = []
        place = Place(found, table_prefix, schema)
        for naming, together in _locked_together(parts, place.naming):
            with alone(place, deadline, naming) as connection:
                done += [_install(connection, part, deadline, ours=place.is_ours) for part in together]
                if "outbox" in together:
                    check_id_allocation(connection)
        return done

    return run_on(database, work)


def _locked_together(parts: Sequence[Part], naming: Naming) -> list[tuple[Naming, Sequence[Part]]]:
    """All of them, unless the outbox has a lock of its own: the inbox is everybody's."""
    if not naming.prefix:
        return [(naming, parts)]
    return [(naming if part == "outbox" else PLAIN, [part]) for part in parts]


def _install(connection: Connection, part: Part, deadline: float, *, ours: bool) -> str:
    before = migration(part, connection=connection).get_current_revision()
    head = scripts(part).get_current_head()
    _check_known(scripts(part), before, part)
    mended = mend(connection, before) if part == "outbox" and before is not None else []
    if before == head and (part == "inbox" or has_view(connection, view.VIEW)):
        said = f"The {part} is up to date (revision {head})"
        return f"{said}; put back what was missing in {' and '.join(mended)}." if mended else f"{said}."
    if before == head and not has_table(connection, outbox_relay.name):
        raise SchemaMismatchError(
            "An earlier `init --downgrade` did not finish.", fix="Run it again; then `pillarbox init`, if you want."
        )
    _check_names_free(connection, part)
    if part == "outbox" and before is not None:
        _check_no_row_is_leased(connection)
    # Where only the version is gone, the tables are full: no statement may take them for new ones.
    new = before is None and not has_table(connection, METADATA[part].sorted_tables[0].name)
    if connection.dialect.name == "postgresql" and not new:
        bytewise.prepare(connection, bytewise.KEYS[part], deadline, ours=ours)
    context = migration(part, connection=connection, transactional_ddl=False, from_nothing=new)
    _run(connection, context, part, deadline)
    return (
        f"Created the {part} (revision {head})." if before is None else f"Migrated the {part} from {before} to {head}."
    )


def _run(connection: Connection, context: MigrationContext, part: Part, deadline: float) -> None:
    """Without the view meanwhile: PostgreSQL refuses to change columns that a view shows."""
    tables = [*METADATA[part].sorted_tables, *(archive_metadata.sorted_tables if part == "outbox" else ())]
    lock_tables(connection, [table.name for table in tables if has_table(connection, table.name)], deadline)
    readers: Sequence[str] = ()
    if part == "outbox":
        readers = connection.scalars(text(view.READERS)).all() if connection.dialect.name == "postgresql" else ()
        connection.execute(text(view.DROP))
    context.run_migrations(op=Operations(context))
    if part == "outbox":
        version = connection.execute(text("SELECT schema_version FROM outbox_meta WHERE singleton = 1")).scalar_one()
        connection.exec_driver_sql(
            view.create(connection.dialect.name, schema=version, ranges=has_table(connection, "outbox_range"))
        )
    for role in readers:
        connection.execute(text(f"GRANT SELECT ON {view.VIEW} TO {role}".replace(":", "\\:")))


def downgrade(
    engine: Engine, revision: str, *, part: Part = "outbox", deadline: float = 30.0, table_prefix: str = ""
) -> str:
    """Take the outbox (or the inbox) back to an older ``revision``, for an older release; says what it did.

    Run it with the newer release and without relays (consumers); events and marks stay, and what the older tables
    cannot express (holds, later delivery) becomes a retry. The record of effects goes with its tables. Raises MigrationLockedError
    (PB-009), also while relays live or effects are in doubt, SchemaMismatchError (PB-007) for an unknown revision,
    TablesMissingError (PB-006) where nothing is.
    """
    place = Place(engine, table_prefix)
    with alone(place, deadline, place.naming if part == "outbox" else PLAIN) as connection:
        before = migration(part, connection=connection).get_current_revision()
        if before is None:
            raise TablesMissingError(f"There is no {part} to take back.", fix="Nothing needs to be done.")
        _check_known(scripts(part), before, part)
        _check_known(scripts(part), revision, part)
        if revision >= before:
            return f"The {part} is at revision {before}; nothing to take back."
        (_check_no_relay_lives if part == "outbox" else _check_no_doubt)(connection)
        if part == "outbox" and revision < "0006":
            _leave_ranges(connection)
        context = migration(part, connection=connection, to=revision, transactional_ddl=False)
        _run(connection, context, part, deadline)
        return f"Took the {part} back from {before} to {revision}."


def _leave_ranges(connection: Connection) -> None:
    """Older releases know receipts and ready rows only."""
    if not has_table(connection, "outbox_range"):
        return
    if connection.execute(text("SELECT 1 FROM outbox_log")).first():
        raise MigrationLockedError(
            "This outbox is sent from the log.", fix="Run `pillarbox init --source polling` first."
        )
    after: int | None = 0
    while after is not None:
        after = ranges.expand_ranges(connection, after=after)


def _check_no_row_is_leased(connection: Connection) -> None:
    """Up to the second schema, relays could lease single rows. What one of them has on its way must not be sent by
    another relay at the same time, and such a relay would not find its columns any more."""
    if "leased_until" not in columns(connection, outbox_ready.name):
        return
    if has_table(connection, outbox_relay.name):
        _check_no_relay_lives(connection, outbox_relay.c.lease == "row")
    left_for = clock.age(connection, "MAX(leased_until)")
    left = connection.execute(text(f"SELECT {left_for}, MAX(owner) FROM outbox_ready WHERE owner <> ''")).one()
    if left[0] is not None and left[0] < 0:
        raise MigrationLockedError(
            f"Events are leased by relays that lease single rows ({left[1]}), for up to {-left[0]:.0f} s more.",
            fix="Stop those relays, and run it again when the leases have ended.",
        )


def _check_no_relay_lives(connection: Connection, *which: ColumnElement[bool]) -> None:
    if not has_table(connection, outbox_relay.name):  # a downgrade that was killed half-way
        return
    living = select(outbox_relay.c.relay_id).where(outbox_relay.c.alive_until > text(clock.now(connection)), *which)
    found = connection.scalars(living.order_by(outbox_relay.c.relay_id)).all()
    if found:
        raise MigrationLockedError(
            f"Relays are at work on this outbox: {', '.join(found)}.", fix="Stop them first, all of them."
        )


def _check_no_doubt(connection: Connection) -> None:
    if not has_table(connection, inbox_effect.name):  # a downgrade that was killed half-way
        return
    doubtful = select(inbox_effect.c.effect_id).where(inbox_effect.c.state.in_(("started", "unknown"))).limit(1)
    if connection.scalars(doubtful).first() is not None:
        raise MigrationLockedError(
            "Effects are in doubt.", fix="`pillarbox effects list`, and resolve them: their record goes."
        )


def _check_names_free(connection: Connection, part: Part) -> None:
    """A table of one of our names is what an older release or a killed install left, or somebody else's: its columns
    tell. Those that a migration adds may be missing."""
    for table in METADATA[part].sorted_tables:
        if not has_table(connection, table.name):
            continue
        expected = {column.name for column in table.c if SINCE not in column.info}
        lacking = expected - columns(connection, table.name)
        if (
            not lacking
            and not inspect(connection).get_pk_constraint(naming_of(connection).name(table.name))["constrained_columns"]
        ):
            lacking = {"primary key"}
        if lacking:
            raise SchemaMismatchError(
                f"There is a table {naming_of(connection).name(table.name)} already that is not Pillarbox's: "
                f"it has no {', '.join(sorted(lacking))}.",
                fix="Rename it, or give Pillarbox a database of its own.",
            )


def _check_known(directory: ScriptDirectory, revision: str | None, part: Part) -> None:
    try:
        if revision is not None:
            directory.get_revision(revision)
    except CommandError as error:
        raise SchemaMismatchError(
            f"The {part} has revision {revision!r}, which this release does not know: a newer one made it.",
            fix="Run init with the newest release in use.",
        ) from error


# JOINED The DDL as text, and what users' own migrations need to know about our tables.
Part = Literal["outbox", "inbox"]
PARTS: Final[tuple[Part, ...]] = ("outbox", "inbox")
DIALECTS: Final = ("mysql", "mariadb", "postgresql", "sqlite")

VERSION_TABLES: Final[Mapping[Part, str]] = {"outbox": VERSION_TABLE, "inbox": INBOX_VERSION_TABLE}
METADATA: Final[Mapping[Part, MetaData]] = {"outbox": outbox_metadata, "inbox": inbox_metadata}
OUR_TABLES: Final = frozenset(
    {*outbox_metadata.tables, *inbox_metadata.tables, *archive_metadata.tables, *VERSION_TABLES.values()}
)
_PREFIXED: Final = re.compile(rf"[a-z][a-z0-9_]*({'|'.join(sorted(OUR_TABLES & NAMES))})")


def ddl(dialect_name: str, parts: Sequence[Part] = PARTS, *, since: str | None = None, table_prefix: str = "") -> str:
    """All statements that an empty database needs, ready to be run by a client such as ``psql`` or ``mysql``.

    ``dialect_name``: mysql, mariadb, postgresql or sqlite. The text comes from the same migrations as ``install``, and
    includes the version table, so that a later ``install`` knows where it stands. ``since``: only what tables of that
    revision need to become those of this release. ``table_prefix`` goes before the names of the outbox's tables.
    """
    naming = Naming(table_prefix)
    if dialect_name not in DIALECTS:
        raise InvalidUrlError(f"Pillarbox has no tables for {dialect_name!r}, only for {', '.join(DIALECTS)}.")
    return "\n".join(naming(_ddl_of(part, dialect_name, since)) for part in parts)


def _ddl_of(part: Part, dialect_name: str, since: str | None) -> str:
    text = StringIO()
    one_transaction = dialect_name in ("postgresql", "sqlite")
    dialect = make_url(f"{dialect_name}://").get_dialect()()
    dialect.insert_returning = False  # older servers lack it, and a script has no use for the answer
    context = migration(
        part,
        dialect=dialect,
        as_sql=True,
        output_buffer=text,
        transactional_ddl=one_transaction,
        starting_rev=since,
        from_nothing=since is None,
    )
    with context.begin_transaction():
        if part == "outbox" and since is not None:  # PostgreSQL refuses to change columns that a view shows
            context.impl.static_output(f"{view.DROP};\n")
        context.run_migrations(op=Operations(context))
        if part == "outbox":
            context.impl.static_output(f"{view.DROP};\n\n{view.create(dialect_name)};\n")
        if not one_transaction:
            context.impl.static_output("COMMIT;")  # MySQL: the version row, for a client without autocommit
    return f"-- Pillarbox: the {part} for {dialect_name}\n\n{text.getvalue().strip()}\n"


def migration(
    part: Part,
    *,
    connection: Connection | None = None,
    dialect: Dialect | None = None,
    to: str | None = None,
    **options: Any,
) -> MigrationContext:
    """Alembic's context for one part's history, without an env.py and without its process-wide ``op``.

    It leads to the newest revision, or back ``to`` an older one.
    """
    directory = scripts(part)

    def steps(revision: Any, _context: object) -> Any:
        return directory._upgrade_revs("head", revision) if to is None else directory._downgrade_revs(to, revision)

    naming = naming_of(connection) if connection is not None else Naming()
    options["version_table"] = naming.name(VERSION_TABLES[part])
    options["fn"] = steps
    return MigrationContext.configure(connection=connection, dialect=dialect, opts=options)


def scripts(part: Part) -> ScriptDirectory:
    """The packaged migration scripts of one part."""
    folder = str(Path(__file__).parent / part)
    return ScriptDirectory(folder, version_locations=[folder])


def include_object(item: Any, name: str | None, kind: str, reflected: bool, compare_to: Any) -> bool:
    """For your own Alembic ``env.py``: leaves Pillarbox's tables out of autogenerate, whatever their prefix.

    >>> include_object(None, "outbox_event", "table", True, None), include_object(None, "orders", "table", True, None)
    (False, True)

    Pass it to ``context.configure(..., include_object=pillarbox.include_object)``, or call it from your own.
    """
    if kind != "table":
        return getattr(getattr(item, "table", None), "name", None) not in OUR_TABLES
    # A table of yours may have such a name: it is in your metadata, and not only in the database.
    only_there = reflected and compare_to is None
    return name not in OUR_TABLES and not (only_there and _PREFIXED.fullmatch(name or ""))


# JOINED What people hold when they want tables, as an engine or a connection that statements run on.
T = TypeVar("T")
Target = Engine | AsyncEngine | Connection | URL | str

MIGRATION_TIMEOUTS: Final = Timeouts(statement=3_600)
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
        engine = relay_engine(database, timeouts=MIGRATION_TIMEOUTS)
        try:
            return work(engine)
        except SQLAlchemyError as error:
            raise translate_error(error, database) from error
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


# JOINED Rows that `init` writes once, and that all rely on: a test suite that empties every table takes them, too.


def mend(connection: Connection, revision: str) -> list[str]:
    """Put them back where they are missing; returns the names of the tables that lacked some.

    The number of partitions is that of ``outbox_partition``, as far as that is left.
    """
    schema, mended = min(int(revision), SCHEMA_VERSION), []
    owned = has_table(connection, outbox_partition.name)
    every = select(outbox_partition.c.partition_no).limit(1 << 16)  # or MySQL's sql_select_limit would be the limit
    numbers = set(connection.scalars(every)) if owned else set()
    partitions = connection.scalar(select(func.max(outbox_meta.c.partitions)))
    if partitions is None:
        partitions = max(numbers, default=PARTITIONS - 1) + 1
        values: dict[str, Any] = {"schema_version": schema, "partitions": partitions, "hash_name": HASH_NAME}
        values |= {"lease": "partition"} if schema >= 3 else {}
        by_log = has_table(connection, outbox_log.name) and connection.scalar(select(outbox_log.c.singleton))
        connection.execute(
            insert(outbox_meta).values(singleton=1, mode=modes.LOG if by_log else modes.POLLING, **values)
        )
        mended.append(outbox_meta.name)
    missing = sorted(set(range(partitions)) - numbers) if owned else []
    if missing:
        connection.execute(insert(outbox_partition), [{"partition_no": number} for number in missing])
        mended.append(outbox_partition.name)
    return mended
