"""Logging setup for the command line: text or JSON lines on stderr. The library never configures logging itself."""

from __future__ import annotations

import json
import logging
import sys
from datetime import UTC, datetime
from typing import Final

from pillarbox.config.models import LogConfig
from pillarbox.text.logs import sanitize
from pillarbox.text.masking import mask_text, printable_json

_STANDARD_ATTRIBUTES: Final = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "taskName"}


def configure_logging(settings: LogConfig, *, keep_handlers: bool = False) -> None:
    """Log to stderr. Pillarbox's loggers use the configured level, and all other loggers use WARNING.

    Args:
        settings: The log level and format.
        keep_handlers: Keep the application's own log handlers, if it has any. Ignored if JSON logging is enabled.
    """
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(JsonFormatter() if settings.json_lines else TextFormatter())
    handler.addFilter(sanitize)  # Also sanitize the records of the application and of other libraries.
    root = logging.getLogger()
    if settings.json_lines or not (keep_handlers and root.handlers):
        root.handlers[:] = [handler]
        root.setLevel(logging.WARNING)
    logging.getLogger("pillarbox").setLevel(settings.level.upper())
    # pika logs a traceback for every failed reconnect. Pillarbox already logs each outage once.
    logging.getLogger("pika").setLevel(logging.CRITICAL)


class TextFormatter(logging.Formatter):
    """Formats records like `2026-11-30 18:40:01 INFO pillarbox.relay: message`, in UTC."""

    def __init__(self) -> None:
        super().__init__("%(asctime)s %(levelname)s %(name)s: %(message)s", "%Y-%m-%d %H:%M:%S")

    def formatTime(self, record: logging.LogRecord, datefmt: str | None = None) -> str:
        return datetime.fromtimestamp(record.created, UTC).strftime(datefmt or "%Y-%m-%d %H:%M:%S")


class JsonFormatter(logging.Formatter):
    """Formats each record as one line of JSON, with its time, level, logger, message and `extra` fields."""

    def format(self, record: logging.LogRecord) -> str:
        entry: dict[str, object] = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="microseconds"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        for name, value in vars(record).items():
            if name not in _STANDARD_ATTRIBUTES:
                entry[name] = mask_text(value) if isinstance(value, str) else value
        if record.exc_text:
            entry["exception"] = record.exc_text
        return printable_json(json.dumps(entry, ensure_ascii=False, default=lambda value: mask_text(str(value))))
