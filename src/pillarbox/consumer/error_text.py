"""Format errors so that they are safe to log and to store."""

from __future__ import annotations

import traceback
from typing import Final

from pillarbox.events.codec import error_text
from pillarbox.text.masking import mask_text

MAX_REASON_LENGTH: Final = 2_000
MAX_TRACEBACK_LENGTH: Final = 10_000
"""The maximum number of characters in a stored error, and in its traceback."""


def format_reason(error: BaseException) -> str:
    """Format an error as one line that is safe to log and to store."""
    text = f"{type(error).__name__}: {error_text(error)}" if str(error) else type(error).__name__
    line = _make_storable(" ".join(mask_text(text).split()))
    return line if len(line) <= MAX_REASON_LENGTH else line[: MAX_REASON_LENGTH - 1] + "…"


def format_traceback(error: BaseException) -> str:
    """Format the end of an error's traceback, without the credentials of any URL in it."""
    parts = (mask_text(part, MAX_REASON_LENGTH) for part in traceback.format_exception(error)[-200:])
    return _make_storable("\n".join(part.rstrip("\n") for part in parts))[-MAX_TRACEBACK_LENGTH:]


def _make_storable(text: str) -> str:
    return text.replace("\0", "\\0").encode("utf-8", "backslashreplace").decode("utf-8")
