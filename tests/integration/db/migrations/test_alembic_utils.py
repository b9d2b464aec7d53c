"""``tables(metadata)`` works beside alembic_utils, which extends autogenerate too."""

import subprocess
import sys

# Importing alembic_utils changes autogenerate for the whole process.
PROGRAM = """
import sys

import sqlalchemy as sa
from alembic.autogenerate import produce_migrations, render_python_code
from alembic.operations import Operations
from alembic.runtime.migration import MigrationContext
from alembic_utils.pg_function import PGFunction
from alembic_utils.pg_view import PGView
from alembic_utils.replaceable_entity import register_entities

from pillarbox import tables

metadata = sa.MetaData()
tables(metadata)
register_entities([PGView("public", "one", "SELECT 1 AS n")], entity_types=[PGView, PGFunction])
with sa.create_engine(sys.argv[1]).begin() as connection:
    context = MigrationContext.configure(connection, opts={"include_schemas": False})
    op = Operations(context)
    exec("if True:\\n    " + render_python_code(produce_migrations(context, metadata).upgrade_ops))
    connection.exec_driver_sql("SELECT * FROM one, pillarbox_event")
    assert produce_migrations(context, metadata).upgrade_ops.as_diffs() == []
"""


def test_autogenerate_creates_the_tables_and_a_view_and_then_nothing(postgres_url: str) -> None:
    subprocess.run([sys.executable, "-c", PROGRAM, postgres_url], check=True, timeout=60)
