"""Install Pillarbox's tables on Django's connection, normally as an operation of a migration."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.db import connections, router
from django.db.migrations.operations.base import Operation
from sqlalchemy import Connection, text

from pillarbox.db.dialects import dialect_of
from pillarbox.db.migrations.install import install
from pillarbox.db.migrations.offline import DIALECTS, ddl
from pillarbox.db.migrations.revision import read_revision
from pillarbox.db.migrations.scripts import PARTS, latest_revision
from pillarbox.db.naming import PLAIN
from pillarbox.db.sql.home import forget_home, read_home
from pillarbox.frameworks.django.transactions import atomic_engine, borrow_connection


class InstallRevision(Operation):
    """Apply one revision of the tables, in its own transaction. The migration must set ``atomic = False``."""

    def __init__(self, revision: int) -> None:
        self.revision = revision

    def describe(self) -> str:
        return f"Install revision {self.revision} of Pillarbox's tables"

    def state_forwards(self, app_label: str, state: Any) -> None:
        """Do nothing, because Django does not manage these tables."""

    def database_forwards(self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any) -> None:
        database = schema_editor.connection
        if not router.allow_migrate(database.alias, app_label):
            return

        if not schema_editor.collect_sql:
            install_tables(database.alias, self.revision)
        elif database.vendor in DIALECTS:  # The command is sqlmigrate.
            schema_editor.collected_sql.append(ddl(database.vendor, since=self.revision - 1, revision=self.revision))

    def database_backwards(self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any) -> None:
        """Keep the tables, because they may contain unpublished events."""


def install_tables(alias: str, revision: int | None = None) -> None:
    """Create or migrate the outbox and inbox tables. Skip unsupported databases, which the system checks report."""
    vendor = connections[alias].vendor
    if vendor not in ("postgresql", "mysql", "sqlite"):
        return

    # On MySQL, DDL commits implicitly. That would destroy savepoints, so no atomic block is used there.
    use_atomic = dialect_of(vendor).has_transactional_ddl
    borrowed = atomic_engine(alias).begin() if use_atomic else borrow_connection(alias)
    with borrowed as connection, _use_relay_search_path(connection):
        install(connection, revision=revision)


def forget_location(alias: str) -> None:
    """Delete the record by which relays and consumers would recognize a copy of this database."""
    if connections[alias].vendor not in ("postgresql", "mysql"):
        return

    with atomic_engine(alias).begin() as connection, _use_relay_search_path(connection):
        for part in PARTS:
            if read_revision(connection, part, PLAIN) >= latest_revision() and read_home(connection, part).identity:
                forget_home(connection, part)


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
