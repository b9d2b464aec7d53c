"""Make handlers read where they write. A replica may lack the changes of this event, or of earlier ones."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from typing import Any, Final

from django.db import connections, router

from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.consumer")

_is_in_handler: Final = ContextVar("pillarbox_reads_from_primary", default=False)


@contextmanager
def reading_from_primary() -> Iterator[None]:
    """Route the block's reads like its writes. Other code, and an explicit ``using()``, are not affected."""
    routers = router.routers  # Django builds this list again when a test overrides DATABASE_ROUTERS.
    if routers and not isinstance(routers[0], _PrimaryRouter):
        router.routers = [_PrimaryRouter(), *routers]

    token = _is_in_handler.set(True)
    try:
        yield
    finally:
        _is_in_handler.reset(token)


class _PrimaryRouter:
    def db_for_read(self, model: Any, **hints: Any) -> str | None:
        """Return the database for writes. Leave a read-only model of another database to the project's routers."""
        if not _is_in_handler.get():
            return None

        reader, read_alias = _find_reading_router(model, hints)
        try:
            alias: str = router.db_for_write(model, **hints)
            is_named_by_reader = hasattr(reader, "db_for_write") and reader.db_for_write(model, **hints) == alias
        except Exception as error:  # noqa: BLE001 - a router can forbid writes with any exception
            _log.debug("%s has no database for writes: %r", model.__name__, error)
            return None

        if alias not in connections:
            return None

        options = model._meta
        is_migrated_there = options.managed and router.allow_migrate_model(alias, model)
        if not (is_migrated_there or _has_table(alias, options.db_table)):
            return None

        # Otherwise the alias is only a fallback, for a model that the project may never write.
        return alias if not read_alias or is_named_by_reader or _is_copy(read_alias, alias) else None


def _find_reading_router(model: Any, hints: dict[str, Any]) -> tuple[Any, str | None]:
    """Return the first of the project's routers that names a database for reading, and that database."""
    for candidate in router.routers[1:]:
        alias = candidate.db_for_read(model, **hints) if hasattr(candidate, "db_for_read") else None
        if alias:
            return candidate, alias

    return None, None


@cache
def _is_copy(alias: str, primary: str) -> bool:
    """Return whether a database is a replica. Only a replica has the primary's first migration, to the microsecond."""
    if primary in (alias, connections[alias].settings_dict["TEST"]["MIRROR"]):
        return True

    first_migration = _read_first_migration(alias)
    return first_migration is not None and first_migration == _read_first_migration(primary)


def _read_first_migration(alias: str) -> object:
    if not _has_table(alias, "django_migrations"):
        return None

    with connections[alias].cursor() as cursor:
        cursor.execute("SELECT app, name, applied FROM django_migrations ORDER BY id LIMIT 1")
        return cursor.fetchone()


@cache
def _has_table(alias: str, table: str) -> bool:
    return table in connections[alias].introspection.table_names(include_views=True)
