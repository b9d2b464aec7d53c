"""Logging setup for the command line: text or JSON lines on stderr. The library never configures logging itself."""

from __future__ import annotations

import copy
import json
import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final, TextIO

from pillarbox.support.text.logs import COMMAND_HANDLER_NAME, sanitize
from pillarbox.support.text.masking import mask_text, printable_json

if TYPE_CHECKING:
    from pillarbox.support.config.models import LogConfig

_STANDARD_ATTRIBUTES: Final = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "taskName"}
_EXPORTING_PACKAGES: Final = ("opentelemetry.", "sentry_sdk.", "django.")  # Django's only handler sends mail.

_package_log: Final = logging.getLogger("pillarbox")


def configure_logging(settings: LogConfig) -> None:
    """Add a handler for stderr, unless the command already has one. The application's handlers and levels are kept.

    Only the level of the logger ``pillarbox`` is set. The default level does not replace one that the application set.
    """
    from pillarbox.support.config.loading import warn_once

    if "level" in settings.model_fields_set or _package_log.level == logging.NOTSET:
        _package_log.setLevel(settings.level.upper())

    others = [handler for handler in logging.root.handlers if not isinstance(handler, _StderrHandler)]
    needs_handler = others == logging.root.handlers
    if needs_handler:
        handler = _StderrHandler(sys.stderr)
        handler.name = COMMAND_HANDLER_NAME
        handler.setFormatter(JsonFormatter() if settings.json_lines else TextFormatter())
        logging.root.addHandler(handler)

    if settings.json_lines and any(map(_may_write_to_console, [*others, *_package_log.handlers])):
        warn_once("--log-json does not change the format of the application's own log handlers")


@contextmanager
def restore_logging() -> Iterator[None]:
    """Undo `configure_logging` after the block, because the process continues after Django's ``call_command``."""
    level = _package_log.level
    handlers = logging.root.handlers[:]
    try:
        yield
    finally:
        _package_log.setLevel(level)
        for handler in logging.root.handlers[:]:
            if isinstance(handler, _StderrHandler) and handler not in handlers:
                logging.root.removeHandler(handler)


class _StderrHandler(logging.StreamHandler[TextIO]):
    """Writes Pillarbox's records unless the application prints them, and other records unless it has root handlers."""

    def emit(self, record: logging.LogRecord) -> None:
        if _is_printed_below_root(record):
            return

        others = [handler for handler in logging.root.handlers if handler is not self]
        if record.name.partition(".")[0] == "pillarbox":
            if not any(map(_may_write_to_console, [*others, *_package_log.handlers])):
                super().emit(record)
        elif not (others or _is_unrequested_pika_record(record)):
            record = copy.copy(record)  # An error tracker may still read the original.
            sanitize(record)
            super().emit(record)


def _is_printed_below_root(record: logging.LogRecord) -> bool:
    """Return True if a console handler got the record before the root logger, as Django's does if DEBUG is on."""
    logger = logging.getLogger(record.name)
    while logger.parent:
        for handler in filter(_may_write_to_console, logger.handlers):
            if record.levelno >= handler.level and handler.filter(record):
                return True
        logger = logger.parent
    return False


def _is_unrequested_pika_record(record: logging.LogRecord) -> bool:
    """Return True for a record from pika, unless the application has set the level of pika's logger.

    pika logs several tracebacks for each error that Pillarbox reports.
    """
    return record.name.startswith("pika.") and logging.getLogger("pika").level == logging.NOTSET


def _may_write_to_console(handler: logging.Handler) -> bool:
    """Return False for files, mail and exports. Other handlers, such as Rich's or Loguru's, usually print."""
    if isinstance(handler, logging.StreamHandler):
        return handler.stream in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__)
    is_export = any(base.__module__.startswith(_EXPORTING_PACKAGES) for base in type(handler).__mro__)
    return not (is_export or isinstance(handler, logging.NullHandler))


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
