"""Numbers and times as people say them."""

from __future__ import annotations


def counted(number: int, one: str, many: str = "") -> str:
    """``1 event``, ``2,000 events``; ``many`` where the plural is no ``s`` more."""
    return f"{number:,} {one if number == 1 else many or one + 's'}"


def age(seconds: float | None) -> str:
    """A duration for people: ``-``, ``0.4 s``, ``12 min``, ``3.5 h``, ``9.1 d``."""
    if seconds is None:
        return "-"
    for limit, size, unit in ((120, 1, "s"), (7200, 60, "min"), (172_800, 3600, "h")):
        if seconds < limit:
            return f"{seconds / size:.1f} {unit}"
    return f"{seconds / 86_400:.1f} d"
