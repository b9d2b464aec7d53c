"""Publish a row whenever the links of its many-to-many relation change.

Django sends no signal for direct writes to ``Product.tags.through``. So this module adapts that model, through which
``add``, ``remove``, ``set`` and ``clear`` also write. A link's *owners* are the rows whose events include it: the row
at one of its ends, or both.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from django.db import router, transaction
from django.db.models import ManyToManyRel, Model, QuerySet

from pillarbox.errors import ConfigError, UnpublishableWriteError
from pillarbox.frameworks.django.change_events import (
    all_rows,
    get_published_model,
    lock_rows,
    pack_keys,
    publish_rows,
    take_sqlite_lock,
)
from pillarbox.frameworks.django.private_django import clear_results, extend_related_manager


def watch_links(relation: Any) -> None:
    """Publish the rows of the model that has this relation: a many-to-many field, or the reverse side of one."""
    is_reverse = isinstance(relation, ManyToManyRel)
    field = relation.field if is_reverse else relation
    through = field.remote_field.through
    if not through._meta.auto_created:
        raise ConfigError(
            f"{field} cannot be in publish_with, because its links have their own model.",
            fix=f"Remove it from publish_with and from to_event. Add PublishesChanges to {through.__name__} instead.",
        )

    owner = through._meta.get_field(field.m2m_reverse_field_name() if is_reverse else field.m2m_field_name())
    through.owner_fields = sorted({owner, *getattr(through, "owner_fields", ())})  # One order of locks everywhere.
    through.save_base = _save_link
    through.delete = _delete_link
    through._meta.local_managers.clear()
    through.add_to_class("objects", LinkQuerySet.as_manager())

    accessor = field.name if is_reverse else field.remote_field.get_accessor_name()
    if accessor and hasattr(relation.related_model, accessor):  # A symmetrical or hidden relation has none.
        extend_related_manager(getattr(relation.related_model, accessor), LockBeforeSet)


class LockBeforeSet:
    """``tag.product_set.set()`` removes links and then adds others. Locking rows in two steps could deadlock."""

    def set(self: Any, objs: Iterable[Any], **kwargs: Any) -> None:
        targets = list(objs)
        alias = router.db_for_write(self.through, instance=self.instance)

        def find_keys(owner: Any) -> list[Any]:
            if owner == self.source_field:
                return [owner.get_prep_value(self.instance.pk)]

            links = all_rows(self.through, alias).filter(**{self.source_field.name: self.instance})
            wanted = [each.pk if isinstance(each, self.model) else each for each in targets]
            return [*links.values_list(owner.attname, flat=True), *map(owner.get_prep_value, wanted)]

        with transaction.atomic(alias):
            _lock_owners(self.through, alias, find_keys)
            super().set(targets, **kwargs)  # type: ignore[misc]

    set.alters_data = True  # type: ignore[attr-defined]  # noqa: A003


class LinkQuerySet(QuerySet):  # type: ignore[type-arg]
    def bulk_create(self, objs: Iterable[Any], *args: Any, **kwargs: Any) -> list[Any]:
        links = list(objs)
        if kwargs.get("update_conflicts"):
            raise _refuse_update(self.model)

        alias = self.select_for_update().db
        with _publish_owners(self.model, alias, lambda owner: [_get_owner_key(link, owner) for link in links]):
            return super().bulk_create(links, *args, **kwargs)

    def delete(self) -> tuple[int, dict[str, int]]:
        with _publish_matches(self) as links:
            return QuerySet.delete(links)

    delete.alters_data = True  # type: ignore[attr-defined]
    delete.queryset_only = True  # type: ignore[attr-defined]

    def update(self, **values: Any) -> int:
        if any(self.model._meta.get_field(name) in self.model.owner_fields for name in values):
            raise _refuse_update(self.model)

        with _publish_matches(self) as links:
            return QuerySet.update(links, **values)

    update.alters_data = True  # type: ignore[attr-defined]


@contextmanager
def _publish_matches(links: Any) -> Iterator[Any]:
    alias = links.select_for_update().db
    matches = links.using(alias)
    with _publish_owners(links.model, alias, lambda owner: matches.values_list(owner.attname, flat=True)) as keys:
        # A link that another row gets after the lock must not change without an event.
        locked = {f"{owner.attname}__in": pack_keys(owner.related_model, alias, keys[owner]) for owner in keys}
        yield matches.filter(**locked)

    clear_results(links)


def _save_link(link: Any, **kwargs: Any) -> None:
    alias = kwargs.get("using") or router.db_for_write(type(link), instance=link)
    with _publish_owners(type(link), alias, partial(_find_owner_keys, link, alias)):
        Model.save_base(link, **kwargs)


def _delete_link(link: Any, using: str | None = None, keep_parents: bool = False) -> tuple[int, dict[str, int]]:
    alias = using or router.db_for_write(type(link), instance=link)
    with _publish_owners(type(link), alias, partial(_find_owner_keys, link, alias)):
        return Model.delete(link, alias, keep_parents)


def _get_owner_key(link: Any, owner: Any) -> Any:
    key = getattr(link, owner.attname)
    if key is None and owner.is_cached(link):  # The row was saved after it was assigned to the link.
        key = getattr(link, owner.name).pk
    return owner.to_python(key)


def _find_owner_keys(link: Any, alias: str, owner: Any) -> Iterator[Any]:
    """Yield the key of the row that the link names, and of the row that it belongs to in the database."""
    yield _get_owner_key(link, owner)
    if link.pk is not None:
        yield from all_rows(type(link), alias).filter(pk=link.pk).values_list(owner.attname, flat=True)


@contextmanager
def _publish_owners(
    through: Any, alias: str, find_keys: Callable[[Any], Iterable[Any]]
) -> Iterator[dict[Any, set[Any]]]:
    """Lock the rows, let the caller change their links, and publish them. The keys are read in the transaction."""
    with transaction.atomic(alias):
        keys = _lock_owners(through, alias, find_keys)
        yield keys
        for model, model_keys in _group_by_model(keys).items():
            publish_rows(model, alias, sorted(model_keys))


def _lock_owners(through: Any, alias: str, find_keys: Callable[[Any], Iterable[Any]]) -> dict[Any, set[Any]]:
    """Lock the rows that ``find_keys`` returns for each of the owner fields, and return their keys by field."""
    take_sqlite_lock(through, alias)
    keys = {owner: set(find_keys(owner)) - {None} for owner in through.owner_fields}
    # On MySQL, inserting a link takes a shared lock on the row. Two transactions with one would deadlock later.
    for model, model_keys in _group_by_model(keys).items():
        lock_rows(model, alias, sorted(model_keys))
    return keys


def _group_by_model(keys: dict[Any, set[Any]]) -> dict[Any, set[Any]]:
    grouped = defaultdict[Any, set[Any]](set)
    for owner, owner_keys in keys.items():
        grouped[get_published_model(owner.related_model)] |= owner_keys
    return grouped


def _refuse_update(through: Any) -> UnpublishableWriteError:
    return UnpublishableWriteError(
        f"This write could move links of {through.__name__} to other rows, which would get no event.",
        fix="Create the new links with bulk_create(ignore_conflicts=True), and delete the old ones.",
    )
