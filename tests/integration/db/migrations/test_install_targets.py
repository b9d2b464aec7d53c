"""`install` with whatever an application or its own migration has at hand, and tables in another schema."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from alembic import command
from alembic.config import Config
from sqlalchemy import Engine, inspect, make_url, text
from sqlalchemy.ext.asyncio import AsyncEngine
from sqlalchemy.orm import Session

from pillarbox import AsyncOutbox, Event, Outbox, install
from pillarbox.errors import ConfigError, SessionTypeError, TablesMissingError
from tests.integration.db.migrations.test_install import on
from tests.integration.shop import ASYNC, open_async_engine, open_engine, with_driver

pytestmark = pytest.mark.matrix("each_case_on_mysql_and_postgres")

EVENT = Event({"total": "19.90"}, type="order.created", aggregate=("order", 1))


@pytest.fixture
def engine(database_url: str) -> Iterator[Engine]:
    found = open_engine(database_url)
    yield found
    found.dispose()


def count(engine: Engine, table: str = "outbox_event") -> int:
    with engine.connect() as connection:
        return int(connection.execute(text(f"SELECT count(*) FROM {table}")).scalar_one())


@on("sqlite", "postgres", "mysql")
def test_a_url_will_do(engine: Engine, database_url: str) -> None:
    assert install(make_url(database_url), ["inbox"]) == ["Created the inbox (revision 1)."]
    assert install(database_url)[0] == "Created the outbox (revision 1)."
    assert count(engine) == 0


@on("sqlite", "postgres", "mysql", "mariadb102")
def test_within_a_transaction_of_yours_nothing_of_it_is_committed(engine: Engine) -> None:
    """PostgreSQL and SQLite take the tables into it; the others cannot."""
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE orders (id INTEGER PRIMARY KEY)"))
    for end in ("rollback", "commit"):
        with engine.connect() as connection:
            connection.execute(text("INSERT INTO orders VALUES (1)"))
            assert install(connection)[0].startswith(("Created", "The outbox is up to date"))
            getattr(connection, end)()
        there = end == "commit" or engine.dialect.name == "mysql"
        assert inspect(engine).has_table("outbox_event") is there
        assert count(engine, "orders") == (end == "commit")
    with Session(engine) as session, session.begin():
        Outbox(bind=engine).add(session, EVENT, to="orders")


@on("postgres", "sqlite")
def test_a_prefix_holds_on_a_connection_of_yours_and_ends_with_the_call(engine: Engine) -> None:
    with engine.begin() as connection:
        install(connection, ["outbox"], table_prefix="shop_")
        assert install(connection, ["outbox"]) == ["Created the outbox (revision 1)."]
    assert {"shop_outbox_event", "outbox_event"} <= set(inspect(engine).get_table_names())


@pytest.mark.parametrize("name", ["sqlite-aiosqlite", "postgres-asyncpg", "postgres-psycopg", "mysql-aiomysql"])
def test_async_engines_and_their_connections(name: str, request: pytest.FixtureRequest) -> None:
    server, drivername = ASYNC[name]
    url = request.getfixturevalue(f"{server}_url")

    async def use(engine: AsyncEngine) -> None:
        assert install(engine, ["inbox"]) == ["Created the inbox (revision 1)."], "also while a loop runs"
        assert "up to date" in install(engine.sync_engine, ["inbox"])[0]
        async with engine.begin() as connection:
            assert (await connection.run_sync(install))[0] == "Created the outbox (revision 1)."
            with pytest.raises(SessionTypeError, match=r"PB-027.*run_sync\(install\)"):
                install(connection)  # type: ignore[arg-type]
        async with engine.begin() as connection:
            await AsyncOutbox(bind=engine).add(connection, EVENT, to="orders")
        await engine.dispose()

    asyncio.run(use(open_async_engine(with_driver(url, drivername))))
    found = open_engine(url)
    assert count(found) == 1
    found.dispose()


ENV = """
from alembic import context
from sqlalchemy import Column, Integer, MetaData, Table, create_engine
from pillarbox import include_object

metadata = MetaData()
Table("orders", metadata, Column("id", Integer, primary_key=True))
with create_engine(context.config.get_main_option("url").replace("%%", "%")).connect() as connection:
    context.configure(connection=connection, target_metadata=metadata, include_object=include_object)
    with context.begin_transaction():
        context.run_migrations()
"""
REVISION = """
import sqlalchemy as sa
from alembic import op
from pillarbox import install

revision, down_revision = "1", None

def upgrade():
    op.create_table("orders", sa.Column("id", sa.Integer(), primary_key=True))
    install(op.get_bind())

def downgrade():
    op.drop_table("orders")
"""


@on("sqlite", "postgres", "mysql", "mariadb")
def test_your_own_alembic_makes_the_tables_and_its_check_is_clean(
    engine: Engine, database_url: str, tmp_path: Path
) -> None:
    (tmp_path / "versions").mkdir()
    (tmp_path / "env.py").write_text(ENV)
    (tmp_path / "versions" / "one.py").write_text(REVISION)
    config = Config()
    config.set_main_option("script_location", str(tmp_path))
    config.set_main_option("url", database_url.replace("%", "%%"))
    command.upgrade(config, "head")
    install(engine, ["outbox"], table_prefix="shop_")
    command.check(config)
    assert install(engine)[0].startswith("The outbox is up to date")
    assert count(engine, "alembic_version") == 1


# Another schema -------------------------------------------------------------------------------------------------------


@on("postgres")
def test_a_search_path_that_changes_with_each_request_finds_the_outbox_all_the_same(engine: Engine) -> None:
    with engine.begin() as connection:
        for name in ("acme", "Bolt-2"):
            connection.execute(text(f'CREATE SCHEMA "{name}"'))
            connection.execute(text(f'CREATE TABLE "{name}".orders (id INTEGER PRIMARY KEY)'))
    install(engine)

    def add(outbox: Outbox, path: str) -> None:
        with Session(engine) as session, session.begin():
            session.execute(text(f'SET LOCAL search_path TO "{path}"'))
            session.execute(text("INSERT INTO orders VALUES ((SELECT count(*) FROM orders))"))
            outbox.add(session, EVENT, to="orders")

    with pytest.raises(TablesMissingError, match=r"PB-006.*search_path.*only in public.*Outbox\(schema='public'\)"):
        add(Outbox(bind=engine), "acme")
    shared = Outbox(bind=engine, schema="public")
    for tenant in ("acme", "Bolt-2", "acme"):
        add(shared, tenant)
    assert count(engine) == 3
    assert install(engine, schema="Bolt-2")[0].startswith("Created the outbox")
    own = Outbox(bind=engine)  # one for each tenant: the path chooses
    add(own, "Bolt-2")
    assert (count(engine), count(engine, '"Bolt-2".outbox_event')) == (3, 1)
    with pytest.raises(TablesMissingError, match=r"PB-006.*does not exist.*search_path was changed.*Outbox\(schema="):
        add(own, "acme")
    with pytest.raises(ConfigError, match=r"PB-001.*no schema 'nowhere'.*CREATE SCHEMA"):
        install(engine, schema="nowhere")


@on("mysql", "mariadb102")
def test_an_outbox_in_another_database_of_the_same_server(engine: Engine, request: pytest.FixtureRequest) -> None:
    other = f"{engine.url.database}_events"
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE orders (id INTEGER PRIMARY KEY)"))
        connection.execute(text(f"CREATE DATABASE {other}"))
    try:
        with pytest.raises(ConfigError, match=r"PB-001.*its URL"):
            install(engine, schema=other)
        install(engine.url.set(database=other))
        outbox: Any = Outbox(bind=engine, schema=other)
        with Session(engine) as session:
            session.execute(text("INSERT INTO orders VALUES (1)"))
            outbox.add_all(session, [EVENT, EVENT], to="orders")
            session.rollback()
            session.execute(text("INSERT INTO orders VALUES (2)"))
            outbox.add_all(session, [EVENT, EVENT], to="orders")
            session.commit()
        assert count(engine, f"{other}.outbox_event") == 2
    finally:
        with engine.begin() as connection:
            connection.execute(text(f"DROP DATABASE {other}"))
