"""Format counts and durations for English messages."""

from __future__ import annotations


def counted(number: int, singular: str, plural: str = "") -> str:
    """Format a number with its noun. Pass `plural` if the plural is not formed by adding "s".

    >>> counted(1, "event"), counted(2000, "batch", "batches")
    ('1 event', '2,000 batches')
    """
    if number == 1:
        return f"{number:,} {singular}"

    noun = plural or f"{singular}s"
    return f"{number:,} {noun}"


def age(seconds: float | None) -> str:
    """Format an age or another duration in seconds, minutes, hours or days.

    >>> age(0.4), age(90), age(750), age(86_400), age(604_800), age(None)
    ('0.4 s', '90 s', '12.5 minutes', '1 day', '7 days', '-')
    """
    if seconds is None:
        return "-"

    for unit, unit_seconds in (("day", 86_400), ("hour", 3_600), ("minute", 60)):
        if seconds == unit_seconds:
            return f"1 {unit}"
        if seconds >= 2 * unit_seconds:
            return f"{round(seconds / unit_seconds, 1):g} {unit}s"

    return f"{round(seconds, 1):g} s"
