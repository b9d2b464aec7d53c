"""A fork never separates an order from its event, and a process's first ``add`` does not disturb other requests."""

import os
import subprocess
import sys
from collections.abc import Callable

import pytest
from sqlalchemy import URL, Engine
from sqlalchemy.ext.asyncio import AsyncEngine

from services.access import read_settings
from tests.support.outbox import new_process
from tests.support.outbox.shop import count_events, count_orders, on_drivers, unique_order_name

pytestmark = pytest.mark.matrix("each_case_on_mysql_and_postgres")

on_servers = on_drivers("postgres-psycopg", "postgres-psycopg2", "mysql-pymysql", "mysql-mysqldb", "mariadb-pymysql")
on_main_servers = on_drivers("postgres-psycopg", "mysql-pymysql")


def run(scenario: Callable[[str, str], None], engine: Engine, url: URL | None = None) -> tuple[int, int]:
    """Return the numbers of orders and events that the scenario has committed."""
    name = unique_order_name()
    arguments = [scenario.__name__, (url or engine.url).render_as_string(hide_password=False), name]
    environment = dict(os.environ)
    if engine.driver == "mysqldb":
        folder = read_settings()["PILLARBOX_TEST_MYSQLDB_PATH"]
        environment |= {"PYTHONPATH": folder, "LD_LIBRARY_PATH": folder}
    subprocess.run([sys.executable, "-m", new_process.__name__, *arguments], env=environment, timeout=60, check=True)
    return count_orders(engine, name), count_events(engine, name)


@pytest.mark.matrix("once")
@on_servers
def test_a_child_gets_its_own_connection_and_the_parent_keeps_the_old_one(engine: Engine) -> None:
    assert run(new_process.fork_with_an_idle_connection, engine) == (3, 3)


@pytest.mark.long
@on_main_servers
def test_a_child_gets_its_own_connection_if_the_fork_skips_pythons_hooks(engine: Engine) -> None:
    assert run(new_process.fork_without_hooks, engine) == (3, 3)


@pytest.mark.long
@on_drivers("postgres-asyncpg", "postgres-psycopg", "mysql-aiomysql", "mysql-asyncmy", fixture="async_engine")
def test_an_async_child_gets_its_own_connection(async_engine: AsyncEngine, reader: Engine) -> None:
    assert run(new_process.fork_with_an_async_engine, reader, async_engine.url) == (3, 3)


@pytest.mark.matrix("once")
@on_servers
def test_nobody_can_commit_a_refused_transaction_and_the_child_can_try_again(engine: Engine) -> None:
    assert run(new_process.fork_inside_a_transaction, engine) == (1, 1)


@pytest.mark.long
@on_drivers("postgres-psycopg")
@pytest.mark.parametrize(
    "scenario", [new_process.fork_after_an_add, new_process.fork_with_a_connection_from_before_the_import]
)
def test_a_child_is_refused_whatever_its_parent_has_done_with_the_connection(
    engine: Engine, scenario: Callable[[str, str], None]
) -> None:
    assert run(scenario, engine) == (0, 0)


@pytest.mark.long
@on_main_servers
def test_nobody_can_commit_a_refused_transaction_of_a_plain_driver(engine: Engine) -> None:
    assert run(new_process.fork_inside_a_plain_transaction, engine) == (0, 0)


@on_drivers("sqlite-pysqlite")
def test_an_inherited_sqlite_connection_is_refused_unless_the_database_is_in_memory(engine: Engine) -> None:
    assert run(new_process.fork_with_sqlite, engine) == (3, 3)


@on_drivers("sqlite-pysqlite")
def test_a_child_that_is_refused_leaves_its_parents_sqlite_transaction_intact(engine: Engine) -> None:
    run(new_process.fork_inside_an_sqlite_transaction, engine)


@pytest.mark.long
@on_main_servers
def test_the_first_add_does_not_fail_requests_that_are_calling_listeners(engine: Engine) -> None:
    assert run(new_process.add_while_a_request_is_in_a_listener, engine) == (1, 1)
