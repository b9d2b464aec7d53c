"""A primary with an asynchronous replica, behind one address that a test can move to the replica."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any

from sqlalchemy import NullPool, create_engine, make_url

from pillarbox_lab.proxy import FaultProxy
from services.access import unique
from services.own_mysql import OwnMySQL, get_reset_statement
from services.own_postgres import OwnPostgres, own_postgres
from services.waiting import wait_until


def run_sql(url: str, sql: str) -> list[Any]:
    """Run one statement in autocommit mode, and return its first column."""
    with create_engine(url, poolclass=NullPool, isolation_level="AUTOCOMMIT").connect() as connection:
        result = connection.exec_driver_sql(sql)
        return list(result.scalars()) if result.returns_rows else []


class Failover:
    """A new database on both servers. ``url`` leads to ``primary`` until `switch`, and then to ``replica``."""

    def __init__(self, primary: str, replica: str, promote: Callable[[], object]) -> None:
        name = unique("failover").replace("-", "_")
        run_sql(primary, f"CREATE DATABASE {name}")
        self.primary = make_url(primary).set(database=name).render_as_string(hide_password=False)
        self.replica = make_url(replica).set(database=name).render_as_string(hide_password=False)

        self._replica_server = replica
        self._promote = promote
        self._proxy = FaultProxy("127.0.0.1", make_url(primary).port or 0)
        self.url = self._proxy.through(self.primary)

    def stop_replication(self) -> None:
        """Let the replica receive all commits so far, and none of the later ones."""
        marker = unique("marker").replace("-", "_")
        run_sql(self.primary, f"CREATE USER {marker}")  # Unlike a table, it is visible before the database exists.
        users = "SELECT usename FROM pg_user" if self.url.startswith("postgres") else "SELECT user FROM mysql.user"
        wait_until(lambda: marker in run_sql(self._replica_server, users), what="the replica", interval=0.05)
        self._promote()

    def switch(self) -> None:
        """End all connections to the primary, and lead new ones to the replica."""
        self._proxy.close()
        self._proxy = FaultProxy("127.0.0.1", make_url(self.replica).port or 0, listen_on=self._proxy.port)

    def close(self) -> None:
        self._proxy.close()


@contextmanager
def postgres_failover(primary: OwnPostgres) -> Iterator[Failover]:
    with ExitStack() as stack:
        standby = stack.enter_context(own_postgres(primary))
        failover = Failover(primary.url, standby.url, lambda: run_sql(standby.url, "SELECT pg_promote()"))
        yield stack.enter_context(closing(failover))


@contextmanager
def mysql_failover(primary: OwnMySQL, replica: OwnMySQL) -> Iterator[Failover]:
    """Replicate from now on. The same two servers can be used again afterwards."""
    follow = f"""
        CHANGE REPLICATION SOURCE TO SOURCE_HOST='127.0.0.1', SOURCE_PORT={make_url(primary.url).port},
            SOURCE_USER='pillarbox', SOURCE_PASSWORD='pillarbox', GET_SOURCE_PUBLIC_KEY=1
    """
    primary.execute(get_reset_statement())
    replica.execute("STOP REPLICA", "RESET REPLICA ALL", get_reset_statement(), follow, "START REPLICA")
    with closing(Failover(primary.url, replica.url, lambda: replica.execute("STOP REPLICA"))) as failover:
        yield failover


@contextmanager
def mariadb_failover(primary: OwnMySQL, replica: OwnMySQL) -> Iterator[Failover]:
    """Replicate from now on, between two new servers."""
    follow = f"""
        CHANGE MASTER TO MASTER_HOST='127.0.0.1', MASTER_PORT={make_url(primary.url).port},
            MASTER_USER='pillarbox', MASTER_PASSWORD='pillarbox', MASTER_SSL=0, MASTER_USE_GTID=slave_pos
    """
    primary.execute("RESET MASTER")
    replica.execute("RESET MASTER", follow, "START REPLICA")
    with closing(Failover(primary.url, replica.url, lambda: replica.execute("STOP REPLICA"))) as failover:
        yield failover
