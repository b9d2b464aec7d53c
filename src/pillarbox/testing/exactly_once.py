"""An assertion that each event took effect exactly once, based on the rows that its handler wrote."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable
from typing import Any
from uuid import UUID

from sqlalchemy import ColumnElement, Connection, Engine, FromClause, Select, select
from sqlalchemy.orm import InstrumentedAttribute, Session

from pillarbox.errors import SessionTypeError

Effects = Select[Any] | ColumnElement[Any] | InstrumentedAttribute[Any] | FromClause | type[Any]
_MAX_LISTED_IDS = 10  # per category in the failure message
_POLL_INTERVAL = 0.02  # seconds


def assert_exactly_once_effect(
    database: Engine | Connection | Session,
    effects: Effects,
    expected: Iterable[UUID | str],
    *,
    within: float = 0.0,
) -> None:
    """Assert that each expected event has exactly one effect row, and that no other event has one.

    An effect row is a row that your handler writes for an event, such as a payment.

    Event IDs can be UUID objects, strings or 16-byte values, both in the database and in ``expected``.

    Args:
        database: The engine, connection or session to query.
        effects: The column that holds the event ID in the rows that the handler writes (``Payment.event_id``). It can
            also be a select of one column, or a table or mapped class that has an ``event_id`` column.
        expected: The IDs of the events that should have taken effect.
        within: How long to wait for missing effects, in seconds. A duplicated or unexpected effect fails immediately.
            Defaults to 0.

    Raises:
        AssertionError: Some effects are missing, duplicated or unexpected. The message lists them.
        SessionTypeError: ``database`` is async or has another unsupported type (PB-027).

    Example:
        After the consumer has been started:

            queued = place_order()
            assert_exactly_once_effect(engine, Payment.event_id, [queued.id], within=10)
    """
    __tracebackhide__ = True
    expected_ids = {_normalize_id(event_id) for event_id in expected}
    query = _build_query(effects)
    deadline = time.monotonic() + within

    while True:
        counts = Counter(_normalize_id(event_id) for event_id in _read_ids(database, query))
        if counts == Counter(expected_ids):
            return

        extra_effects = counts - Counter(expected_ids)
        if extra_effects or time.monotonic() >= deadline:  # Waiting cannot remove an extra effect.
            raise AssertionError(_format_failure(expected_ids, counts))

        time.sleep(_POLL_INTERVAL)


def _format_failure(expected_ids: set[str], counts: Counter[str]) -> str:
    correct_count = sum(counts[event_id] == 1 for event_id in expected_ids)
    missing = sorted(expected_ids - counts.keys())
    duplicated = [event_id for event_id in sorted(expected_ids) if counts[event_id] > 1]
    unexpected = sorted(counts.keys() - expected_ids)

    lines = [f"{correct_count} of {len(expected_ids)} events had their effect exactly once."]
    lines += _format_ids("missing", missing)
    for category, ids in (("duplicated", duplicated), ("unexpected", unexpected)):
        lines += _format_ids(category, [f"{event_id} ({counts[event_id]} times)" for event_id in ids])
    return "\n".join(lines)


def _format_ids(category: str, ids: list[str]) -> list[str]:
    if not ids:
        return []

    listed = ", ".join(ids[:_MAX_LISTED_IDS])
    if len(ids) > _MAX_LISTED_IDS:
        listed += f", and {len(ids) - _MAX_LISTED_IDS} more"
    return [f"  {category} ({len(ids)}): {listed}"]


def _build_query(effects: Effects) -> Select[Any]:
    if isinstance(effects, Select):
        return effects
    if isinstance(effects, type):
        return select(effects.event_id)  # Selecting the mapped class itself would return whole objects.
    if isinstance(effects, FromClause):
        return select(effects.c.event_id)
    return select(effects)


def _read_ids(database: Engine | Connection | Session, query: Select[Any]) -> list[Any]:
    if isinstance(database, Engine):
        with database.connect() as connection:
            return list(connection.scalars(query))
    if isinstance(database, Connection | Session):
        return list(database.scalars(query))
    raise SessionTypeError(f"`database` must be an Engine, Connection or Session, not {type(database).__name__}.")


def _normalize_id(value: object) -> str:
    """Return the canonical string for any form of a UUID, and ``str(value)`` for other values."""
    if isinstance(value, bytes) and len(value) == 16:
        return str(UUID(bytes=value))
    try:
        return str(UUID(str(value)))
    except ValueError:
        return str(value)
