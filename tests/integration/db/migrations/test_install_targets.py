"""``install`` accepts URLs, engines and connections, runs inside Alembic, and can target another schema."""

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
from tests.support.databases.migrations import on_databases
from tests.support.databases.revisions import CURRENT
from tests.support.outbox.shop import ASYNC, open_async_engine, open_engine, with_driver

pytestmark = pytest.mark.matrix("each_case_on_mysql_and_postgres")

EVENT = Event({"total": "19.90"}, type="order.created", aggregate=("order", 1))


@pytest.fixture
def engine(database_url: str) -> Iterator[Engine]:
    engine = open_engine(database_url)
    yield engine
    engine.dispose()


def count(engine: Engine, table: str = "pillarbox_event") -> int:
    with engine.connect() as connection:
        return int(connection.execute(text(f"SELECT count(*) FROM {table}")).scalar_one())


@on_databases("sqlite", "postgres", "mysql")
def test_install_accepts_a_url(engine: Engine, database_url: str) -> None:
    assert install(make_url(database_url), ["inbox"])[0].startswith("Created the inbox")
    assert install(database_url)[0].startswith("Created the outbox")
    assert count(engine) == 0


@on_databases("sqlite", "postgres", "mysql", "mariadb102")
def test_install_does_not_commit_the_callers_transaction(engine: Engine) -> None:
    """PostgreSQL and SQLite create the tables in that transaction. MySQL and MariaDB have no transactional DDL."""
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE orders (id INTEGER PRIMARY KEY)"))
    for end in ("rollback", "commit"):
        with engine.connect() as connection:
            connection.execute(text("INSERT INTO orders VALUES (1)"))
            assert install(connection)[0].startswith(("Created", "The outbox is up to date"))
            getattr(connection, end)()
        table_exists = end == "commit" or engine.dialect.name == "mysql"
        assert inspect(engine).has_table("pillarbox_event") is table_exists
        assert count(engine, "orders") == (end == "commit")
    with Session(engine) as session, session.begin():
        Outbox(bind=engine).add(session, EVENT, to="orders")


@on_databases("postgres", "sqlite")
def test_a_table_prefix_on_the_callers_connection_applies_to_one_call_only(engine: Engine) -> None:
    with engine.begin() as connection:
        install(connection, ["outbox"], table_prefix="shop_")
        assert install(connection, ["outbox"])[0].startswith("Created the outbox")
    assert {"pillarbox_shop_event", "pillarbox_event"} <= set(inspect(engine).get_table_names())


@pytest.mark.parametrize("name", ["sqlite-aiosqlite", "postgres-asyncpg", "postgres-psycopg", "mysql-aiomysql"])
def test_install_accepts_async_engines_and_their_connections(name: str, request: pytest.FixtureRequest) -> None:
    server, drivername = ASYNC[name]
    url = request.getfixturevalue(f"{server}_url")

    async def install_and_add(engine: AsyncEngine) -> None:
        assert install(engine, ["inbox"])[0].startswith("Created the inbox"), (
            "install() also works inside a running event loop"
        )
        assert "up to date" in install(engine.sync_engine, ["inbox"])[0]
        async with engine.begin() as connection:
            assert (await connection.run_sync(install))[0].startswith("Created the outbox")
            with pytest.raises(SessionTypeError, match=r"PB-027.*run_sync\(install\)"):
                install(connection)  # type: ignore[arg-type]
        async with engine.begin() as connection:
            await AsyncOutbox(bind=engine).add(connection, EVENT, to="orders")
        await engine.dispose()

    asyncio.run(install_and_add(open_async_engine(with_driver(url, drivername))))
    sync_engine = open_engine(url)
    assert count(sync_engine) == 1
    sync_engine.dispose()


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
REVISION = f"""
import sqlalchemy as sa
from alembic import op
from pillarbox import install

revision, down_revision = "1", None

def upgrade():
    op.create_table("orders", sa.Column("id", sa.Integer(), primary_key=True))
    install(op, revision={CURRENT})

def downgrade():
    op.drop_table("orders")
"""


@on_databases("sqlite", "postgres", "mysql", "mariadb")
def test_an_alembic_revision_can_call_install_and_alembic_check_passes(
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


@on_databases("postgres")
def test_an_explicit_schema_is_used_whatever_the_search_path(engine: Engine) -> None:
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
    per_tenant = Outbox(bind=engine)  # each tenant has its own outbox, selected by search_path
    add(per_tenant, "Bolt-2")
    assert (count(engine), count(engine, '"Bolt-2".pillarbox_event')) == (3, 1)
    with pytest.raises(TablesMissingError, match=r"PB-006.*does not exist.*search_path was changed.*Outbox\(schema="):
        add(per_tenant, "acme")
    with pytest.raises(ConfigError, match=r"PB-001.*no schema 'nowhere'.*CREATE SCHEMA"):
        install(engine, schema="nowhere")


@on_databases("mysql", "mariadb102")
def test_the_outbox_can_be_in_another_database_on_the_same_server(
    engine: Engine, request: pytest.FixtureRequest
) -> None:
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
        assert count(engine, f"{other}.pillarbox_event") == 2
    finally:
        with engine.begin() as connection:
            connection.execute(text(f"DROP DATABASE {other}"))
