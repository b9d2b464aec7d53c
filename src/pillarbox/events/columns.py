"""Read one field of many Pydantic models at once.

``map`` runs its loop in C, so a check of each such *column* is much faster than a check of each model.
"""

from __future__ import annotations

from collections.abc import Collection
from operator import itemgetter
from typing import Any


def get_columns(models: Collection[Any], names: Collection[str]) -> list[list[Any]] | None:
    """Return the values of each field, or None unless every model stores exactly these fields."""
    rows = [model.__dict__ for model in models]
    if sum(map(len, rows)) != len(rows) * len(names):
        return None

    try:
        return [list(map(itemgetter(name), rows)) for name in names]
    except KeyError:
        return None


def get_types(values: Collection[Any]) -> set[Any]:
    return set(map(type, values))
