"""What the builder needs from an ORM. `mapped` and `frameworks.django.rows` implement it."""

from __future__ import annotations

import inspect
import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, Final, NamedTuple, NoReturn, Protocol

from pillarbox.errors import ConfigError, UndeclaredDependencyError, UnpublishableWriteError
from pillarbox.support.text.logs import get_logger

if TYPE_CHECKING:  # Every Django process imports this module, so it must not import SQLAlchemy.
    from sqlalchemy import Connection

    from pillarbox.core.outbox.drafts import Drafter
    from pillarbox.core.rows.sql.transactions import Access
    from pillarbox.db.migrations.triggers import KeyColumn
    from pillarbox.db.naming import Naming
    from pillarbox.events.destination import To
    from pillarbox.events.event import Event

log = get_logger("pillarbox.rows")

DAY: Final = 86_400.0
PRIMARY_KEY: Final = "pk"
"""As the declared key, this means the primary key in both ORMs, and keeps the ordering keys."""
TEXTUAL_SQL: Final = "textual SQL"
"""Stands for the tables of a statement that Pillarbox cannot check."""
_SAMPLE_KEY: Final = "1".zfill(32)  # This is an integer, a text and a UUID.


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
    ignore: Sequence[Any] = ()

    def __post_init__(self) -> None:
        if not re.fullmatch(r"[\w.-]{1,100}", self.name, re.ASCII):  # The name is a literal in SQL.
            raise self.refuse('Pass name="…" with up to 100 ASCII letters, digits, dots, hyphens and underscores.')
        if not callable(self.to_event) or inspect.iscoroutinefunction(self.to_event):
            raise self.refuse(
                "Define to_event(row, deleted) with `def`. Its relations are loaded, so it needs no await."
            )
        if isinstance(self.depends_on, str):
            raise self.refuse(f"Pass a list of relations: [{self.depends_on!r}].")
        if isinstance(self.ignore, str) or not isinstance(self.ignore, Collection):
            raise self.refuse("Pass a list of columns as ignore, such as [User.last_login].")
        if self.check_every is None and not self.triggers:
            raise self.refuse("Without triggers, only checks find its changes. Set check_every.")
        if self.check_every is not None and not (isinstance(self.check_every, int | float) and self.check_every > 0):
            raise self.refuse("Set check_every to a positive number of seconds, or to None.")
        if self.key not in (None, PRIMARY_KEY):
            attribute = inspect.getattr_static(self.model, str(self.key), None)
            if attribute is None or inspect.isfunction(attribute):
                raise self.refuse(f"It has no column or property {self.key!r}. Pass the name of one as key.")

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
        default_name: The name that the publication has without ``name=``.
        key: The primary key.
        key_attributes: The attributes in which a row has it.
        unique_attributes: The other attributes that can identify a row.
        shares_table: Whether the table also has rows of other classes.
        paths: The joins from the model's table to each related table that ``to_event`` reads.
        whole_tables: The primary keys of the tables that it reads without a relation.
    """

    ORDERS_BY_AGGREGATE: ClassVar[bool]
    DATABASE_ERRORS: ClassVar[tuple[type[Exception], ...]]
    default_name: str
    key: KeyColumn
    key_attributes: list[str]
    unique_attributes: list[str]
    shares_table = False

    def __init__(self, declaration: Declaration) -> None:
        self.declaration = declaration
        self.name = declaration.name
        self.paths: list[Path] = []
        self.whole_tables: list[KeyColumn] = []
        self._ignored: list[KeyColumn] = []

    def list_columns(self) -> list[KeyColumn]:
        """Return the columns that identify and link the rows. Each watched table has at least one."""
        return [self.key, *self.whole_tables, *(column for path in self.paths for join in path for column in join)]

    def list_ignored(self, table_of: KeyColumn) -> tuple[str, ...]:
        return tuple(sorted({each.name for each in self._ignored if each.is_beside(table_of)}))

    def refuse_ignored(self, entry: object) -> ConfigError:
        return self.declaration.refuse(f"ignore has {entry!r}. Pass a model's column, such as User.last_login.")

    def ignore(self, column: KeyColumn, *, is_copys_key: bool) -> None:
        """Accept an entry of ``ignore``, once the paths are known."""
        keys = {each.name for each in self.list_columns() if each.is_beside(column)}
        if not keys:
            raise self.declaration.refuse(f"The table {column.table} is not watched. Remove {column.name} from ignore.")
        if column.name in keys or is_copys_key:
            raise self.declaration.refuse(f"{column.table}.{column.name} identifies or links rows. Do not ignore it.")
        self._ignored.append(column)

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
        """Yield the existing rows by key, with their relations. `read` works only in that block."""

    @abstractmethod
    def read(self, row: Any, function: Callable[..., object], *arguments: object) -> object:
        """Call a function such as ``to_event`` with a row, and refuse if it reads something that is not declared."""

    @abstractmethod
    def create_deleted_row(self, key: Any, on_read: Callable[..., object]) -> AbstractContextManager[Any]:
        """Yield a row that has only its primary key. In the block, reading any other data calls ``on_read``."""

    def describe_deleted(self, key: Any) -> object:
        """Call ``to_event`` for a row that has only its primary key. Raise an error if it reads more."""
        refusals = []

        def refuse(*_: object, **__: object) -> NoReturn:
            refusals.append(self._refuse_missing_key())
            raise refusals[0]

        try:
            with self.create_deleted_row(key, refuse) as row:
                return self.declaration.to_event(row, True)
        except AttributeError as error:  # Only a loaded row has what its own __init__ stores.
            if getattr(error, "obj", None).__class__ is not self.declaration.model:
                raise
            refuse()
        finally:
            if refusals:  # `to_event` may have caught or wrapped the error.
                raise refusals[0]

    def _refuse_missing_key(self) -> Exception:
        if self.declaration.key is not None:
            return UnpublishableWriteError(
                "Its last event is older than the declared key, so the ledger lacks its deletion event.",
                fix="Run `pillarbox resync` once with the earlier to_event.",
            )

        primary_key = self.key_attributes[0] if self.key.is_integer else PRIMARY_KEY
        public_id = next(iter(self.unique_attributes), "public_id")
        return self.declaration.refuse(
            "Its deletion event reads more than the primary key, so declare by which attribute the copy knows a row."
            f' Add key="{primary_key}" to publish() for the primary key, or name a public ID, as in'
            f' key="{public_id}". With the mixin, set publish_key.'
        )

    def verify(self, *keys: Any) -> None:
        """Raise PB-001 if the model's key or its missing ``key`` would leave a copy wrong. The default is a sample."""
        try:
            keys = keys or (self.parse_key(_SAMPLE_KEY),)
            for key in keys:
                self.require_stable_text(key)
            if self.declaration.key is None:
                self.describe_deleted(keys[0])
        except ConfigError:
            raise
        except Exception as error:  # noqa: BLE001 - If a real deletion fails like this, its row reports the error.
            log.debug("a trial deletion of %s has failed: %r", self.name, error)

    def require_stable_text(self, key: Any) -> None:
        """Raise PB-001 unless the key's text leads back to it. Otherwise an existing row could count as deleted."""
        with suppress(Exception):  # The user's type can raise anything.
            if self.parse_key(str(key)) == key:
                return
        raise self.declaration.refuse(f"The type of {self.key.name} changes the text of its values. Use a plain type.")

    def find_unwatched(self, tables: set[str]) -> set[str]:
        return tables - {column.table for column in self.whole_tables}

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

    def begin(self, access: Access = "write") -> AbstractContextManager[Connection]:
        """Yield a connection in a transaction that the ORM shares, or in a savepoint of a test's transaction."""

    def add_all(self, connection: Connection, events: Sequence[Event[Any]], to: To | None) -> list[str]:
        """Add events in that transaction, and return their IDs."""

    def disconnect(self) -> None:
        """Close the connection that the calling thread would otherwise keep."""
