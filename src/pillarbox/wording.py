"""Format counts, durations and suggested commands for English messages."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

PROGRAM: Final = ContextVar("program", default="pillarbox")
"""The words that start a command with the current application's settings, such as `python manage.py pillarbox`."""

_COMMAND_START: Final = re.compile(r"(?:^|(?<=`)|(?<=: ))pillarbox(?= [a-z])")


@contextmanager
def running_as(program: str) -> Iterator[None]:
    """Set `PROGRAM` within the block."""
    token = PROGRAM.set(program)
    try:
        yield
    finally:
        PROGRAM.reset(token)


def adapt_commands(text: str) -> str:
    """Start the commands in a hint with `PROGRAM`, so that they work when pasted.

    >>> with running_as("pillarbox --app shop:app"):
    ...     adapt_commands("Run `pillarbox status`.")
    'Run `pillarbox --app shop:app status`.'
    """
    return _COMMAND_START.sub(lambda _: PROGRAM.get(), text)


def counted(number: int, singular: str, plural: str = "") -> str:
    """Format a number with its noun. Pass `plural` if the plural is not formed by adding "s".

    >>> counted(1, "event"), counted(2000, "batch", "batches")
    ('1 event', '2,000 batches')
    """
    return f"{number:,} {singular if number == 1 else plural or singular + 's'}"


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
