"""The app: what it listens to, and how its tables come to be."""

from __future__ import annotations

from typing import Any

from django.apps import AppConfig
from django.core import checks
from django.core.signals import request_started, setting_changed
from django.db import connections, router
from django.db.backends.signals import connection_created
from django.db.migrations.loader import MigrationLoader
from django.db.models.signals import post_migrate
from sqlalchemy import Connection, text

from pillarbox.django import conf, outbox, relays
from pillarbox.django.checks import check_databases, check_settings
from pillarbox.django.transactions import atomic_engine, joined


class PillarboxConfig(AppConfig):
    name = "pillarbox.django"
    label = "pillarbox"
    verbose_name = "Pillarbox"

    def ready(self) -> None:
        checks.register(check_settings, "pillarbox")
        checks.register(check_databases, "pillarbox", checks.Tags.database)
        connection_created.connect(outbox.watch)
        for early in connections.all(initialized_only=True):
            outbox.watch(early)
        request_started.connect(relays.start)
        setting_changed.connect(_read_settings_again)
        post_migrate.connect(_without_migrations, sender=self)


def install_tables(alias: str) -> None:
    """Create or migrate outbox and inbox. Databases of other kinds are left alone; the checks name those in use."""
    from pillarbox.db.migrations.install import install

    if connections[alias].vendor in ("postgresql", "mysql", "sqlite"):
        # MySQL commits DDL by itself, and would take the savepoints of an atomic block along.
        with joined(alias) if connections[alias].vendor == "mysql" else atomic_engine(alias).begin() as connection:
            install(connection, schema=_find_relay_schema(connection))


def _find_relay_schema(connection: Connection) -> str:
    """Return the PostgreSQL schema that a new connection uses, or "" if this connection uses the same one.

    django-tenants runs the migrations of TENANT_APPS once per tenant, with the tenant's schema first in the
    ``search_path``. The relay opens its own connections, so it would never read tables that were created there.
    """
    if connection.dialect.name != "postgresql":
        return ""
    path, current = connection.execute(text("SELECT current_setting('search_path'), current_schema()")).one()
    connection.execute(text("SET LOCAL search_path TO DEFAULT"))
    default = connection.scalar(text("SELECT current_schema()"))
    connection.execute(text("SELECT set_config('search_path', :path, true)"), {"path": path})
    return "" if default in (None, current) else str(default)


def _without_migrations(using: str, **given: Any) -> None:
    """Test runs that switch migrations off need the tables, too. ``flush`` sends this signal without a plan."""
    switched_off = MigrationLoader.migrations_module("pillarbox")[0] is None
    if switched_off and "plan" in given and router.allow_migrate(using, "pillarbox"):
        install_tables(using)


def _read_settings_again(**_: Any) -> None:
    conf.current.cache_clear()
