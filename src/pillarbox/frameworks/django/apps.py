"""The app configuration, which connects the signal receivers, and the function that creates the tables."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.apps import AppConfig
from django.core import checks
from django.core.signals import request_started, setting_changed
from django.db import connections, router
from django.db.backends.signals import connection_created
from django.db.migrations.loader import MigrationLoader
from django.db.models.signals import post_migrate
from sqlalchemy import Connection, text

from pillarbox.db.dialects import dialect_of
from pillarbox.frameworks.django import conf, outbox, relays
from pillarbox.frameworks.django.checks import check_databases, check_databases_by_default, check_settings
from pillarbox.frameworks.django.transactions import atomic_engine, borrow_connection


class PillarboxConfig(AppConfig):
    name = "pillarbox.frameworks.django"
    label = "pillarbox"
    verbose_name = "Pillarbox"

    def ready(self) -> None:
        checks.register(check_settings, "pillarbox")
        checks.register(check_databases, "pillarbox", checks.Tags.database)
        checks.register(check_databases_by_default)

        connection_created.connect(outbox.install_mysql_guard)
        for connection in connections.all(initialized_only=True):
            outbox.install_mysql_guard(connection)

        request_started.connect(relays.start_on_request)
        setting_changed.connect(_clear_settings_cache)
        post_migrate.connect(_install_if_migrations_disabled, sender=self)


def install_tables(alias: str, revision: int | None = None) -> None:
    """Create or migrate the outbox and inbox tables. Skip unsupported databases, which the system checks report."""
    from pillarbox.db.migrations.install import install

    vendor = connections[alias].vendor
    if vendor not in ("postgresql", "mysql", "sqlite"):
        return

    # On MySQL, DDL commits implicitly. That would destroy savepoints, so no atomic block is used there.
    use_atomic = dialect_of(vendor).has_transactional_ddl
    borrowed = atomic_engine(alias).begin() if use_atomic else borrow_connection(alias)
    with borrowed as connection, _use_relay_search_path(connection):
        install(connection, revision=revision)


@contextmanager
def _use_relay_search_path(connection: Connection) -> Iterator[None]:
    """Use the ``search_path`` of a new PostgreSQL connection during the block, unless none of its schemas exists.

    django-tenants runs the migrations of TENANT_APPS once per tenant, with the tenant's schema first in the
    ``search_path``. The relay opens its own connections, so it would never read tables that were created there.
    """
    if connection.dialect.name != "postgresql":
        yield
        return

    search_path = connection.scalar(text("SHOW search_path"))
    restore = text("SELECT set_config('search_path', :path, true)").bindparams(path=search_path)
    connection.execute(text("SET LOCAL search_path TO DEFAULT"))
    if connection.scalar(text("SELECT current_schema()")) is None:
        connection.execute(restore)

    yield
    connection.execute(restore)


def _install_if_migrations_disabled(using: str, **kwargs: Any) -> None:
    """Create the tables after ``migrate`` in projects that disable migrations.

    ``flush`` also sends ``post_migrate``, but without the ``plan`` argument. Nothing is created in that case.
    """
    module_name, _is_explicit = MigrationLoader.migrations_module("pillarbox")
    disabled = module_name is None
    if disabled and "plan" in kwargs and router.allow_migrate(using, "pillarbox"):
        install_tables(using)


def _clear_settings_cache(**_: Any) -> None:
    conf.current.cache_clear()
