"""Walking along the row ids in windows that each take the database a short time, however fast it is today."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, TypeVar

from sqlalchemy import Connection

from pillarbox.db.transactions import Transactions
from pillarbox.ops.sql.events import first_from, newest_below

T = TypeVar("T")

STEP_SECONDS: Final = 0.05
FIRST: Final = 5_000
_SMALLEST: Final = 1_000
_LARGEST: Final = 50_000


def next_size(size: int, seconds: float) -> int:
    """The size of the window after one that took so long.

    >>> next_size(10_000, 0.001), next_size(10_000, 0.1), next_size(10_000, 60)
    (20000, 5000, 1000)
    """
    return max(_SMALLEST, min(_LARGEST, int(size * STEP_SECONDS / max(seconds, STEP_SECONDS / 2))))


def newest_first(tables: Transactions, ids: range, look: Callable[[Connection, range], T]) -> Iterator[tuple[int, T]]:
    """The lowest id of each window, and what ``look`` found in it; a transaction each. Gaps are jumped over."""

    def step(connection: Connection, edge: int, size: int) -> tuple[int, T]:
        stop = newest_below(connection, edge) + 1
        window = range(max(ids.start, stop - size), stop)
        return window.start, look(connection, window)

    return _walk(tables, step, ids.stop, ids.start) if ids else iter(())


def oldest_first(tables: Transactions, ids: range, look: Callable[[Connection, range], T]) -> Iterator[tuple[int, T]]:
    """The other way, with the first id behind each window."""

    def step(connection: Connection, edge: int, size: int) -> tuple[int, T]:
        first = first_from(connection, edge)
        start = first[0] if first else ids.stop
        window = range(start, min(ids.stop, start + size))
        return window.stop, look(connection, window)

    return _walk(tables, step, ids.start, ids.stop) if ids else iter(())


def _walk(tables: Transactions, step: Callable[..., tuple[int, T]], edge: int, end: int) -> Iterator[tuple[int, T]]:
    size = FIRST
    while edge != end:
        began = time.monotonic()
        edge, found = tables.read(partial(step, edge=edge, size=size))
        size = next_size(size, time.monotonic() - began)
        yield edge, found
