"""Drops pika's log records about Pillarbox's connections. The application's own use of pika is not affected.

pika logs several lines, some with tracebacks, for each failed connection attempt and each refused request. Pillarbox
reports the same errors once, with a remedy. To see pika's records anyway, set the level of its logger to DEBUG.
"""

from __future__ import annotations

import logging
import threading
from typing import Final

_current_thread: Final = threading.local()


def silence_pika_in_this_thread() -> None:
    """Call this on a thread that runs only Pillarbox's connections."""
    _current_thread.is_silenced = True
    # A logger does not inherit its parent's filters. Adding the same filter again has no effect.
    for name, logger in logging.root.manager.loggerDict.copy().items():
        if name.startswith("pika.") and isinstance(logger, logging.Logger):
            logger.addFilter(_should_log)


def _should_log(record: logging.LogRecord) -> bool:
    is_debugging = logging.getLogger(record.name).isEnabledFor(logging.DEBUG)  # noqa: TID251 - this is pika's logger
    return is_debugging or not getattr(_current_thread, "is_silenced", False)
