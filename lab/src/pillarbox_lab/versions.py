"""Versions of everything on this side of the network; the servers tell theirs to the sandboxes (``settings()``)."""

from __future__ import annotations

import platform
import sqlite3
from collections.abc import Mapping
from contextlib import suppress
from importlib.metadata import PackageNotFoundError, version
from typing import Final

_DISTRIBUTIONS: Final = (
    *("pillarbox", "SQLAlchemy", "alembic", "msgspec"),
    *("psycopg", "psycopg2-binary", "psycopg2", "PyMySQL", "mysqlclient", "confluent-kafka", "pika"),
)


def versions() -> Mapping[str, str]:
    """By name: Python, the platform, Pillarbox, what it is built on, and the servers' clients that are installed."""
    found = {"Python": platform.python_version(), "platform": platform.platform()}
    for name in _DISTRIBUTIONS:
        with suppress(PackageNotFoundError):
            found[name] = version(name)
    found["SQLite"] = sqlite3.sqlite_version
    if "confluent-kafka" in found:
        from confluent_kafka import libversion  # loaded where it is installed

        found["librdkafka"] = str(libversion()[0])
    return found
