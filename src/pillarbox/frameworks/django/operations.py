"""The operation with which Django's migrations install Pillarbox's tables."""

from __future__ import annotations

from typing import Any

from django.db import router
from django.db.migrations.operations.base import Operation

from pillarbox.db.migrations.offline import DIALECTS, ddl
from pillarbox.frameworks.django.apps import install_tables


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
