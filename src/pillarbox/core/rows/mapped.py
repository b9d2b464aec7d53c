"""Publications of SQLAlchemy models."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import cached_property
from typing import Any, Final
from uuid import UUID
from weakref import WeakValueDictionary

from sqlalchemy import Column, Connection, Dialect, Engine, Table, event, inspect, select, types
from sqlalchemy.engine import ChunkedIteratorResult, CursorResult
from sqlalchemy.exc import DBAPIError, InvalidRequestError
from sqlalchemy.orm import Load, Mapper, Session, make_transient_to_detached, raiseload, with_polymorphic
from sqlalchemy.sql import expression, visitors

from pillarbox.core.outbox.drafts import Drafter
from pillarbox.core.outbox.outbox import Outbox
from pillarbox.core.rows.builder import Builder
from pillarbox.core.rows.installation import install_triggers
from pillarbox.core.rows.publication import TEXTUAL_SQL, Declaration, Join, Path, Publication
from pillarbox.core.rows.sql.transactions import Access, run_transaction
from pillarbox.db.application.transaction_state import is_autocommit
from pillarbox.db.connections.consumer_engine import is_async_database
from pillarbox.db.connections.credentials import Database
from pillarbox.db.connections.engines import Timeouts, create_own_engine
from pillarbox.db.connections.execution_options import BEGIN_OPTION
from pillarbox.db.migrations.triggers import KeyColumn
from pillarbox.db.naming import Naming
from pillarbox.errors import ConfigError, NoTransactionError
from pillarbox.events.destination import To
from pillarbox.events.event import Event

declared_models: Final = WeakValueDictionary[int, "MappedModels"]()
"""Each application that publishes a model, the newest last. `pillarbox.testing` builds their events."""

_MOVE_LISTENER: Final = "Attach that do_orm_execute listener to your sessionmaker instead of the class Session."
_TIMEOUTS: Final = Timeouts(statement=300, lock=60, idle=60)


def name_by_default(model: type[Any]) -> str:
    return getattr(getattr(model, "__table__", None), "name", model.__name__)


class MappedModels:
    """The models that one application publishes. ``create_outbox`` returns an outbox with its routes and limits."""

    def __init__(self, create_outbox: Callable[[], Outbox], drafter: Drafter, naming: Naming) -> None:
        self.create_outbox = create_outbox
        self.drafter = drafter
        self.naming = naming
        self.declarations: dict[str, Declaration] = {}

    def declare(self, declaration: Declaration) -> None:
        mapper = inspect(declaration.model, raiseerr=False)
        if not isinstance(mapper, Mapper):
            raise declaration.refuse("Pass a class that SQLAlchemy maps.")
        if declaration.name in self.declarations:
            raise declaration.refuse(f"The name {declaration.name!r} is in use. Pass another name.")

        self.declarations[declaration.name] = declaration
        declared_models[id(self)] = self
        metadata = mapper.primary_key[0].table.metadata
        if not event.contains(metadata, "after_create", self._install_after_create_all):
            event.listen(metadata, "after_create", self._install_after_create_all)

    def create_builders(self, database: Database | Connection) -> list[Builder]:
        """Return a builder for each model. With a connection, they work in its transaction."""
        if not self.declarations:
            return []

        rows = MappedDatabase(self, database)
        return [Builder(rows, MappedPublication(each, rows.bind.dialect)) for each in self.declarations.values()]

    def add_triggers(self, connection: Connection) -> list[str]:
        """Create the missing triggers in the connection's transaction."""
        return install_triggers(self.create_builders(connection), lambda: nullcontext(connection), only_add=True)

    def _install_after_create_all(self, _metadata: object, connection: object, **_: Any) -> None:
        if isinstance(connection, Connection):  # A mock engine only prints the statements.
            self.add_triggers(connection)


class MappedDatabase:
    """A `RowDatabase` on the application's engine. For a URL or an async engine, it creates a synchronous one."""

    def __init__(self, models: MappedModels, database: Database | Connection) -> None:
        self.naming = models.naming
        self.drafter = models.drafter
        self._outbox = models.create_outbox()
        self._own_engine = None
        self.bind: Engine | Connection
        if isinstance(database, Connection) or (isinstance(database, Engine) and not is_async_database(database)):
            self.bind = database
        else:
            self.bind = self._own_engine = create_own_engine(database, pool_size=1, timeouts=_TIMEOUTS)

    @contextmanager
    def begin(self, access: Access = "write") -> Iterator[Connection]:
        if isinstance(self.bind, Connection):
            with nullcontext() if access == "read" else self.bind.begin_nested():
                yield self.bind
            return

        with self.bind.connect() as connection:
            # On SQLite, a transaction that reads and then writes fails instead of waiting for the write lock.
            connection.execution_options(**{BEGIN_OPTION: "IMMEDIATE" if access == "write" else "DEFERRED"})
            if is_autocommit(connection) and connection.dialect.name != "sqlite":
                connection.execution_options(isolation_level="READ COMMITTED")

            with run_transaction(connection, connection.begin, access):
                if access != "read" and is_autocommit(connection):  # A failed batch could not put its markers back.
                    raise NoTransactionError("The engine of the published models is in AUTOCOMMIT mode.")
                yield connection

    def add_all(self, connection: Connection, events: Sequence[Event[Any]], to: To | None) -> list[str]:
        return [queued.id for queued in self._outbox.add_all(connection, events, to)]

    def disconnect(self) -> None:
        if self._own_engine is not None:
            self._own_engine.dispose()


class MappedPublication(Publication):
    ORDERS_BY_AGGREGATE = True
    DATABASE_ERRORS = (DBAPIError,)

    def __init__(self, declaration: Declaration, dialect: Dialect) -> None:
        super().__init__(declaration)
        self._dialect = dialect
        self._mapper: Mapper[Any] = inspect(declaration.model)
        self._key_column = self._get_primary_key(self._mapper)
        self._attribute = self._mapper.get_property_by_column(self._key_column).key
        self.default_name = name_by_default(declaration.model)
        self.shares_table = self._mapper.inherits is not None
        self.key_attributes = [self._attribute]
        self.unique_attributes = [name for name, each in self._mapper.columns.items() if getattr(each, "unique", False)]
        self._entity = with_polymorphic(declaration.model, "*")
        self._loads = {"": (self._mapper, Load(self._entity))}  # By the lookup and a dot.
        self._unloaded: dict[str, tuple[set[str], list[str]]] = {}  # The tables or the lookup that each one needs.
        self._tables_read: set[str] = set()
        self._options: list[Any] = [raiseload("*")]  # This also overrides the model's own eager loading.

        self.key = self._describe_column(self._key_column)
        self.paths += self._join_hierarchy(self._mapper, self._key_column.table)
        for dependency in declaration.depends_on:
            if isinstance(dependency, str):
                self._declare(dependency)
            elif isinstance(mapper := inspect(dependency, raiseerr=False), Mapper):
                self.whole_tables += [self._describe_column(next(iter(table.primary_key))) for table in mapper.tables]
            else:
                raise declaration.refuse(
                    f'depends_on has {dependency}. Name each relationship, such as "items.product".'
                )
        for prefix, (mapper, option) in self._loads.items():
            self._forbid_undeclared(prefix, mapper, option)
        for entry in declaration.ignore:
            self._ignore(entry)
        self.verify()

    def _ignore(self, entry: Any) -> None:
        column = next(iter(getattr(getattr(entry, "property", None), "columns", ())), None)
        if not isinstance(column, Column) or not isinstance(column.table, Table):
            raise self.refuse_ignored(entry)

        is_copys_key = column is self._mapper.columns.get(self.declaration.key or "")
        self.ignore(KeyColumn(column.table.name, column.name, schema=column.table.schema), is_copys_key=is_copys_key)

    def _declare(self, lookup: str) -> None:
        mapper = self._mapper
        table = self._key_column.table
        path: Path = ()
        prefix = ""
        option: Any = Load(self._entity)
        for name in lookup.split("."):
            relationship = mapper.relationships.get(name)
            if relationship is None:
                known = ", ".join(mapper.relationships.keys()) or "none"
                raise self.declaration.refuse(f"{mapper.class_.__name__} has no relationship {name!r}. It has {known}.")

            if relationship.lazy in ("dynamic", "write_only"):
                raise self.declaration.refuse(f"{relationship} cannot be loaded. Use a second one with viewonly=True.")

            pairs: list[Any] = list(relationship.local_remote_pairs or ())
            if len(pairs) != (1 if relationship.secondary is None else 2):
                raise self.declaration.refuse(f"{relationship} joins on several columns. Name its class instead.")
            if relationship.secondary is not None:  # Both pairs end at the link table.
                pairs[1] = pairs[1][::-1]

            for left, right in pairs:
                if left.table is not table:  # The column belongs to a parent class or a subclass.
                    path += (self._join_primary_keys(table, left.table),)
                path += (Join(self._describe_column(left), self._describe_column(right)),)
                table = right.table

            option = option.selectinload(getattr(mapper.class_ if prefix else self._entity, name))
            self._options.append(option)
            prefix += f"{name}."
            mapper, _ = self._loads[prefix] = relationship.mapper, option
            self.paths += [path, *(path + each for each in self._join_hierarchy(mapper, table))]

    def _forbid_undeclared(self, prefix: str, mapper: Mapper[Any], option: Any) -> None:
        """Leave out the undeclared relationships, and each ``column_property`` that reads undeclared rows."""
        for name, relationship in mapper.relationships.items():
            if f"{prefix}{name}." not in self._loads:
                self._unloaded.setdefault(f"'{relationship}'", (set(), [prefix + name]))

        for each in mapper.self_and_descendants:
            owner = each.class_ if prefix else getattr(self._entity, each.class_.__name__, self._entity)
            for name, attribute in each.column_attrs.items():
                tables = self.find_unwatched(_find_tables(attribute.columns[0], [own.name for own in each.tables]))
                if tables and (each is mapper or attribute.parent is each):
                    if prefix and each is not mapper:  # No option applies to a subclass of a related class.
                        raise self.refuse_undeclared(tables)
                    self._options.append(option.defer(getattr(owner, name), raiseload=True))
                    self._unloaded[f"'{attribute}'"] = tables, []

    def _join_hierarchy(self, mapper: Mapper[Any], table: Any) -> list[Path]:
        """Return the joins to the other tables of a class with joined inheritance."""
        others = {each.local_table for each in (*mapper.iterate_to_root(), *mapper.self_and_descendants)} - {table}
        return [(self._join_primary_keys(table, other),) for other in others]

    def _join_primary_keys(self, left: Any, right: Any) -> Join:
        return Join(
            self._describe_column(self._get_primary_key(left)), self._describe_column(self._get_primary_key(right))
        )

    def _get_primary_key(self, owner: Any) -> Any:
        if len(owner.primary_key) != 1:
            raise self.declaration.refuse("Give it a primary key of one column.")
        return next(iter(owner.primary_key))

    def _describe_column(self, column: Any) -> KeyColumn:
        if not isinstance(column, Column) or not isinstance(column.table, Table):
            raise self.declaration.refuse(f"{column} is not a column of a table. Name the class in depends_on instead.")
        if column.table.schema and self._dialect.name != "postgresql":
            raise self.declaration.refuse(f"The table {column.table} must be in the outbox's database.")

        stored = self._get_stored_type(column.type)
        if not isinstance(stored, types.Integer | types.String | types.Uuid) or isinstance(stored, types.Enum):
            raise self.declaration.refuse(f"The key {column} has the type {stored!r}. Use an integer, text or a UUID.")
        return KeyColumn(column.table.name, column.name, isinstance(stored, types.Integer), column.table.schema)

    def _get_stored_type(self, declared: Any) -> Any:
        stored = declared.dialect_impl(self._dialect)
        return self._get_stored_type(stored.impl_instance) if isinstance(stored, types.TypeDecorator) else stored

    @cached_property
    def _stored_key_type(self) -> Any:
        return self._get_stored_type(self._key_column.type)

    def parse_key(self, text: str) -> Any:
        value: Any = int(text) if self.key.is_integer else text
        if isinstance(self._stored_key_type, types.Uuid):
            value = UUID(text) if self._stored_key_type.as_uuid else str(UUID(text))

        if isinstance(self._key_column.type, types.TypeDecorator):
            with suppress(NotImplementedError):  # The decorator does not convert results.
                value = self._key_column.type.process_result_value(value, self._dialect)
        return value

    def read_keys(self, connection: Connection, after: Any, limit: int) -> list[Any]:
        key = getattr(self._entity, self._attribute)
        query = select(key).order_by(key).limit(limit)
        return list(connection.scalars(query if after is None else query.where(key > after)))

    def find_keys(self, connection: Connection, keys: Sequence[Any]) -> list[Any]:
        key = getattr(self._entity, self._attribute)
        return list(connection.scalars(select(key).where(key.in_(keys))))

    @contextmanager
    def load(self, connection: Connection, keys: Sequence[Any]) -> Iterator[dict[Any, Any]]:
        query = select(self._entity).where(getattr(self._entity, self._attribute).in_(keys)).options(*self._options)
        with _BuilderSession(connection, autoflush=False, join_transaction_mode="rollback_only") as session:
            rows = {getattr(row, self._attribute): row for row in session.scalars(query).unique()}
            missing = [key for key in keys if key not in rows]
            if missing and set(self.find_keys(connection, missing)) - rows.keys():  # A new row passes the next try.
                raise ConfigError(
                    f"A listener of all sessions hides rows of {self.name}, which would be published as deleted.",
                    fix=_MOVE_LISTENER,
                )

            event.listen(session, "do_orm_execute", _note_column_load)
            event.listen(connection, "before_cursor_execute", self._record_tables, named=True)
            try:
                yield rows
            finally:
                event.remove(connection, "before_cursor_execute", self._record_tables)

    def _record_tables(self, context: Any, **_: Any) -> None:
        """Look at the compiled statement, because only that has the subqueries of attributes and the eager joins."""
        statement = getattr(getattr(context.compiled, "compile_state", None), "statement", None)
        own = context.execution_options.get("pillarbox_own_tables", ())
        self._tables_read |= {TEXTUAL_SQL} if statement is None else _find_tables(statement, own)

    def read(self, row: Any, function: Callable[..., object], *arguments: object) -> object:
        self._tables_read.clear()
        try:
            returned = function(row, *arguments)
        except InvalidRequestError as error:  # The message of `raiseload` names the attribute.
            for name, needed in self._unloaded.items():
                if name in str(error):
                    raise self.refuse_undeclared(*needed) from error
            raise

        if self._tables_read and (tables := self.find_unwatched(self._tables_read)):
            raise self.refuse_undeclared(tables)
        return returned

    @contextmanager
    def create_deleted_row(self, key: Any, on_read: Callable[..., Any]) -> Iterator[Any]:
        row = self._mapper.class_manager.new_instance()
        inspect(row).dict[self._attribute] = key
        make_transient_to_detached(row)  # Reading any other attribute now needs the session's connection.
        with Session(autoflush=False) as session:
            session.get_bind = on_read  # type: ignore[method-assign]
            session.add(row)
            try:
                yield row
            except InvalidRequestError:  # A relationship with lazy="raise".
                on_read()


class _BuilderSession(Session):
    """A class of its own, so that its listener can run before those of all sessions."""


@event.listens_for(_BuilderSession, "do_orm_execute", insert=True)
def _refuse_cached_result(state: Any) -> Any:
    result = state.invoke_statement()
    if not isinstance(result, ChunkedIteratorResult | CursorResult):  # Only these read from a cursor.
        raise ConfigError(
            "A listener of all sessions answers queries itself, as a cache does.",
            fix=_MOVE_LISTENER,
        )
    return result


def _note_column_load(state: Any) -> None:
    if state.is_column_load:  # A deferred column belongs to a row that is watched.
        state.update_execution_options(pillarbox_own_tables=[table.name for table in state.bind_mapper.tables])


def _find_tables(clause: Any, own: Collection[str]) -> set[str]:
    """Return the tables in which SQL reads anything but one row of the ``own`` tables."""
    tables = set()
    for each in visitors.iterate(clause):
        source = getattr(each, "table", each)
        if isinstance(source, expression.TableClause) and source.name not in own:
            tables.add(source.name)
        elif isinstance(source, expression.Alias):
            tables |= _find_tables(source.element, ())
        elif isinstance(each, expression.ScalarSelect):  # Without another table, it reads `own`.
            tables |= _find_tables(each.element, own) or set(own)
        elif isinstance(each, expression.TextClause) or (
            getattr(each, "is_literal", False) and not re.fullmatch(r"[\w*']+", str(each))
        ):
            tables.add(TEXTUAL_SQL)
    return tables
