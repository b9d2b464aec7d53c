"""Make ``update``, ``bulk_update`` and ``bulk_create`` publish, whichever manager and QuerySet classes a model has."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from typing import Any, Final

from django.db import connections, transaction
from django.db.models import AutoField, Manager, Q, QuerySet, UniqueConstraint

from pillarbox.errors import UnpublishableWriteError
from pillarbox.frameworks.django.change_events import (
    all_rows,
    for_update,
    pack_keys,
    publish_rows,
    split,
    take_sqlite_lock,
)
from pillarbox.frameworks.django.private_django import clear_results, get_queryset_class

_CONDITIONS_PER_QUERY: Final = 200  # SQLite limits the depth of an expression.


class PublishingQuerySet(QuerySet):  # type: ignore[type-arg]
    """Django's ``bulk_update``, related managers, ``SET_NULL`` and async methods all call these two methods."""

    original_class: Any = QuerySet

    def update(self, **values: Any) -> int:
        if self.query.is_sliced or self.query.combinator:
            return super().update(**values)  # Django refuses these.

        if any(self.model._meta.get_field(name).primary_key for name in values):
            raise UnpublishableWriteError(
                f"update() would change the primary key of {self.model.__name__}, so copies would keep the old rows.",
                fix="Create the new rows, and delete the old ones.",
            )

        alias = self.select_for_update().db
        with transaction.atomic(alias):
            keys = _lock_matches(self.using(alias))
            # A row that begins to match after the lock must not change without an event.
            locked = self.using(alias).filter(pk__in=pack_keys(self.model, alias, keys))
            count = super(PublishingQuerySet, locked).update(**values)
            if count:
                publish_rows(self.model, alias, keys)

        clear_results(self)
        return count

    update.alters_data = True  # type: ignore[attr-defined]

    def bulk_create(  # type: ignore[override]
        self,
        objs: Iterable[Any],
        batch_size: int | None = None,
        ignore_conflicts: bool = False,
        update_conflicts: bool = False,
        update_fields: Sequence[str] | None = None,
        unique_fields: Sequence[str] | None = None,
    ) -> list[Any]:
        rows = list(objs)
        alias = self.select_for_update().db
        features = connections[alias].features
        returns_keys = features.can_return_rows_from_bulk_insert and not (ignore_conflicts or update_conflicts)
        stored = all_rows(self.model, alias)

        with transaction.atomic(alias):
            is_key_unknown = not returns_keys and not all(_is_value(row.pk) for row in rows)
            last_key = _read_last_key(self.model, alias) if is_key_unknown else None
            created = super(PublishingQuerySet, self.using(alias)).bulk_create(
                rows, batch_size, ignore_conflicts, update_conflicts, update_fields, unique_fields
            )

            keys = [row.pk for row in rows if _is_value(row.pk)]
            if is_key_unknown:  # This can include rows that others have just committed. A second event does no harm.
                keys += stored.filter(pk__gt=last_key).values_list("pk", flat=True)
            if update_conflicts:
                for batch in split(_match_conflicts(self.model, rows, unique_fields), _CONDITIONS_PER_QUERY):
                    keys += for_update(stored.filter(Q(*batch, _connector=Q.OR))).values_list("pk", flat=True)

            publish_rows(self.model, alias, keys)

        return created

    bulk_create.alters_data = True  # type: ignore[attr-defined]

    def __reduce__(self) -> tuple[Any, ...]:  # pickle cannot import a generated class.
        return _new_queryset, (self.original_class,), self.__getstate__()


def _lock_matches(rows: QuerySet[Any]) -> list[Any]:
    take_sqlite_lock(rows.model, rows.db)
    # PostgreSQL cannot lock through DISTINCT, GROUP BY or an outer join. On MySQL, a subquery could read a snapshot.
    if connections[rows.db].vendor != "mysql":
        rows = all_rows(rows.model, rows.db).filter(pk__in=rows.values("pk"))
    return list(for_update(rows.order_by("pk")).values_list("pk", flat=True))


def _is_value(value: object) -> bool:
    return value is not None and not hasattr(value, "resolve_expression")


def _read_last_key(model: Any, alias: str) -> int:
    """Return a number below each key that the database generates for this connection from now on."""
    db = connections[alias]
    last_key = None
    if isinstance(model._meta.pk, AutoField):
        if db.vendor != "postgresql":
            take_sqlite_lock(model, alias)
            return int(all_rows(model, alias).values_list("pk", flat=True).last() or 0)

        with db.cursor() as cursor:  # A sequence can be below the highest key.
            names = [db.ops.quote_name(model._meta.db_table), model._meta.pk.column]
            cursor.execute("SELECT nextval(pg_get_serial_sequence(%s, %s))", names)
            (last_key,) = cursor.fetchone()

    if last_key is None:
        raise UnpublishableWriteError(
            f"This bulk_create() would not reveal the primary keys of the new {model.__name__} rows.",
            fix="Set each object's primary key first, or call save() for each.",
        )
    return int(last_key)


def _match_conflicts(model: Any, rows: Sequence[Any], unique_fields: Sequence[str] | None) -> Iterator[Q]:
    """Yield conditions that find the existing rows which ``update_conflicts`` has changed."""
    meta = model._meta.concrete_model._meta
    unique_sets = [unique_fields]
    if not unique_fields:  # On MySQL, any unique index can conflict.
        unique_sets = [[field.name] for field in meta.concrete_fields if field.unique and not field.primary_key]
        unique_sets += meta.unique_together
        unique_sets += [each.fields for each in meta.constraints if isinstance(each, UniqueConstraint)]

    nulls_conflict = any(getattr(each, "nulls_distinct", None) is False for each in meta.constraints)
    for names in unique_sets:
        fields = [meta.pk if name == "pk" else meta.get_field(name) for name in names or ()]
        for row in rows:
            values = {each.attname: getattr(row, each.attname) for each in fields if not _is_generated(each)}
            if (
                not fields
                or len(values) < len(fields)
                or any(hasattr(v, "resolve_expression") for v in values.values())
            ):
                raise UnpublishableWriteError(
                    f"The database computes a unique value of {model.__name__}, so the rows that update_conflicts"
                    " changes cannot be found.",
                    fix="Use update_or_create(), or bulk_update() for the existing rows.",
                )

            if nulls_conflict or None not in values.values():
                yield Q(**values)


def _is_generated(field: Any) -> bool:
    return bool(getattr(field, "generated", False))  # Django 4.2 has no generated fields.


def make_publishing(manager: Any) -> Any:
    """Make this manager, and the related managers that Django derives from its class, return publishing QuerySets."""
    manager.__class__ = _extend_manager(manager.__class__)
    return manager


@cache
def _extend_queryset(original: Any) -> Any:
    if issubclass(original, PublishingQuerySet):
        return original
    if original is QuerySet:
        return PublishingQuerySet
    # The project's class comes first, so that the arguments which its methods add are seen too.
    return type(original.__name__, (original, PublishingQuerySet), {"original_class": original})


def _new_queryset(original: Any) -> Any:
    return object.__new__(_extend_queryset(original))


@cache
def _extend_manager(original: Any) -> Any:
    if getattr(original, "publishes_changes", False):
        return original

    class PublishingManager(original):  # type: ignore[misc]
        publishes_changes = True
        _queryset_class = _extend_queryset(get_queryset_class(original))

        def get_queryset(self) -> Any:
            queryset = super().get_queryset()
            queryset.__class__ = _extend_queryset(queryset.__class__)
            return queryset

        def __eq__(self, other: object) -> bool:  # Equal to the original, so that `makemigrations` sees no change.
            return isinstance(other, original) and Manager.__eq__(other, self)

        __hash__ = original.__hash__

    PublishingManager.__name__ = original.__name__  # Migrations refer to a manager by these names.
    PublishingManager.__module__ = original.__module__
    return PublishingManager
