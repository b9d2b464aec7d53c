"""Publish a row whenever the links of its many-to-many field change.

Django sends no signal for direct writes to ``Product.tags.through``. So this module adapts that model, through which
``add``, ``remove``, ``set`` and ``clear`` also write.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from django.db import router, transaction
from django.db.models import Model, QuerySet

from pillarbox.errors import ConfigError, UnpublishableWriteError
from pillarbox.frameworks.django.change_events import all_rows, lock_rows, publish_rows, take_sqlite_lock
from pillarbox.frameworks.django.private_django import clear_results


def watch_links(field: Any) -> None:
    through = field.remote_field.through
    if not through._meta.auto_created:
        raise ConfigError(
            f"{field} cannot be in publish_with, because its links have their own model.",
            fix=f"Remove it from publish_with and from to_event. Add PublishesChanges to {through.__name__} instead.",
        )

    through.owner_field = through._meta.get_field(field.m2m_field_name())
    through.save_base = _save_link
    through.delete = _delete_link
    through._meta.local_managers.clear()
    through.add_to_class("objects", LinkQuerySet.as_manager())


class LinkQuerySet(QuerySet):  # type: ignore[type-arg]
    def bulk_create(self, objs: Iterable[Any], *args: Any, **kwargs: Any) -> list[Any]:
        links = list(objs)
        if kwargs.get("update_conflicts"):
            raise _refuse_update(self.model)

        with _publish_owners(self.model, self.select_for_update().db, map(_get_owner_key, links)):
            return super().bulk_create(links, *args, **kwargs)

    def delete(self) -> tuple[int, dict[str, int]]:
        with _publish_matches(self) as links:
            return QuerySet.delete(links)

    delete.alters_data = True  # type: ignore[attr-defined]
    delete.queryset_only = True  # type: ignore[attr-defined]

    def update(self, **values: Any) -> int:
        if self.model.owner_field in map(self.model._meta.get_field, values):
            raise _refuse_update(self.model)

        with _publish_matches(self) as links:
            return QuerySet.update(links, **values)

    update.alters_data = True  # type: ignore[attr-defined]


@contextmanager
def _publish_matches(links: Any) -> Iterator[Any]:
    alias, name = links.select_for_update().db, links.model.owner_field.attname
    with _publish_owners(links.model, alias, links.using(alias).values_list(name, flat=True)) as keys:
        # A link that another row gets after the lock must not change without an event.
        yield links.using(alias).filter(**{f"{name}__in": keys})

    clear_results(links)


def _save_link(link: Any, **kwargs: Any) -> None:
    alias = kwargs.get("using") or router.db_for_write(type(link), instance=link)
    with _publish_owners(type(link), alias, _find_owner_keys(link, alias)):
        Model.save_base(link, **kwargs)


def _delete_link(link: Any, using: str | None = None, keep_parents: bool = False) -> tuple[int, dict[str, int]]:
    alias = using or router.db_for_write(type(link), instance=link)
    with _publish_owners(type(link), alias, _find_owner_keys(link, alias)):
        return Model.delete(link, alias, keep_parents)


def _get_owner_key(link: Any) -> Any:
    owner = link.owner_field
    key = getattr(link, owner.attname)
    if key is None and owner.is_cached(link):  # The row was saved after it was assigned to the link.
        key = getattr(link, owner.name).pk
    return owner.to_python(key)


def _find_owner_keys(link: Any, alias: str) -> Iterator[Any]:
    """Yield the key of the row that the link names, and of the row that it belongs to in the database."""
    yield _get_owner_key(link)
    if link.pk is not None:
        yield from all_rows(type(link), alias).filter(pk=link.pk).values_list(link.owner_field.attname, flat=True)


@contextmanager
def _publish_owners(through: Any, alias: str, lazy_keys: Iterable[Any]) -> Iterator[list[Any]]:
    """Lock the rows, let the caller change their links, and publish them. The keys are read in the transaction."""
    model = through.owner_field.related_model
    with transaction.atomic(alias):
        take_sqlite_lock(model, alias)
        keys = sorted(set(lazy_keys) - {None})
        # On MySQL, inserting a link takes a shared lock on the row. Two transactions with one would deadlock later.
        lock_rows(model, alias, keys)
        yield keys
        publish_rows(model, alias, keys)


def _refuse_update(through: Any) -> UnpublishableWriteError:
    return UnpublishableWriteError(
        f"This write could move links of {through.__name__} to other rows, which would get no event.",
        fix="Create the new links with bulk_create(ignore_conflicts=True), and delete the old ones.",
    )
