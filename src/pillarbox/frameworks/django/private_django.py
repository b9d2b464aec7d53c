"""The integration's uses of Django's private attributes. The guards have a file of the same name."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import lru_cache, partial
from inspect import unwrap
from typing import Any, Final
from uuid import uuid4

from pillarbox.support.process.dependencies import private_api

_CALLBACKS: Final = "run a handler's on_commit callbacks safely"


@private_api("Django", "detect an atomic() block that a handler has left open")
def count_atomic_blocks(db: Any) -> int:
    return len(db.atomic_blocks)


@private_api("Django", _CALLBACKS)
def count_commit_callbacks(db: Any) -> int:
    return len(db.run_on_commit)


@private_api("Django", _CALLBACKS)
def wrap_commit_callbacks(db: Any, run: Callable[[Callable[[], object]], None], *, start: int) -> None:
    """Make the commit pass each ``on_commit`` callback from this position on to ``run``, instead of calling it."""
    callbacks = db.run_on_commit[start:]
    db.run_on_commit[start:] = [(savepoints, partial(run, function), False) for savepoints, function, _ in callbacks]


@contextmanager
def use_begin_mode(db: Any, mode: str | None) -> Iterator[None]:
    """Make Django begin a SQLite transaction in this mode, such as "IMMEDIATE". None keeps the project's mode."""
    if mode is None:
        yield
        return

    # Django has no option for a single transaction, and `transaction_mode` does not exist before Django 5.1.
    with private_api("Django", "take SQLite's write lock before a handler runs"):
        _ = db._start_transaction_under_autocommit

    db._start_transaction_under_autocommit = lambda: db.cursor().execute(f"BEGIN {mode}")
    try:
        yield
    finally:
        del db._start_transaction_under_autocommit


@contextmanager
def making_queries_unique(db: Any) -> Iterator[None]:
    """End each SELECT of this connection with a random comment, so that no cache of queries has its result."""
    with private_api("Django", "read published rows past a cache of queries"):
        find_compiler = db.ops.compiler

    db.ops.compiler = lambda name: _add_comment(find_compiler(name)) if name == "SQLCompiler" else find_compiler(name)
    try:
        yield
    finally:
        db.ops.compiler = find_compiler


@lru_cache
def _add_comment(compiler: Any) -> type:
    def as_sql(self: Any, *arguments: Any, **options: Any) -> tuple[str, Any]:
        sql, parameters = compiler.as_sql(self, *arguments, **options)
        return sql and f"{sql} /* {uuid4().hex} */", parameters

    def execute_sql(self: Any, *arguments: Any, **options: Any) -> Any:
        """Skip a cache that wraps this method. It would keep each result under a key that nobody asks for again."""
        return unwrap(compiler.execute_sql)(self, *arguments, **options)

    return type(compiler.__name__, (compiler,), {"as_sql": as_sql, "execute_sql": execute_sql})


class _DefaultManagersCache(dict[str, Any]):
    """A row's prefetched relations. Django does not say which manager asks for one, so this looks at the caller."""

    def __getitem__(self, name: str) -> Any:
        manager: Any = sys._getframe(1).f_locals.get("self")
        is_related_manager = hasattr(manager, "instance") and callable(manager)
        if is_related_manager and type(manager).__base__ is not type(manager.model._meta.default_manager):
            raise KeyError(name)  # The manager then runs its own query.
        return super().__getitem__(name)


@private_api("Django", "give to_event the rows of the manager that it names")
def reserve_prefetched_rows(rows: Iterable[Any]) -> None:
    """Keep ``product.reviews(manager="approved")`` from returning the rows that the default manager has prefetched."""
    for row in rows:
        cache = getattr(row, "_prefetched_objects_cache", {})
        if row is not None and not isinstance(cache, _DefaultManagersCache):
            row._prefetched_objects_cache = _DefaultManagersCache(cache)
            for related in (row._state.fields_cache.values(), *cache.values()):
                reserve_prefetched_rows(related)
