"""The guide to removing Pillarbox leaves only the application's own tables."""

from pathlib import Path

import pytest
from sqlalchemy import NullPool, create_engine, inspect

from pillarbox import install
from tests.support.docs.code_blocks import blocks
from tests.support.docs.guides import GUIDES, run_python


@pytest.mark.long
@pytest.mark.parametrize("database_name", ["sqlite", "postgres", "mariadb"], indirect=True)
def test_the_script_drops_only_the_tables_of_pillarbox(
    database_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = create_engine(database_url, poolclass=NullPool)
    install(engine)
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE outbox_of_the_application (id INTEGER)")
    monkeypatch.setenv("PILLARBOX_DATABASE", database_url)
    ((_, script),) = blocks(GUIDES / "removing.md")
    run_python(tmp_path, "-c", script)
    assert inspect(engine).get_table_names() + inspect(engine).get_view_names() == ["outbox_of_the_application"]
