"""`pillarbox init` creates and migrates the tables, or prints the SQL for that."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from sqlalchemy import inspect

from pillarbox.db.connections.engines import create_own_engine
from tests.support.cli.processes import Cli, Inline
from tests.support.databases.revisions import CURRENT, add_next_revision, run_script

pytestmark = pytest.mark.matrix("each_case")


def tables(url: str) -> set[str]:
    engine = create_own_engine(url)
    try:
        return set(inspect(engine).get_table_names())
    finally:
        engine.dispose()


def test_init_reports_what_it_created_and_does_nothing_the_second_time(inline: Inline, database_url: str) -> None:
    first = inline.run("init", env={"PILLARBOX_DATABASE": database_url})
    assert first.code == 0, first.err
    assert "Created the outbox" in first.out
    assert "Created the inbox" in first.out
    assert {"pillarbox_event", "pillarbox_ready", "pillarbox_inbox_event"} <= tables(database_url)

    second = inline.run("init", "--json", env={"PILLARBOX_DATABASE": database_url})
    assert second.code == 0
    assert all("up to date" in sentence for sentence in second.json["done"])


def test_init_part_inbox_creates_only_the_inbox(inline: Inline, sqlite_url: str) -> None:
    assert inline.run("init", "--part", "inbox", "--database", sqlite_url).code == 0
    assert "pillarbox_inbox_event" in tables(sqlite_url)
    assert all(name.startswith("pillarbox_inbox_") for name in tables(sqlite_url))


@pytest.mark.parametrize("dialect", ["sqlite", "postgresql", "mysql", "mariadb"])
def test_init_sql_prints_the_ddl_of_a_dialect_without_a_database(inline: Inline, dialect: str) -> None:
    printed = inline.run("init", "--sql", "--dialect", dialect)
    assert printed.code == 0
    assert "CREATE TABLE" in printed.out
    assert "pillarbox_event" in printed.out
    assert "pillarbox_inbox_event" in printed.out


def test_init_sql_takes_the_dialect_from_the_url_and_does_not_connect(inline: Inline) -> None:
    printed = inline.run("init", "--sql", "--part", "inbox", "--json", "--database", "mysql://u:p@127.0.0.1:1/db")
    assert printed.code == 0
    assert printed.json["dialect"] == "mysql"
    assert "InnoDB" in printed.json["sql"]
    assert "pillarbox_event" not in printed.json["sql"]


@pytest.mark.long
@pytest.mark.parametrize("database_name", ["sqlite", "mysql"], indirect=True)
def test_concurrent_inits_both_succeed_and_only_one_creates_the_tables(cli: Cli, database_url: str) -> None:
    with ThreadPoolExecutor(2) as pool:
        results = list(pool.map(lambda _: cli.run("init", env={"PILLARBOX_DATABASE": database_url}), range(2)))
    assert [result.code for result in results] == [0, 0], [result.err for result in results]
    assert sum("Created the outbox" in result.out for result in results) == 1


def test_init_schema_creates_the_tables_there_and_commands_find_them(inline: Inline, postgres_url: str) -> None:
    run_script(postgres_url, "CREATE SCHEMA events")
    env = {"PILLARBOX_DATABASE": f"{postgres_url}?options=-csearch_path%3Dpublic,events"}
    assert f"(revision {CURRENT}) in the schema events: " in inline.run("init", "--schema", "events", env=env).out
    assert "in the schema events is up to date" in inline.run("init", env=env).out
    assert inline.run("status", env=env).code == 0
    assert tables(postgres_url) == set()
    assert "'events'" in inline.run("init", "--sql", "--schema", "events", env=env).out


def test_since_prints_only_later_migrations_and_requires_sql(
    inline: Inline, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    add_next_revision(monkeypatch, tmp_path)
    printed = inline.run("init", "--sql", "--dialect", "mysql", "--since", str(CURRENT))
    assert printed.code == 0
    assert "ALTER TABLE pillarbox_event ADD COLUMN" in printed.out
    assert "ALTER TABLE pillarbox_inbox_event ADD COLUMN" in printed.out
    assert "pillarbox_receipt (" not in printed.out
    assert inline.run("init", "--since", "1").code == 2
