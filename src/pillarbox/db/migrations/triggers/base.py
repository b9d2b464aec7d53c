"""What a trigger watches, and the operations on triggers that each server implements."""

from __future__ import annotations

import hashlib
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final, NamedTuple

from sqlalchemy import Connection

from pillarbox.db.dialects import dialect_of, quote_name
from pillarbox.db.markers import ROW, Priority, insert_marker_sql, request_check_sql
from pillarbox.db.naming import Naming
from pillarbox.db.raw_sql import execute
from pillarbox.errors import TriggersMissingError

NAME: Final = "@NAME@"
"""Stands for the trigger's name in its definition."""

RETRY_SECONDS: float = 60.0
"""How long each change of a trigger is tried again while its table is in use."""


class KeyColumn(NamedTuple):
    """A column, usually a primary or foreign key, in one of the application's tables."""

    table: str
    name: str
    is_integer: bool = False
    schema: str | None = None

    def is_beside(self, other: KeyColumn) -> bool:
        """Return True if both columns are in the same table."""
        return (self.schema, self.table) == (other.schema, other.table)

    def quote_table(self, connection: Connection) -> str:
        return ".".join(quote_name(connection, part) for part in (self.schema, self.table) if part)


class Watch(NamedTuple):
    """Each write to the column's table inserts a marker with this source and the column's value.

    Attributes:
        source: If it is None, the write requests a check of the whole publication instead.
        parent: The published table, if this column refers to it directly.
        ignored: An update that changes only these columns needs no marker.
    """

    column: KeyColumn
    source: str | None
    parent: str | None = None
    ignored: tuple[str, ...] = ()


class Trigger(NamedTuple):
    column: KeyColumn
    statements: list[str]
    ignored: tuple[str, ...] = ()
    name: str = NAME


def digest(value: object) -> str:
    """Return 32 hexadecimal digits for a value that consists of strings, bytes, numbers and tuples."""
    return hashlib.blake2b(repr(value).encode(), digest_size=16).hexdigest()


def name_prefix(naming: Naming, publication: str | None = None, *, of_own_table: bool = False) -> str:
    """Return how the names of the outbox's triggers begin, or a publication's, or those for its own primary key."""
    outbox = f"pillarbox_{digest(naming.prefix)[:6]}_"
    return outbox if publication is None else f"{outbox}{digest(publication)[:12]}_{'row_' * of_own_table}"


def refuse(table: str, reason: object, fix: str) -> TriggersMissingError:
    return TriggersMissingError(
        f"No trigger can be installed on {table}: {reason}",
        fix=f"{fix} If you cannot have triggers, pass triggers=False and check_every=SECONDS to publish().",
    )


class Triggers(ABC):
    """The triggers of one outbox, as a connection sees them.

    `create` and `drop` delay the application by about a second at a time, as `table_locks` describes. They raise PB-009
    if the table stays in use.
    """

    SELECT_TRIGGERS: str
    """A query for the name and the table of each trigger."""

    def __init__(self, connection: Connection, naming: Naming) -> None:
        self.connection = connection
        self.naming = naming

    def define(self, publication: str, watches: Iterable[Watch]) -> list[Trigger]:
        triggers = {}
        for watch in watches:
            for trigger in self._define(publication, watch):
                is_own = watch.source == ROW and trigger.column == watch.column
                prefix = name_prefix(self.naming, publication, of_own_table=is_own)
                name = prefix + digest((trigger.statements, trigger.ignored))[:16]
                statements = [statement.replace(NAME, name) for statement in trigger.statements]
                triggers[name] = trigger._replace(name=name, statements=statements)

        return list(triggers.values())

    def list_installed(self, publication: str | None = None) -> set[tuple[str, str]]:
        """Return the name of each trigger of a publication or of the outbox, with its table in lower case."""
        prefix = name_prefix(self.naming, publication)
        rows = self._query(self.naming(self.SELECT_TRIGGERS))
        return {(name, (table or "").lower()) for name, table in rows if name.startswith(prefix)}

    def list_names(self, publication: str | None = None) -> set[str]:
        return {name for name, _ in self.list_installed(publication)}

    def may_hide(self, publication: str, state: set[str] | None) -> bool:
        """Return True if `list_names` may miss a trigger. ``state`` is an earlier `read_state`, if there is one."""
        return False

    def find_missing(self, triggers: Sequence[Trigger]) -> list[Trigger]:
        """Return those that do not record their table's changes."""
        installed = self.list_installed()
        return [trigger for trigger in triggers if (trigger.name, trigger.column.table.lower()) not in installed]

    def find_outdated(self, triggers: Sequence[Trigger]) -> list[Trigger]:
        """Return those that exist, but should be created again. For example, they may run as a former user."""
        return []

    def require_supported(self, trigger: Trigger) -> None:  # noqa: B027 - SQLite supports every table.
        """Raise PB-210 if the table would make this trigger miss changes or fail writes."""

    def changing(self) -> AbstractContextManager[None]:
        """Prepare the connection for `create` and `drop`."""
        return nullcontext()

    def acting_as_definer(self) -> AbstractContextManager[None]:
        """Keep only the privileges that a trigger will have, for `create` and `find_outdated`."""
        return nullcontext()

    @abstractmethod
    def has_column(self, column: KeyColumn) -> bool: ...

    @abstractmethod
    def read_state(self, triggers: Sequence[Trigger]) -> set[str]:
        """Return facts about these triggers and their tables. If one of them ends, a change may have no marker."""

    @abstractmethod
    def create(self, publication: str, trigger: Trigger) -> None:
        """Create or repair a trigger. Raise PB-210 if the server refuses it, or if it would make writes fail.

        On MySQL, an existing trigger stays as it is if the server lets only administrators create triggers.
        """

    @abstractmethod
    def drop(self, name: str) -> None: ...

    @abstractmethod
    def _define(self, publication: str, watch: Watch) -> Iterator[Trigger]: ...

    def _mark_sql(self, publication: str, source: str | None, key: str = "", **options: str) -> str:
        """Return the statement that inserts a marker with this key, or that requests a check if there is no source."""
        dialect = dialect_of(self.connection)
        if source is None:
            return request_check_sql(dialect, publication, **options)
        return insert_marker_sql(dialect, publication, Priority.LIVE, source, key, **options)

    def _query(self, sql: str, *parameters: object) -> list[Any]:
        return list(execute(self.connection, sql, *parameters))

    def _quote(self, name: str) -> str:
        return quote_name(self.connection, name)
