"""Every use of Django's private attributes."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from django.utils.functional import cached_property

from pillarbox.support.process.dependencies import private_api


@private_api("Django", "detect a missing atomic() block in a TestCase")
def is_test_case_block(block: Any) -> bool:
    """Return True if a TestCase has opened this ``atomic`` block."""
    return bool(block._from_testcase)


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


@private_api("Django", "publish a model's changes")
def get_queryset_class(manager_class: Any) -> Any:
    return manager_class._queryset_class


def clear_results(queryset: Any) -> None:
    """Forget the rows that a QuerySet has loaded, as Django's ``update()`` does."""
    queryset._result_cache = None


@private_api("Django", "publish a model's links")
def extend_related_manager(descriptor: Any, mixin: type) -> None:
    """Put this mixin before the class of the managers that a relation, such as ``tag.product_set``, returns."""
    original = descriptor.related_manager_cls
    if not issubclass(original, mixin):
        descriptor.related_manager_cls = type(original.__name__, (mixin, original), {})


def adapt_managers(model: Any, adapt: Callable[[Any], Any]) -> None:
    """Pass each manager of this model through ``adapt``, including the base manager that Django uses for relations.

    Django creates the managers again whenever it clears its caches. Declaring others would need a migration.
    """

    class AdaptedOptions(type(model._meta)):  # type: ignore[misc]
        @cached_property
        def managers(self) -> tuple[Any, ...]:
            return tuple(map(adapt, super().managers))

        @cached_property
        def base_manager(self) -> Any:
            return adapt(super().base_manager)

    model._meta.__class__ = AdaptedOptions
    with private_api("Django", "publish a model's changes"):
        model._meta._expire_cache()
