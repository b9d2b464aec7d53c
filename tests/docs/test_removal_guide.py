"""The guide to removing Pillarbox leaves only the application's own tables."""

from pathlib import Path

import pytest
from sqlalchemy import NullPool, create_engine, inspect, make_url

from pillarbox import install
from tests.support.docs.code_blocks import blocks
from tests.support.docs.guides import GUIDES, run_python


@pytest.mark.parametrize(
    ("database_name", "scheme", "missing"),
    [
        ("postgres", "postgres", "psycopg"),
        pytest.param("postgres", "postgres", "psycopg2", marks=pytest.mark.long),
        pytest.param("postgres", "postgresql+psycopg2", "psycopg", marks=pytest.mark.long),
        pytest.param("mysql", "mysql", "MySQLdb", marks=pytest.mark.long),
        pytest.param("mariadb", "mariadb", "MySQLdb", marks=pytest.mark.long),
        pytest.param("sqlite", "sqlite", "psycopg", marks=pytest.mark.long),
    ],
    indirect=["database_name"],
)
def test_the_script_drops_only_the_tables_of_pillarbox(
    database_url: str, scheme: str, missing: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = create_engine(database_url, poolclass=NullPool)
    install(engine)
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE outbox_of_the_application (id INTEGER)")

    url = make_url(database_url).set(drivername=scheme)
    monkeypatch.setenv("PILLARBOX_DATABASE", url.render_as_string(hide_password=False))
    ((_, script),) = blocks(GUIDES / "removing.md")
    run_python(tmp_path, "-c", f"import sys; sys.modules[{missing!r}] = None\n{script}")

    assert inspect(engine).get_table_names() + inspect(engine).get_view_names() == ["outbox_of_the_application"]


def test_once_is_removed_before_the_tables_that_it_needs() -> None:
    page = (GUIDES / "removing.md").read_text(encoding="utf-8")
    assert page.index("remove `@once`") < page.index("Drop the tables")
