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

        try:
            alias: str = router.db_for_write(model, **hints)
        except Exception as error:  # noqa: BLE001 - a router can forbid writes with any exception
            _log.debug("%s has no database for writes: %r", model.__name__, error)
            return None

        if alias not in connections:
            return None

        options = model._meta
        is_migrated_there = options.managed and router.allow_migrate_model(alias, model)
        return alias if is_migrated_there or _has_table(alias, options.db_table) else None


@cache
def _has_table(alias: str, table: str) -> bool:
    return table in connections[alias].introspection.table_names(include_views=True)
