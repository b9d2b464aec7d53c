"""``manage.py check``: what would go wrong later, with the code and the fix of the error that it would be."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Sequence
from typing import Any

from django import VERSION
from django.core import checks
from django.db import Error, connections

from pillarbox.db.inspection import check_schema
from pillarbox.django import conf, engines
from pillarbox.django.consumer import Consumer, discover
from pillarbox.django.transactions import joined
from pillarbox.errors import (
    DatabaseBusyError,
    DatabaseUnavailableError,
    InvalidConsumerError,
    NoTransactionError,
    ObjectImportError,
    PillarboxError,
    SchemaMismatchError,
    TablesMissingError,
)
from pillarbox.relay_factory import broker_of, publisher_for, relay_settings


def check_settings(**_: Any) -> list[checks.CheckMessage]:
    """Settings, broker URL and consumers; nothing is connected."""
    from pillarbox.config import load

    try:
        config = load({}, os.environ, application=engines.command_settings()).config
        publisher_for(broker_of(config), relay_settings(config.relay))
        return [*_check_consumers(), *(one for alias in _in_use() for one in _of_database_settings(alias))]
    except PillarboxError as error:
        return [_message(checks.ERROR, error)]


def check_databases(databases: Sequence[str] | None = None, **_: Any) -> list[checks.CheckMessage]:
    """Tables and transactions; not before ``migrate``, which is about to make the tables."""
    command = sys.argv[1:2]
    if command == ["migrate"] or not (databases or command == ["check"]):
        return []
    try:
        aliases = [alias for alias in _in_use() if not databases or alias in databases]
    except PillarboxError:
        return []  # check_settings has said it
    return [found for alias in aliases for found in _of_server(alias)]


def _in_use() -> list[str]:
    consumers = discover(on_import_error=lambda _: None)  # _check_consumers reports these errors
    inboxes = [conf.resolve_alias(consumer.using) for consumer in consumers.values() if isinstance(consumer, Consumer)]
    return sorted({*conf.current().databases, *inboxes})


def _check_consumers() -> Iterator[checks.CheckMessage]:
    """Only warn, so that ``migrate`` and the web server still work. ``pillarbox consume`` refuses to start."""
    import_errors: list[ObjectImportError] = []
    consumers = discover(import_errors.append)
    yield from (_message(checks.WARNING, error) for error in import_errors)
    for name, consumer in consumers.items():
        if isinstance(consumer, Consumer):
            try:
                consumer.check_pool()
            except InvalidConsumerError as error:
                error.message = f"The consumer {name!r} cannot start: {error.message}"
                yield _message(checks.WARNING, error)
        else:
            said = f"The consumer {name!r} has connections of its own: ORM writes do not commit with its inbox."
            yield _message(checks.WARNING, InvalidConsumerError(said, fix="Import Consumer from pillarbox.django."))


def _of_database_settings(alias: str) -> Iterator[checks.CheckMessage]:
    url, settings = engines.url_of(alias), connections[alias].settings_dict
    if not settings["AUTOCOMMIT"]:
        said = f"The database {alias!r} has AUTOCOMMIT off: atomic() commits nothing there."
        yield _message(checks.WARNING, NoTransactionError(said, fix="Take AUTOCOMMIT out of its settings."))
    shared_file = url.drivername == "sqlite" and url.database != ":memory:"
    if shared_file and VERSION >= (5, 1) and "transaction_mode" not in settings["OPTIONS"]:
        said = f'Beside a relay, transactions on the SQLite database {alias!r} may fail with "database is locked".'
        yield _message(
            checks.WARNING, DatabaseBusyError(said, fix='Give it "OPTIONS": {"transaction_mode": "IMMEDIATE"}.')
        )


def _of_server(alias: str) -> Iterator[checks.CheckMessage]:
    try:
        if not connections[alias].features.supports_transactions:
            said = f"The database {alias!r} has no transactions: atomic() rolls nothing back there."
            yield _message(
                checks.ERROR, NoTransactionError(said, fix="Use InnoDB for its tables, and as default_storage_engine.")
            )
        with joined(alias) as connection:
            check_schema(connection, "outbox")
            check_schema(connection, "inbox")
    except (TablesMissingError, SchemaMismatchError) as error:
        error.how_to_fix = (
            f"Run `manage.py migrate --database {alias}`; routers must allow the app pillarbox there. If a router "
            f"skipped its migrations earlier, run `manage.py pillarbox init --database {alias}`."
        )
        yield _message(checks.WARNING, error)
    except PillarboxError as error:
        yield _message(checks.WARNING, error)
    except Error as error:
        yield _message(checks.INFO, DatabaseUnavailableError(f"The tables of {alias!r} were not checked: {error}"))


def _message(level: int, error: PillarboxError) -> checks.CheckMessage:
    return checks.CheckMessage(level, error.message, hint=error.how_to_fix, id=f"pillarbox.{error.code}")
