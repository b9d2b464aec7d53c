"""``DATABASES`` as relay and commands need it: connections of their own, by Django's driver and with its OPTIONS."""

from __future__ import annotations

import re
from typing import Any, Final

from django.db import connections
from sqlalchemy import URL, Engine, create_engine, event

from pillarbox.django import conf
from pillarbox.errors import ConfigError

_DRIVERS: Final = {
    "psycopg": "postgresql+psycopg",
    "psycopg2": "postgresql+psycopg2",
    "MySQLdb": "mysql+mysqldb",
    "pymysql": "mysql+pymysql",
    "sqlite3": "sqlite",
}
_FOR_THE_ORM: Final = ("context", "conv", "cursor_factory", "prepare_threshold")
"""Arguments with which Django shapes values and statements; the others say how to log in."""


def url_of(alias: str) -> URL:
    """Driver and place, without password. ConfigError (PB-001) for a database that Pillarbox has no tables for."""
    django: Any = connections[alias]
    driver = getattr(getattr(django, "Database", None), "__name__", "").partition(".")[0]
    if driver not in _DRIVERS:
        raise ConfigError(
            f"The database {alias!r} ({django.settings_dict['ENGINE']}) cannot have an outbox.",
            fix="Use Django's backend for PostgreSQL, MySQL, MariaDB or SQLite.",
        )
    name, user, host, port = (str(django.settings_dict[key] or "") for key in ("NAME", "USER", "HOST", "PORT"))
    if driver == "sqlite3":
        return URL.create("sqlite", database=":memory:" if django.is_in_memory_db() else name)
    place = None if host.startswith("/") else host or None
    return URL.create(_DRIVERS[driver], user or None, None, place, int(port) if port.isdigit() else None, name or None)


def standalone_engine(alias: str) -> Engine:
    """An engine that logs in as Django would at that moment, so that a backend's fresh tokens are used."""
    engine = create_engine(url_of(alias))

    @event.listens_for(engine, "do_connect")
    def log_in(_dialect: object, _record: object, _arguments: object, parameters: dict[str, Any]) -> None:
        django: Any = connections.create_connection(alias)
        parameters |= {
            name: value for name, value in django.get_connection_params().items() if name not in _FOR_THE_ORM
        }
        if role := django.settings_dict["OPTIONS"].get("assume_role"):
            parameters["options"] = f"{parameters.get('options', '')} -c role={role}".strip()

    return engine


def command_settings() -> dict[str, Any]:
    """``PILLARBOX`` as the tree that the commands read."""
    found = conf.current()
    tree = {"broker": found.broker, "relay": found.values["RELAY"], "retention": found.values["RETENTION"]}
    outboxes = {outbox_name(alias): {"database": name_of(alias)} for alias in found.databases}
    return tree | ({"outboxes": outboxes} if len(outboxes) > 1 else outboxes.popitem()[1])


def outbox_name(alias: str) -> str:
    """The alias in the letters that an outbox's name may have."""
    return re.sub(r"[^a-z0-9]", "_", alias.lower())


def name_of(alias: str) -> str:
    """``module:attribute`` of its engine, by which each process of a relay finds it."""
    return f"{__name__}:DATABASES.{outbox_name(alias)}"


class _Engines:
    def __getattr__(self, name: str) -> Engine:
        for alias in () if name.startswith("__") else connections:
            if outbox_name(alias) == name:
                return standalone_engine(alias)
        raise AttributeError(name)


DATABASES: Final = _Engines()
