"""A service installs only the outbox or only the inbox, and can add the other part later."""

from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest
from alembic.autogenerate import compare_metadata, produce_migrations, render_python_code
from alembic.operations import Operations
from alembic.runtime.migration import MigrationContext
from sqlalchemy import Engine, MetaData, NullPool, create_engine, inspect

from pillarbox import Pillarbox, install, tables
from pillarbox.db.migrations.scripts import Part
from pillarbox.errors import ConfigError

SIZES = {"outbox": 22, "inbox": 13}


def count_tables(engine: Engine, schema: str | None = None) -> Counter[str]:
    names = inspect(engine).get_table_names(schema)
    return Counter("inbox" if name.startswith("pillarbox_inbox_") else "outbox" for name in names)


def call_install(engine: Engine, **options: Any) -> None:
    Pillarbox(engine, broker="database").install(**options)


def create_all(engine: Engine, **options: Any) -> None:
    metadata = MetaData()
    Pillarbox(engine, broker="database").tables(metadata, **options)
    metadata.create_all(engine)


def autogenerate(engine: Engine, **options: Any) -> None:
    metadata = MetaData()
    tables(metadata, **options)

    with engine.begin() as connection:
        context = MigrationContext.configure(connection)
        upgrade = render_python_code(produce_migrations(context, metadata).upgrade_ops)

    # `alembic upgrade` is a separate command. On MySQL, the comparison's transaction would block its DDL.
    with engine.begin() as connection:
        context = MigrationContext.configure(connection)
        exec(f"if True:\n    {upgrade}", {"op": Operations(context)})


@pytest.mark.matrix("once")
@pytest.mark.parametrize("create", [call_install, create_all, autogenerate])
@pytest.mark.parametrize("part", SIZES)
@pytest.mark.parametrize("database_name", ["sqlite", "postgres", "mysql"], indirect=True)
def test_one_part_is_installed_and_the_other_can_follow(
    database_url: str, part: Part, create: Callable[..., None]
) -> None:
    engine = create_engine(database_url, poolclass=NullPool)

    create(engine, parts=[part])
    assert count_tables(engine) == {part: SIZES[part]}

    create(engine)
    assert count_tables(engine) == SIZES


@pytest.mark.parametrize("create", [call_install, create_all, autogenerate])
def test_a_part_is_installed_in_a_schema(postgres_url: str, create: Callable[..., None]) -> None:
    engine = create_engine(postgres_url, poolclass=NullPool, connect_args={"options": "-csearch_path=public,events"})
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE SCHEMA events")

    create(engine, parts=["inbox"], schema="events")

    assert count_tables(engine, "events") == {"inbox": SIZES["inbox"]}
    assert count_tables(engine, "public") == {}


@pytest.mark.parametrize(("part", "left_out"), [("outbox", "inbox"), ("inbox", "outbox")])
def test_a_part_that_is_left_out_is_never_dropped(sqlite_url: str, part: Part, left_out: Part) -> None:
    engine = create_engine(sqlite_url, poolclass=NullPool)
    install(engine)
    metadata = MetaData()
    tables(metadata, [part])

    with engine.connect() as connection:
        assert compare_metadata(MigrationContext.configure(connection), metadata) == []

    metadata.drop_all(engine)
    assert count_tables(engine) == {left_out: SIZES[left_out]}


@pytest.mark.parametrize("first", SIZES)
def test_two_calls_of_tables_install_each_part_once(sqlite_url: str, first: Part) -> None:
    engine = create_engine(sqlite_url, poolclass=NullPool)
    metadata = MetaData()
    tables(metadata, [first])
    tables(metadata)

    with engine.connect() as connection:
        calls = compare_metadata(MigrationContext.configure(connection), metadata)
    assert sorted(arguments["parts"] for _, arguments in calls) == [["inbox"], ["outbox"]]

    metadata.create_all(engine)
    assert count_tables(engine) == SIZES


@pytest.mark.parametrize("create", [call_install, create_all])
@pytest.mark.parametrize(("parts", "message"), [("inbox", "must be a list"), (["relay"], "no part 'relay'")])
def test_invalid_parts_are_refused(create: Callable[..., None], parts: object, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        create(create_engine("sqlite://"), parts=parts)
