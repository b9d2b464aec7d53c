"""Format errors so that they are safe to log and to store."""

from __future__ import annotations

import traceback
from types import TracebackType
from typing import Final

from pillarbox.events.codec import error_text
from pillarbox.support.text.masking import mask_text

MAX_REASON_LENGTH: Final = 2_000
MAX_TRACEBACK_LENGTH: Final = 10_000
"""The maximum number of characters in a stored error, and in its traceback."""

_CALLING_PACKAGES: Final = ("pillarbox", "sqlalchemy", "django", "asgiref", "asyncio", "concurrent", "contextlib")


def format_reason(error: BaseException) -> str:
    """Format an error as one line that is safe to log and to store."""
    text = f"{type(error).__name__}: {error_text(error)}" if str(error) else type(error).__name__
    line = _make_storable(" ".join(mask_text(text).split()))
    return line if len(line) <= MAX_REASON_LENGTH else line[: MAX_REASON_LENGTH - 1] + "…"


def format_traceback(error: BaseException) -> str:
    """Format an error's traceback from the handler's frame on, without the credentials of any URL in it."""
    lines = traceback.format_exception(type(error), error, skip_to_handler(error.__traceback__))
    parts = (mask_text(part, MAX_REASON_LENGTH) for part in lines[-200:])
    return _make_storable("\n".join(part.rstrip("\n") for part in parts))[-MAX_TRACEBACK_LENGTH:]


def skip_to_handler(first: TracebackType | None) -> TracebackType | None:
    """Skip the frames that call the handler. Keep them all if the error did not pass through the application."""
    entry = first
    while entry and str(entry.tb_frame.f_globals.get("__name__")).partition(".")[0] in _CALLING_PACKAGES:
        entry = entry.tb_next
    return entry or first


def _make_storable(text: str) -> str:
    return text.replace("\0", "\\0").encode("utf-8", "backslashreplace").decode("utf-8")
