"""What the columns of a work row can hold."""

from __future__ import annotations

from typing import Final

from pillarbox.masking import mask_url

MAX_ERROR: Final = 2_000
MAX_ATTEMPTS: Final = 32_767

LONGEST_RANGE: Final = 2_000
"""Ids in one range, at most: the range of an id is found within so many ids behind it."""


def storable(error: str) -> str:
    """The error text as every database takes it: no NUL, no lone surrogate, at most 2,000 characters.

    A text that cannot be stored would otherwise keep its whole batch from being settled, for ever.
    """
    return error[:MAX_ERROR].replace("\0", "\\0").encode("utf-8", "backslashreplace").decode("utf-8")[:MAX_ERROR]


def storable_error(error: str) -> str:
    """Like :func:`storable`, with URLs masked: a publisher's or driver's error may quote one with its credentials."""
    return storable(mask_url(error, MAX_ERROR))
