"""External effects, recorded in a database from ``DATABASES``."""

from __future__ import annotations

from functools import cache
from typing import Any

from django.db import connections
from sqlalchemy import Engine

from pillarbox.effects import Effects
from pillarbox.frameworks.django import conf, engines
from pillarbox.frameworks.django.transactions import atomic_engine
from pillarbox.guards.private_django import find_block_owner
from pillarbox.support import test_mode


def effects_for(consumer: str, using: conf.Using = None) -> Effects:
    """Record a consumer's external effects, such as payments, in one of the project's databases.

    Use this outside a consumer, or for a database other than the consumer's. Otherwise, use ``consumer.effects``.

    This does not connect yet, so you can call it at import time. In a test, the records go to the test database.
    A ``TestCase`` rolls them back, and so does a handler that fails in it. To test retries, or calls from
    other threads, use a ``TransactionTestCase``.

    Args:
        consumer: The consumer's name, which becomes part of each idempotency key.
        using: A database alias, or a model whose database to use. Defaults to the database of Pillarbox's app.
            On SQLite, an atomic handler needs the alias of a separate file.

    Returns:
        A `pillarbox.effects.Effects`. It has its own connections, so its records survive a rollback of the handler.

    Raises:
        InvalidEventError: The name is empty or longer than 100 characters (PB-010).

    Example:
        effects = effects_for("billing", using="effects")

        @billing.on(PaymentRequested)
        def pay(event: Received[PaymentRequested]) -> None:
            receipt = effects.call(event, "charge", partial(charge, event.payload), in_doubt=SAME_KEY)
            Payment.objects.create(receipt=receipt["id"])
    """
    return Effects(consumer, lambda: _choose_engine(conf.resolve_alias(using)))


def _choose_engine(alias: str) -> Engine:
    if test_mode.is_enabled():
        db: Any = connections[alias]
        _require_test_database(db)
        is_in_test_case = find_block_owner(db, 0) == "test case"
        if is_in_test_case or (db.vendor == "sqlite" and db.is_in_memory_db()):
            return atomic_engine(alias)

    return _get_or_create_engine(alias, connections.settings[alias]["NAME"])


def _require_test_database(db: Any) -> None:
    """Fail in a test that may not use the database, and so has no test database. Django refuses a cursor there."""
    was_closed = db.connection is None
    db.cursor().close()
    if was_closed:  # Django does not close the connections of other threads before it drops the test database.
        db.close()


@cache
def _get_or_create_engine(alias: str, _name: object) -> Engine:
    """Return one engine for each database. Its name is part of the cache key, because the test runner changes it."""
    return engines.standalone_engine(alias)
