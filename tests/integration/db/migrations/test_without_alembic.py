"""Alembic is an optional dependency."""

import subprocess
import sys


def test_create_all_installs_the_tables_without_alembic() -> None:
    script = """
import sys
sys.modules["alembic"] = None  # Importing it now fails.

from sqlalchemy import MetaData
from pillarbox import Event, Pillarbox, sqlite_engine

engine, metadata = sqlite_engine("sqlite://"), MetaData()
pillarbox = Pillarbox(engine, broker="database")
pillarbox.tables(metadata)
metadata.create_all(engine)
with engine.begin() as connection:
    pillarbox.add(connection, Event({}, type="order.placed"), to="orders")
"""
    subprocess.run([sys.executable, "-c", script], check=True, timeout=100)
