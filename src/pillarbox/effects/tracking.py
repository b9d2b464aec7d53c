"""Track the effects that one attempt of an event leaves pending or in doubt, so that the event is not dropped.

The handler's exception does not show this: it can be the provider's own timeout, or any error that came later.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

# Handlers and their tasks run in copies of the context, which all share this set.
_unresolved_ids: Final = ContextVar[set[str]]("pillarbox_unresolved_effects")


@contextmanager
def track_effects() -> Iterator[None]:
    """Track the calls in this block. Outside such a block, nothing is tracked."""
    token = _unresolved_ids.set(set())
    try:
        yield
    finally:
        _unresolved_ids.reset(token)


def mark_unresolved(effect_id: str) -> None:
    _unresolved_ids.get(set()).add(effect_id)


def mark_resolved(effect_id: str) -> None:
    _unresolved_ids.get(set()).discard(effect_id)


def has_unresolved_effects() -> bool:
    return bool(_unresolved_ids.get(None))
