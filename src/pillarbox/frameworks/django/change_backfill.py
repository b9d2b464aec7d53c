"""Backfill the existing rows of a model that publishes its changes. ``core/outbox/backfill.py`` has the loop."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import django.conf
from django.db import reset_queries, transaction
from django.db.models import Model, QuerySet

from pillarbox.core.outbox.backfill import BATCH_SIZE, BackfillProgress, run_backfill
from pillarbox.errors import ConfigError
from pillarbox.frameworks.django.change_events import publish_rows, take_sqlite_lock
from pillarbox.frameworks.django.changes import is_publishing


def backfill(
    rows: type[Model] | QuerySet[Any],
    *,
    after: Any = None,
    batch_size: int = BATCH_SIZE,
    progress: Callable[[BackfillProgress], object] | None = None,
) -> BackfillProgress:
    """Add an event for each existing row of a model with `PublishesChanges`. The application can keep running.

    Each batch is locked, read and committed in its own transaction, so an old value never overtakes a live change.
    Memory use depends only on the batch size. It is safe to repeat a backfill.

    Inside ``atomic()``, the events commit with that block. Use this to publish rows that raw SQL has changed.

    Args:
        rows: The model, for all of its rows, or a QuerySet that is not sliced.
        after: Start after this primary key. Defaults to the first row.
        batch_size: The number of rows in one transaction. Defaults to 500.
        progress: Called after each batch. By default, a line is printed to standard error every two seconds.

    Returns:
        The number of rows, and the last primary key.

    Raises:
        ConfigError: The model lacks the mixin, the QuerySet is sliced, or ``batch_size`` is invalid (PB-001).
        PillarboxError: For the same reasons as ``outbox.add``. The earlier batches stay committed.

    Example:
        In ``manage.py shell``:

            backfill(Product)
            backfill(Product.objects.filter(shop=7), after=41_500)
    """
    queryset = rows if isinstance(rows, QuerySet) else QuerySet(rows)
    if not is_publishing(queryset.model) or queryset.query.is_sliced:
        raise ConfigError(
            f"backfill() cannot publish these rows of {queryset.model.__name__}.",
            fix="Pass a model with PublishesChanges, or a QuerySet of it that is not sliced. Do not use a migration.",
        )

    return run_backfill(_ModelRows(queryset), after=after, batch_size=batch_size, progress=progress)


class _ModelRows:
    def __init__(self, queryset: QuerySet[Any]) -> None:
        self._alias = queryset.select_for_update().db  # A replica could lack the newest rows.
        self._queryset = queryset.using(self._alias).order_by("pk")

    def read_keys(self, after: Any, limit: int) -> list[Any]:
        if django.conf.settings.DEBUG:  # Django would keep the text of thousands of large statements.
            reset_queries()

        rows = self._queryset if after is None else self._queryset.filter(pk__gt=after)
        return list(rows.values_list("pk", flat=True)[:limit])

    def publish(self, keys: Sequence[Any], *, skip_locked: bool) -> list[Any]:
        with transaction.atomic(self._alias):
            take_sqlite_lock(self._queryset.model, self._alias)
            return publish_rows(self._queryset.model, self._alias, keys, skip_locked=skip_locked)
