"""Collect the versions of the client-side software. The servers' versions are collected in `sandboxes`."""

from __future__ import annotations

import platform
import sqlite3
from collections.abc import Mapping
from contextlib import suppress
from importlib.metadata import PackageNotFoundError, version
from typing import Final

_DISTRIBUTIONS: Final = (
    *("pillarbox", "SQLAlchemy", "msgspec"),
    *("psycopg", "psycopg2-binary", "psycopg2", "PyMySQL", "mysqlclient", "confluent-kafka", "pika"),
)


def collect_versions() -> Mapping[str, str]:
    """Return the versions of Python, the platform, Pillarbox, its dependencies and the installed clients, by name."""
    installed = {"Python": platform.python_version(), "platform": platform.platform()}
    for name in _DISTRIBUTIONS:
        with suppress(PackageNotFoundError):
            installed[name] = version(name)
    installed["SQLite"] = sqlite3.sqlite_version
    if "confluent-kafka" in installed:
        from confluent_kafka import libversion  # an optional dependency

        installed["librdkafka"] = str(libversion()[0])

    return installed
