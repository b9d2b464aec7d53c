"""What the builder needs from an ORM. `mapped` and `frameworks.django.rows` implement it."""

from __future__ import annotations

import inspect
import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, Final, NamedTuple, Protocol

from pillarbox.errors import ConfigError, UndeclaredDependencyError

if TYPE_CHECKING:  # Every Django process imports this module, so it must not import SQLAlchemy.
    from sqlalchemy import Connection

    from pillarbox.core.outbox.drafts import Drafter
    from pillarbox.db.naming import Naming
    from pillarbox.db.triggers import KeyColumn
    from pillarbox.events.destination import To
    from pillarbox.events.event import Event

DAY: Final = 86_400.0
TEXTUAL_SQL: Final = "textual SQL"
"""Stands for the tables of a statement that Pillarbox cannot check."""


@dataclass(frozen=True, slots=True)
class Declaration:
    """The arguments of ``publish``."""

    model: Any
    to_event: Callable[[Any, bool], object]
    depends_on: Sequence[Any]
    name: str
    check_every: float | None = DAY
    triggers: bool = True
    key: str | None = None

    def __post_init__(self) -> None:
        if not re.fullmatch(r"[\w.-]{1,100}", self.name, re.ASCII):  # The name is a literal in SQL.
            raise self.refuse('Pass name="…" with up to 100 ASCII letters, digits, dots, hyphens and underscores.')
        if not callable(self.to_event) or inspect.iscoroutinefunction(self.to_event):
            raise self.refuse(
                "Define to_event(row, deleted) with `def`. Its relations are loaded, so it needs no await."
            )
        if isinstance(self.depends_on, str):
            raise self.refuse(f"Pass a list of relations: [{self.depends_on!r}].")
        if self.check_every is None and not self.triggers:
            raise self.refuse("Without triggers, only checks find its changes. Set check_every.")
        if self.check_every is not None and not (isinstance(self.check_every, int | float) and self.check_every > 0):
            raise self.refuse("Set check_every to a positive number of seconds, or to None.")

    def refuse(self, fix: str) -> ConfigError:
        return ConfigError(f"The model {self.model.__name__} cannot be published.", fix=fix)


class Join(NamedTuple):
    """A step from one table to the next, whose rows have equal values in these columns."""

    left: KeyColumn
    right: KeyColumn


Path = tuple[Join, ...]


class Publication(ABC):
    """A declaration, resolved to tables and columns.

    Attributes:
        ORDERS_BY_AGGREGATE: Whether an event's aggregate is its default ordering key, as it is in ``add``.
        key: The primary key.
        key_attributes: The attributes in which a row has it.
        paths: The joins from the model's table to each related table that ``to_event`` reads.
        whole_tables: The primary keys of the tables that it reads without a relation.
        whole_table_reads: A counter that grows whenever ``to_event`` queries one of those tables.
    """

    ORDERS_BY_AGGREGATE: ClassVar[bool]
    DATABASE_ERRORS: ClassVar[tuple[type[Exception], ...]]
    key: KeyColumn
    key_attributes: list[str]

    def __init__(self, declaration: Declaration) -> None:
        self.declaration = declaration
        self.name = declaration.name
        self.paths: list[Path] = []
        self.whole_tables: list[KeyColumn] = []
        self.whole_table_reads = 0

    @abstractmethod
    def parse_key(self, text: str) -> Any:
        """Convert a key's text, from a marker or from ``str``, to the value that the ORM uses."""

    @abstractmethod
    def read_keys(self, connection: Connection, after: Any, limit: int) -> list[Any]:
        """Return the next primary keys in ascending order."""

    @abstractmethod
    def find_keys(self, connection: Connection, keys: Sequence[Any]) -> list[Any]:
        """Return the primary keys of those rows that exist."""

    @abstractmethod
    def load(self, connection: Connection, keys: Sequence[Any]) -> AbstractContextManager[dict[Any, Any]]:
        """Yield the existing rows by key, with their relations. The next two methods work only in that block."""

    @abstractmethod
    def describe(self, row: Any, *, deleted: bool) -> object:
        """Call ``to_event``, and refuse if it reads something that is not declared."""

    @abstractmethod
    def describe_deleted(self, key: Any) -> object:
        """Call ``to_event`` for a row that has only its primary key. Raise an exception if it reads more."""

    @contextmanager
    def replacing_key(self, row: Any, text: str) -> Iterator[None]:
        """Give a loaded row another primary key for the block, unnoticed by its ORM."""
        own = {name: vars(row)[name] for name in self.key_attributes}
        vars(row).update(dict.fromkeys(own, self.parse_key(text)))
        try:
            yield
        finally:
            vars(row).update(own)

    def find_unwatched(self, tables: set[str]) -> set[str]:
        return tables - {column.table for column in self.whole_tables}

    def record_query(self, tables: set[str]) -> set[str]:
        """Note that ``to_event`` has queried these tables, and return those that are not declared."""
        unwatched = self.find_unwatched(tables)
        self.whole_table_reads += len(tables - unwatched)
        return unwatched

    def refuse_undeclared(self, tables: Collection[str], lookups: Sequence[str] = ()) -> UndeclaredDependencyError:
        """Return PB-211 for a ``to_event`` that has queried these tables, and followed these relations."""
        entries = [repr(each) if isinstance(each, str) else each.__name__ for each in self.declaration.depends_on]
        entries += [*map(repr, lookups), *(f"<the model of {table}>" for table in sorted(tables))]
        fix = f"Declare depends_on=[{', '.join(entries)}] (with the mixin, publish_with), and migrate."
        if tables:
            fix += " Each write to a listed model checks all rows, so prefer to read through a relation's attribute."
        return UndeclaredDependencyError(
            f"to_event of {self.name} reads {', '.join([*lookups, *sorted(tables)])}, whose changes it would miss.",
            fix="Write the query with the ORM, so that its tables are known." if TEXTUAL_SQL in tables else fix,
        )


class RowDatabase(Protocol):
    """The database with the application's tables and the outbox."""

    naming: Naming
    drafter: Drafter

    def connect(self) -> AbstractContextManager[Connection]:
        """Yield a connection for reading."""

    def begin(self) -> AbstractContextManager[Connection]:
        """Yield a connection in a transaction that the ORM shares, or in a savepoint of a test's transaction."""

    def add_all(self, connection: Connection, events: Sequence[Event[Any]], to: To | None) -> list[str]:
        """Add events in that transaction, and return their IDs."""

    def disconnect(self) -> None:
        """Close the connection that the calling thread would otherwise keep."""


def begin_sql(dialect_name: str) -> list[str]:
    """Return the first statements of a builder's transaction.

    Each read must see what the previous builder saw, although the lock is taken inside the transaction. At this level,
    MySQL's ``INSERT ... SELECT`` also locks none of the application's rows.
    """
    read_committed = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED"
    if dialect_name == "postgresql":
        # The timeout frees a frozen process's lock. A bitmap scan would read all markers to find the first ones.
        timeout = "set_config('idle_in_transaction_session_timeout', '60s', true)"
        return [read_committed, f"SELECT {timeout}, set_config('enable_bitmapscan', 'off', true)"]
    return [] if dialect_name == "sqlite" else [read_committed]
