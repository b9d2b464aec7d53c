"""Compare a database's tables with their declaration."""

from typing import Any

from alembic.autogenerate import compare_metadata
from alembic.runtime.migration import MigrationContext
from sqlalchemy import Engine, Identity, MetaData


def schema_differences(engine: Engine, metadata: MetaData, **options: Any) -> list[Any]:
    """Return the differences that Alembic finds. ``options`` configure its migration context."""
    with engine.connect() as connection:
        differences = compare_metadata(MigrationContext.configure(connection, opts=options), metadata)
    if engine.dialect.supports_identity_columns:
        return list(differences)
    # Before version 1.18, Alembic reports a missing identity even in a database that has no identity columns.
    return [difference for difference in differences if not _only_adds_identity(difference)]


def _only_adds_identity(difference: Any) -> bool:
    return isinstance(difference, list) and all(isinstance(change[-1], Identity) for change in difference)
