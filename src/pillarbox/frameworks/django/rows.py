"""Publications of Django models, and their backfill. ``core/rows`` does the work."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

import django
import django.conf
from django.apps import apps
from django.db import DEFAULT_DB_ALIAS, Error, connections, models, reset_queries, router, transaction
from django.db.models import Model, Prefetch, QuerySet, prefetch_related_objects
from django.db.models.expressions import RawSQL
from sqlalchemy import Connection, Engine

from pillarbox.core.outbox.backfill import BATCH_SIZE, BackfillProgress, run_backfill
from pillarbox.core.rows.builder import Builder
from pillarbox.core.rows.installation import install_triggers
from pillarbox.core.rows.publication import TEXTUAL_SQL, Declaration, Join, Path, Publication
from pillarbox.core.rows.sql.transactions import Access, run_transaction
from pillarbox.db.connections.execution_options import CREDENTIALS_OPTION
from pillarbox.db.markers import FORCED_ROW, Priority
from pillarbox.db.migrations.triggers import KeyColumn
from pillarbox.db.naming import PLAIN
from pillarbox.errors import ConfigError
from pillarbox.events.destination import To
from pillarbox.events.event import Event
from pillarbox.frameworks.django import conf, outbox
from pillarbox.frameworks.django.changes import list_declarations
from pillarbox.frameworks.django.primary_reads import reading_from_primary
from pillarbox.frameworks.django.private_django import making_queries_unique, reserve_prefetched_rows
from pillarbox.frameworks.django.transactions import borrow_connection
from pillarbox.support.text.logs import get_logger

if TYPE_CHECKING:
    from pillarbox.support.config import Config

_log = get_logger("pillarbox.rows")

_TABLE_IN_QUERY: Final = re.compile(r'\b(?:FROM|JOIN)\s+(?:[`"]?\w+[`"]?\.)?(?:[`"]([^`"]+)[`"]|(\w+))', re.IGNORECASE)
_RELATION_IN_QUERY: Final = re.compile(r"'depends_on (\w+)'")
_CONTENT_TYPES: Final = "django_content_type"  # Django caches these rows, and only migrations change them.


def backfill(
    rows: type[Model] | QuerySet[Any],
    *,
    after: Any = None,
    batch_size: int = BATCH_SIZE,
    progress: Callable[[BackfillProgress], object] | None = None,
) -> BackfillProgress:
    """Publish existing rows of a published model again, even if they are unchanged. The application can keep running.

    This call only marks the rows, and locks none. The relay builds their events, after those of live changes.
    Memory use depends only on the batch size. Inside ``atomic()``, the markers commit with that block.

    Args:
        rows: The model, for all of its rows, or a QuerySet that is not sliced.
        after: Start after this primary key. Defaults to the first row.
        batch_size: The number of rows in one transaction. Defaults to 500.
        progress: Called after each batch. By default, a line is printed to standard error every two seconds.

    Returns:
        The number of rows, and the last primary key.

    Raises:
        ConfigError: The model is not published, the QuerySet is sliced, or ``batch_size`` is invalid (PB-001).

    Example:
        In ``manage.py shell``:

            backfill(Product)
            backfill(Product.objects.filter(shop=7), after=41_500)
    """
    queryset = rows if isinstance(rows, QuerySet) else QuerySet(rows)
    alias = queryset.select_for_update().db  # A replica could lack the newest rows.
    builders = [
        each for each in create_builders(alias) if issubclass(queryset.model, each.publication.declaration.model)
    ]
    if not builders or queryset.query.is_sliced:
        raise ConfigError(
            f"backfill() cannot publish these rows of {queryset.model.__name__}.",
            fix="Pass a published model, or a QuerySet of it that is not sliced. A migration needs no backfill.",
        )

    source = _MarkedRows(queryset.using(alias), builders)
    return run_backfill(source, after=after, batch_size=batch_size, progress=progress)


class _MarkedRows:
    def __init__(self, queryset: QuerySet[Any], builders: Sequence[Builder]) -> None:
        self._queryset = queryset
        self._builders = builders

    def read_keys(self, after: Any, limit: int) -> list[Any]:
        return _read_keys(self._queryset, after, limit)

    def publish(self, keys: Sequence[Any], *, skip_locked: bool) -> Sequence[Any]:
        with self._builders[0].database.begin() as connection:
            for builder in self._builders:
                builder.tables(connection).mark(Priority.BACKFILL, FORCED_ROW, [str(key) for key in keys])
        return keys


def _read_keys(rows: QuerySet[Any], after: Any, limit: int) -> list[Any]:
    if after is not None:
        rows = rows.filter(pk__gt=after)
    return list(rows.order_by("pk").values_list("pk", flat=True)[:limit])


def create_builders(alias: str) -> list[Builder]:
    """Return a builder for each published model that has its table in this database."""
    declarations = list_declarations()
    if not declarations:
        return []

    aliases = conf.current().databases
    for declaration in declarations:
        is_migrated = any(router.allow_migrate_model(each, declaration.model) for each in aliases)
        if not is_migrated or _find_written_database(declaration.model) not in (None, *aliases):
            raise declaration.refuse('Add its database to PILLARBOX["DATABASES"].')

    if alias in aliases and not connections[alias].settings_dict["AUTOCOMMIT"]:  # Then `atomic` would never commit.
        raise declarations[0].refuse(f"Remove AUTOCOMMIT from the settings of the database {alias!r}.")

    database = _DjangoDatabase(alias)
    return [
        Builder(database, _ModelPublication(declaration, alias))
        for declaration in declarations
        if alias in aliases and router.allow_migrate_model(alias, declaration.model)
    ]


def _find_written_database(model: type[Model]) -> str | None:
    """Return the database that the routers write a model to, or None if only a request or a row decides that."""
    try:
        alias = router.db_for_write(model)
    except Exception as error:  # noqa: BLE001 - Without a request, a router can raise any exception.
        _log.debug("%s has no fixed database: %r", model.__name__, error)
        return None
    return None if alias == DEFAULT_DB_ALIAS else alias  # That is also Django's answer if no router has one.


def create_builders_for(config: Config) -> list[Builder]:
    """Return the builders of the outbox with these settings. There are none for a database that was given as a URL."""
    options = config.database.get_execution_options() if isinstance(config.database, Engine) else {}
    return create_builders(options[CREDENTIALS_OPTION]) if CREDENTIALS_OPTION in options else []


def install(alias: str) -> list[str]:
    builders = create_builders(alias)
    return install_triggers(builders, _DjangoDatabase(alias).begin)  # This keeps the connection, which a test may need.


class _DjangoDatabase:
    """A `RowDatabase` on the calling thread's Django connection."""

    def __init__(self, alias: str) -> None:
        self._alias = alias
        self.naming = PLAIN
        self.drafter = conf.current().drafter

    @contextmanager
    def begin(self, access: Access = "write") -> Iterator[Connection]:
        db = connections[self._alias]
        if not db.in_atomic_block and django.conf.settings.DEBUG:
            reset_queries()  # Django would keep the text of thousands of large statements.

        block: AbstractContextManager[object]
        atomic = partial(transaction.atomic, self._alias)
        with borrow_connection(self._alias) as connection, reading_from_primary(), making_queries_unique(db):
            if db.in_atomic_block:
                block = nullcontext() if access == "read" else atomic()
            else:
                block = run_transaction(connection, atomic, access)

            with block:
                yield connection

    def add_all(self, connection: Connection, events: Sequence[Event[Any]], to: To | None) -> list[str]:
        return [queued.id for queued in outbox.add_all(events, to, using=self._alias)]

    def disconnect(self) -> None:
        if not connections[self._alias].in_atomic_block:
            connections[self._alias].close()


class _ModelPublication(Publication):
    ORDERS_BY_AGGREGATE = False
    DATABASE_ERRORS = (Error,)

    def __init__(self, declaration: Declaration, alias: str) -> None:
        super().__init__(declaration)
        self._model = declaration.model
        self._alias = alias
        self._relations: dict[str, tuple[Any, list[str]]] = {}  # The field and the tables of each declared lookup.
        self._plain_lookups: list[str] = []  # Those that Django must load without a custom QuerySet.
        self._undeclared: dict[str, str] = {}  # The relation whose query has read each table, or an empty string.
        self._read_in_advance: dict[str, str] = {}
        self._model_tables = {_split_table(each)[1] for each in apps.get_models(include_auto_created=True)}

        meta = self._model._meta
        self.key_attributes = [*(field.attname for field in meta.concrete_fields if field.primary_key), "pk"]
        self.unique_attributes = [each.attname for each in meta.concrete_fields if each.unique and not each.primary_key]
        self.default_name = meta.label_lower
        self._key_field = _find_target(meta.pk)
        self.key = self._describe_column(meta.pk)
        self.paths += self._join_parents(self._model)
        for dependency in declaration.depends_on:
            if isinstance(dependency, str):
                self._declare(dependency)
            elif isinstance(dependency, type) and issubclass(dependency, Model):
                tables = (dependency, *dependency._meta.get_parent_list())
                self.whole_tables += [self._describe_column(each._meta.pk) for each in tables]
            else:
                raise declaration.refuse(
                    f'depends_on has {dependency!r}. Name each relation, such as "items__product".'
                )
        for entry in declaration.ignore:
            self._ignore(entry)
        self.verify()

    def _ignore(self, entry: Any) -> None:
        field = getattr(entry, "field", entry)  # Inside its class, a mixin's column is still the field itself.
        if not isinstance(field, models.Field) or not field.column or field.many_to_many:
            raise self.refuse_ignored(entry)

        owner = self._model if field.model._meta.abstract else field.model
        schema, table = _split_table(owner)
        is_copys_key = issubclass(self._model, owner) and self.declaration.key in (field.name, field.attname)
        self.ignore(KeyColumn(table, field.column, schema=schema), is_copys_key=is_copys_key)

    def _declare(self, lookup: str) -> None:
        model = self._model
        path: Path = ()
        names = lookup.split("__")
        for depth, name in enumerate(names, start=1):
            fields = _find_relations(model)
            if name not in fields:
                known = ", ".join(fields) or "none"
                raise self.declaration.refuse(
                    f"{model.__name__} has no relation {name!r} to one model. It has {known}."
                )

            joins = self._join(_list_steps(model, fields[name]))
            model = fields[name].related_model
            parents = self._join_parents(model)
            path += joins
            self.paths += [path, *(path + each for each in parents)]
            tables = [join.right.table for join in (*joins, *(each[-1] for each in parents))]
            self._relations["__".join(names[:depth])] = fields[name], tables
            if _is_from_library(fields[name]):
                self._plain_lookups.append(lookup)

    def _join_parents(self, model: Any) -> list[Path]:
        meta = model._meta.concrete_model._meta
        return [self._join(meta.get_path_to_parent(parent)) for parent in meta.get_parent_list()]

    def _join(self, steps: Iterable[Any]) -> Path:
        joins = []
        for step in steps:
            if django.VERSION >= (5, 0):
                (left, right), *_ = step.join_field.get_joining_fields()
            else:
                (left_name, right_name), *_ = step.join_field.get_joining_columns()
                left = next(field for field in step.from_opts.concrete_fields if field.column == left_name)
                right = next(field for field in step.to_opts.concrete_fields if field.column == right_name)
            if _is_uuid(left) != _is_uuid(right):  # A generic relation's text has hyphens, which only PostgreSQL keeps.
                raise self.declaration.refuse(
                    f"Make both {left} and {right} a UUIDField, or declare the model instead."
                )
            joins.append(Join(self._describe_column(left), self._describe_column(right)))
        return tuple(joins)

    def _describe_column(self, field: Any) -> KeyColumn:
        target = _find_target(field)
        if not isinstance(target, models.IntegerField | models.CharField | models.TextField | models.UUIDField):
            raise self.declaration.refuse(
                f"The key {field} is a {type(target).__name__}. Use an integer, text or a UUID."
            )

        schema, table = _split_table(field.model)
        return KeyColumn(table, field.column, isinstance(target, models.IntegerField), schema)

    def parse_key(self, text: str) -> Any:
        field = self._key_field
        if not hasattr(field, "from_db_value"):
            return field.to_python(text)

        try:  # A marker has the column's value.
            stored = int(text) if self.key.is_integer else UUID(text) if _is_uuid(field) else text
        except ValueError:  # The ledger has the converted one, such as "prod_7".
            return field.to_python(text)
        return field.from_db_value(stored, field.cached_col, connections[self._alias])

    def read_keys(self, connection: Connection, after: Any, limit: int) -> list[Any]:
        return _read_keys(self._all_rows(), after, limit)

    def find_keys(self, connection: Connection, keys: Sequence[Any]) -> list[Any]:
        return list(self._select(keys).values_list("pk", flat=True))

    def _select(self, keys: Sequence[Any]) -> QuerySet[Any]:
        if keys and all(type(key) is int for key in keys):  # Preparing each parameter takes as long as reading its row.
            return self._all_rows().filter(pk__in=RawSQL(", ".join(map(str, keys)), ()))
        return self._all_rows().filter(pk__in=keys)

    def _all_rows(self) -> QuerySet[Any]:
        """Return the rows, including those that the model's managers hide."""
        return QuerySet(self._model, using=self._alias).order_by()

    @contextmanager
    def load(self, connection: Connection, keys: Sequence[Any]) -> Iterator[dict[Any, Any]]:
        rows = list(self._select(keys))
        with connections[self._alias].execute_wrapper(self._record_query):
            self._undeclared = {}
            prefetch_related_objects(rows, *self._list_prefetches(""))
            self._read_in_advance = dict(self._undeclared)  # A manager's filters and annotations can join any table.
            prefetch_related_objects(rows, *self._plain_lookups)
            reserve_prefetched_rows(rows if self._relations else ())
            yield {row.pk: row for row in rows}

    def _list_prefetches(self, parent: str) -> Iterator[Any]:
        """Load only the declared relations. Each names itself in its SQL, and so in that of ``tags.filter(...)``."""
        for lookup, (field, _) in self._relations.items():
            prefix, _, name = lookup.rpartition("__")
            if prefix == parent and not _is_from_library(field):
                meta = field.related_model._meta
                manager = meta.default_manager if field.one_to_many or field.many_to_many else meta.base_manager
                rows = manager.extra(where=[f"'depends_on {lookup}' <> ''"]).select_related(None)
                rows = QuerySet.defer(rows, None)  # django-polymorphic's own method refuses None.
                yield Prefetch(name, rows.prefetch_related(None).prefetch_related(*self._list_prefetches(lookup)))

    def _record_query(self, execute: Any, sql: str, *arguments: Any) -> Any:
        """Note the tables that a query reads more often than the relation that it names explains."""
        names = (quoted or plain for quoted, plain in _TABLE_IN_QUERY.findall(sql))
        counts = Counter(name for name in names if name in self._model_tables) or Counter([TEXTUAL_SQL])
        start = ""
        for start in _RELATION_IN_QUERY.findall(sql):
            for lookup, (_, tables) in self._relations.items():
                counts -= Counter(tables if f"{lookup}__".startswith(f"{start}__") else ())
        self._undeclared |= dict.fromkeys(self.find_unwatched(counts.keys() - {_CONTENT_TYPES}), start)
        return execute(sql, *arguments)

    def read(self, row: Any, function: Callable[..., object], *arguments: object) -> object:
        self._undeclared = dict(self._read_in_advance)
        returned = function(row, *arguments)
        if self._undeclared:
            raise self._suggest_relations(row, dict(self._undeclared))
        return returned

    def _suggest_relations(self, row: Any, reads: dict[str, str]) -> Exception:
        """Return PB-211 with the relations that were followed, and the nearest one to each remaining table."""
        missing = {name: table for name, table in self._list_followed(row, "", [row]) if name not in self._relations}
        watched = {table for _, tables in self._relations.values() for table in tables}
        explained = set(missing.values())
        owners = [("", self._model)]
        for prefix, owner in owners:
            for name, field in _find_relations(owner).items():
                lookup, table = prefix + name, field.related_model._meta.db_table
                is_read = table in reads.keys() - explained and lookup.startswith(reads[table])
                if is_read and lookup not in self._relations and not (prefix and table in watched and not reads[table]):
                    missing[lookup] = table
                    explained |= {step.to_opts.db_table for step in field.path_infos}
                if lookup in self._relations or lookup in missing:
                    owners.append((f"{lookup}__", field.related_model))
        return self.refuse_undeclared(reads.keys() - explained, list(missing))

    def _list_followed(self, row: Any, prefix: str, visited: list[Any]) -> Iterator[tuple[str, str]]:
        """Yield the single relations that are loaded, also behind declared collections, with their tables."""
        for name, field in _find_relations(type(row)).items():
            lookup = prefix + name
            if field.one_to_many or field.many_to_many:
                for item in getattr(row, name).all() if lookup in self._relations else ():  # These rows are prefetched.
                    yield from self._list_followed(item, f"{lookup}__", [*visited, item])
            elif field.is_cached(row) and field.related_model._meta.db_table != _CONTENT_TYPES:
                related = field.get_cached_value(row)
                is_parent = getattr(field.remote_field, "parent_link", False)
                if related is not None and not is_parent and not any(related is each for each in visited):
                    yield lookup, related._meta.db_table
                    yield from self._list_followed(related, f"{lookup}__", [*visited, related])

    @contextmanager
    def create_deleted_row(self, key: Any, on_read: Callable[..., Any]) -> Iterator[Any]:
        values = [key if field.primary_key else models.DEFERRED for field in self._model._meta.concrete_fields]
        row = self._model.__new__(self._model)
        row.refresh_from_db = on_read  # Django calls it to load a deferred field.
        with reading_from_primary(), connections[self._alias].execute_wrapper(on_read):
            Model.__init__(row, *values)  # The model's own __init__ may read fields, to remember their values.
            row._state.adding, row._state.db = False, self._alias
            yield row


def _split_table(model: Any) -> tuple[str | None, str]:
    schema, _, table = model._meta.db_table.rpartition('"."')  # Some projects write '"schema"."table"'.
    return schema.strip('"') or None, table.strip('"')


def _find_target(field: Any) -> Any:
    """Return the field that gives a key its type."""
    return _find_target(field.target_field) if field.is_relation else field


def _is_uuid(field: Any) -> bool:
    return isinstance(_find_target(field), models.UUIDField)


def _is_from_library(field: Any) -> bool:
    """Return True for a many-to-many field such as django-taggit's, whose manager may refuse a custom QuerySet."""
    return bool(field.many_to_many) and not isinstance(field, models.ManyToManyField | models.ManyToManyRel)


def _find_relations(model: Any) -> dict[str, Any]:
    """Return a model's relations by their attribute names. A generic foreign key has no related model."""
    relations = {}
    for field in model._meta.get_fields():
        if field.related_model is not None:
            relations[field.get_accessor_name() if hasattr(field, "get_accessor_name") else field.name] = field
    return relations


def _list_steps(model: Any, field: Any) -> list[Any]:
    """Return the joins of a relation. An inherited relation starts at the parent's table."""
    owner = field.path_infos[0].from_opts.concrete_model
    return [*model._meta.concrete_model._meta.get_path_to_parent(owner), *field.path_infos]
