"""Install, verify and remove a publication's triggers.

Each trigger gets its own transaction, because locking several tables could deadlock with the application.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from typing import Final

from sqlalchemy import Connection

from pillarbox.core.rows.builder import Builder
from pillarbox.core.rows.sql.tables import Tables, list_publications
from pillarbox.db.inspection import has_table
from pillarbox.db.migrations.triggers import KeyColumn, Trigger, Triggers, name_prefix, triggers_on
from pillarbox.db.naming import Naming
from pillarbox.errors import ConfigError, TriggersMissingError
from pillarbox.support.text.commands import quote_arguments
from pillarbox.support.text.wording import counted

_KEPT: Final = "could not take over"
_KEEP_DEFINER: Final = (
    " Writes fail without their definer, so keep that user. To take them over, set log_bin_trust_function_creators = 1."
)

Begin = Callable[[], AbstractContextManager[Connection]]


def install_triggers(builders: Sequence[Builder], begin: Begin | None = None, *, only_add: bool = False) -> list[str]:
    """Make the triggers match the declarations, and request a check. Return a sentence for each publication.

    Args:
        builders: Those of one outbox.
        begin: Opens a transaction. By default, the builders' connection is used, and is closed afterwards.
        only_add: Leave existing triggers alone, because the caller may be older than the deployed application.
    """
    if not builders:
        return []

    database = builders[0].database
    installer = _Installer(begin or database.begin, database.naming)
    try:
        return installer.install(builders, only_add=only_add)
    finally:
        if begin is None:
            database.disconnect()


def remove_publication(begin: Begin, naming: Naming, name: str) -> int | None:
    """Delete a publication's triggers and then its rows. Return the number of triggers, or None if it had neither.

    Raises:
        TriggersMissingError: This user cannot see or drop a trigger (PB-210). The rows are kept.
    """
    with begin() as connection:
        tables = Tables(connection, naming, name)
        if tables.is_registered() and triggers_on(connection, naming).may_hide(name, tables.read_trigger_state()):
            raise TriggersMissingError(
                f"{name} may have triggers that the server hides from this user, or does not let it drop.",
                fix="Run the same command as a user who can create triggers. That takes the TRIGGER privilege, and with"
                " binary logging also SUPER or log_bin_trust_function_creators = 1.",
            )

    count = _Installer(begin, naming).drop_others(name, keep=())
    with begin() as connection:
        rows = Tables(connection, naming, name).delete_all()
    return count if rows or count else None


def require_triggers(builder: Builder) -> set[str]:
    """Raise PB-210 if a trigger is missing, disabled or outdated. Otherwise return `Triggers.read_state`."""
    with builder.read() as tables:
        triggers = triggers_on(tables.connection, tables.naming)
        wanted = _define(builder, triggers)
        if missing := triggers.find_missing(wanted):
            raise _lacks_triggers(builder, missing)
        return triggers.read_state(wanted) if wanted else set()


def find_missing_triggers(builder: Builder, connection: Connection) -> TriggersMissingError | None:
    """Return PB-210 if the model's table exists, but a trigger is missing. This reads only the server's catalogs."""
    triggers = triggers_on(connection, builder.database.naming)
    if not has_table(connection, "pillarbox_marker", triggers.naming) or not triggers.has_column(
        builder.publication.key
    ):
        return None

    missing = triggers.find_missing(_define(builder, triggers))
    return _lacks_triggers(builder, missing) if missing else None


def list_obsolete_triggers(builder: Builder, connection: Connection) -> set[str]:
    """Return the names of the triggers that an earlier release or declaration has installed."""
    triggers = triggers_on(connection, builder.database.naming)
    return triggers.list_names(builder.name) - {trigger.name for trigger in _define(builder, triggers)}


@dataclass(frozen=True, slots=True)
class _Installer:
    begin: Begin
    naming: Naming

    def install(self, builders: Sequence[Builder], *, only_add: bool) -> list[str]:
        with self.begin() as connection:
            if not has_table(connection, "pillarbox_marker", self.naming):
                reason = "Pillarbox's tables are missing or outdated"
                return [f"{builder.name} has no triggers yet, because {reason}." for builder in builders]

        # Dropping waits for more transactions than creating does, so it comes last.
        declared = {builder.name for builder in builders}
        outcomes = [self._create_all(builder, declared, only_add=only_add) for builder in builders]
        for outcome in outcomes:
            if not only_add and not outcome.absent:
                outcome.counts["dropped"] = self.drop_others(outcome.name, keep=outcome.wanted)
        return [outcome.describe() for outcome in outcomes]

    def _create_all(self, builder: Builder, declared: set[str], *, only_add: bool) -> _Outcome:
        """Create or repair triggers. A migration may have stopped at an earlier state, so skip missing columns."""
        with self._step() as triggers, triggers.acting_as_definer():
            _refuse_renamed_model(builder, triggers, declared)
            wanted = _define(builder, triggers)
            columns = {builder.publication.key, *(trigger.column for trigger in wanted)}
            absent = {column for column in columns if not triggers.has_column(column)}
            possible = [trigger for trigger in wanted if trigger.column not in absent]
            for trigger in possible:
                triggers.require_supported(trigger)

            work = dict.fromkeys(() if only_add else _names(triggers.find_outdated(possible)), "repaired")
            work |= dict.fromkeys(_names(triggers.find_missing(possible)), "created")
            hidden = _names(possible) - work.keys() - triggers.list_names(builder.name)

        for trigger in possible:
            if trigger.name in work:
                with self._step() as triggers, triggers.acting_as_definer():
                    triggers.create(builder.name, trigger)
                    if work[trigger.name] == "repaired" and triggers.find_outdated([trigger]):
                        work[trigger.name] = _KEPT

        if not absent:
            with self.begin() as connection:  # This may wait for another installer, so it must not hold MySQL's lock.
                tables = builder.tables(connection)
                tables.request_check()
                if not tables.is_registered():  # Otherwise a builder may hold that row's lock.
                    tables.register()

        return _Outcome(builder.name, _names(wanted), absent, bool(hidden), Counter(work.values()))

    def drop_others(self, publication: str, keep: Collection[str]) -> int:
        """Drop a publication's triggers, except those with these names. Return their number."""
        with self.begin() as connection:
            names = triggers_on(connection, self.naming).list_names(publication).difference(keep)
        if not names:
            return 0

        for name in sorted(names):
            with self._step() as triggers:
                triggers.drop(name)

        with self._step() as triggers:
            remaining = sorted(names & triggers.list_names(publication))
        if remaining:
            raise TriggersMissingError(
                f"This user cannot drop the outdated triggers or trigger functions {', '.join(remaining)}.",
                fix="Run the same command once as their owner, or as an administrator.",
            )
        return len(names)

    @contextmanager
    def _step(self) -> Iterator[Triggers]:
        with self.begin() as connection:
            triggers = triggers_on(connection, self.naming)
            with triggers.changing():
                yield triggers


@dataclass(frozen=True, slots=True)
class _Outcome:
    """What `install_triggers` has found and done for a publication."""

    name: str
    wanted: set[str]
    absent: set[KeyColumn]
    has_hidden: bool
    counts: Counter[str]

    def describe(self) -> str:
        if self.absent:
            tables = _list_tables(self.absent)
            return f"{self.name} lacks triggers. Run this again when {tables} has been created or migrated."
        if self.has_hidden:
            return f"{self.name} has its triggers, but this user lacks the TRIGGER privilege to check or repair them."

        changes = ", ".join(f"{action} {count}" for action, count in self.counts.items() if count) or "changed none"
        advice = _KEEP_DEFINER if self.counts[_KEPT] else ""
        return f"{self.name} has {counted(len(self.wanted), 'trigger')}: {changes}.{advice}"


def _refuse_renamed_model(builder: Builder, triggers: Triggers, declared: set[str]) -> None:
    """Raise PB-001 for a new publication with a default name, if its table has one that is no longer declared."""
    publication = builder.publication
    on_table = [name for name, table in triggers.list_installed() if table == publication.key.table.lower()]
    if builder.name != publication.default_name or publication.shares_table or not on_table:
        return

    registered = list_publications(triggers.connection, triggers.naming)
    for other in () if builder.name in registered else sorted(registered - declared):
        if any(name.startswith(name_prefix(triggers.naming, other, of_own_table=True)) for name in on_table):
            raise ConfigError(
                f"The table {publication.key.table} is already published as {other}. Under the new name "
                f"{builder.name}, its copies would miss deletions.",
                fix=f'If you have renamed the model or its table, pass name="{other}" to publish(). Otherwise pass '
                f"a name of your choice, or run `pillarbox unpublish {quote_arguments(other)}`. Then migrate again.",
            )


def _define(builder: Builder, triggers: Triggers) -> list[Trigger]:
    return triggers.define(builder.name, builder.list_watches())


def _lacks_triggers(builder: Builder, missing: Sequence[Trigger]) -> TriggersMissingError:
    tables = _list_tables(trigger.column for trigger in missing)
    return TriggersMissingError(f"{builder.name} is not published: it lacks triggers on {tables}.")


def _names(triggers: Iterable[Trigger]) -> set[str]:
    return {trigger.name for trigger in triggers}


def _list_tables(columns: Iterable[KeyColumn]) -> str:
    return ", ".join(sorted({column.table for column in columns}))
