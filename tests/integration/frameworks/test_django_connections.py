"""The connections of a Django consumer, in projects with unusual database options."""

from pathlib import Path

import pytest

from pillarbox.db.migrations.install import install
from tests.integration.frameworks.test_django import Project

PRINT_ISOLATION_LEVELS = """
from django.db import connection
from pillarbox.django.consumer import _DjangoConnection
from pillarbox.django.transactions import atomic_engine

def sees_new_commits(transaction):
    before = transaction.exec_driver_sql("SELECT count(*) FROM inbox_event").scalar()
    other = connection.copy()
    other.cursor().execute(f"INSERT INTO inbox_event (consumer, event_id, applied_at) VALUES ('c', '{before}', now())")
    other.close()
    return transaction.exec_driver_sql("SELECT count(*) FROM inbox_event").scalar() > before

inbox = _DjangoConnection(atomic_engine("default"))
in_write = inbox.write(sees_new_commits)
session = inbox.begin()
print(f"{in_write=} in_handler={sees_new_commits(session.connection())} {inbox.reads_committed=}")
inbox.end(session)
"""


@pytest.mark.parametrize(
    ("database_name", "level", "reads_committed"),
    [("postgres", 3, False), ("mysql", "repeatable read", False), ("mysql", "read committed", True)],
    indirect=["database_name"],
)
def test_only_handlers_use_the_isolation_level_of_the_project(
    database_url: str, level: object, reads_committed: bool, tmp_path: Path
) -> None:
    project = Project(tmp_path, database_url)
    project.settings["DATABASES"]["default"]["OPTIONS"]["isolation_level"] = level
    install(database_url, ["inbox"])
    output = project.run("-c", "import django; django.setup()" + PRINT_ISOLATION_LEVELS)
    assert f"in_write=True in_handler={reads_committed} inbox.reads_committed={reads_committed}" in output
