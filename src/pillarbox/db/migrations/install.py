"""Creating and migrating the tables, one process at a time."""

from __future__ import annotations

from collections.abc import Sequence

from alembic.operations import Operations
from alembic.runtime.migration import MigrationContext
from alembic.script import ScriptDirectory
from alembic.util import CommandError
from sqlalchemy import ColumnElement, Connection, Engine, inspect, select, text

from pillarbox.db import clock, ranges
from pillarbox.db import status_view as view
from pillarbox.db.archive_schema import archive_metadata
from pillarbox.db.catalog import columns, has_table, has_view
from pillarbox.db.id_allocation import check_id_allocation
from pillarbox.db.migrations import bytewise
from pillarbox.db.migrations.alone import Place, alone, lock_tables
from pillarbox.db.migrations.ddl import METADATA, PARTS, Part, ddl, include_object, migration, scripts
from pillarbox.db.migrations.mend import mend
from pillarbox.db.migrations.target import Target, run_on
from pillarbox.db.naming import PLAIN, Naming, naming_of
from pillarbox.db.schema import SINCE, inbox_effect, outbox_ready, outbox_relay
from pillarbox.errors import ConfigError, MigrationLockedError, SchemaMismatchError, TablesMissingError

__all__ = ["PARTS", "Part", "ddl", "downgrade", "include_object", "install"]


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
        version = connection.execute(text("SELECT schema_version FROM outbox_meta WHERE one = 1")).scalar_one()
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
        after = ranges.expand(connection, after=after)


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
    living = select(outbox_relay.c.relay_id).where(outbox_relay.c.seen_until > text(clock.now(connection)), *which)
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
