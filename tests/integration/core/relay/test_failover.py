"""A failover that closes no connections.

The old primary keeps responding but is read-only, while the cluster's host name sends new connections to the new one.
"""

import os
from collections.abc import Iterator
from contextlib import ExitStack
from typing import NamedTuple

import pytest
from sqlalchemy import Engine, create_engine, make_url, select, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from pillarbox import Event, Outbox, install
from pillarbox.db.schema import outbox_metadata
from pillarbox.errors import DatabaseUnavailableError
from pillarbox_lab.proxy import FaultProxy
from services.own_mysql import own_mysql
from services.own_postgres import own_postgres
from services.process import ServiceError
from services.waiting import wait_until
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.relay.running import running_relay

pytestmark = [pytest.mark.services, pytest.mark.timeout(180)]

LEASE = 3.0
FENCE = {
    "postgresql": ["ALTER SYSTEM SET default_transaction_read_only = on", "SELECT pg_reload_conf()"],
    "mysql": ["SET GLOBAL super_read_only = ON"],
}


class Cluster(NamedTuple):
    """Two servers. The proxy ``name`` forwards to the primary, like a cluster's DNS name."""

    name: FaultProxy
    url: str
    old: Engine
    new: Engine

    def fail_over(self) -> None:
        """Copy all committed data to the new primary and redirect new connections. Open ones are not affected."""
        with self.old.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            for sql in FENCE[self.old.dialect.name]:
                connection.execute(text(sql))
        install(self.new)
        with self.old.connect() as source, self.new.begin() as target:
            for table in reversed(outbox_metadata.sorted_tables):
                target.execute(table.delete())
            for table in outbox_metadata.sorted_tables:
                if rows := source.execute(select(table)).mappings().all():
                    target.execute(table.insert(), [dict(row) for row in rows])
            if target.dialect.name == "postgresql":
                target.execute(text("SELECT setval(pg_get_serial_sequence('pillarbox_event', 'id'), 1000)"))
        self.name._target = ("127.0.0.1", self.new.url.port or 0)  # noqa: SLF001 - FaultProxy cannot redirect


@pytest.fixture
def cluster(database_name: str, database_url: str) -> Iterator[Cluster]:
    """Yield a cluster whose old primary is a dedicated server and whose new primary is the shared server."""
    name = make_url(database_url).database
    with ExitStack() as cleanup:
        try:
            server = cleanup.enter_context(own_mysql() if database_name == "mysql" else own_postgres())
            if database_name == "postgres":
                server.start()
        except (FileNotFoundError, ServiceError) as error:
            if os.environ.get("PILLARBOX_REQUIRE_SERVICES") == "1":
                raise
            pytest.skip(f"the server's executables are not installed: {error}")
        with create_engine(server.url, isolation_level="AUTOCOMMIT").connect() as connection:
            connection.execute(text(f"CREATE DATABASE {name}"))
            connection.detach()
        old = make_url(server.url).set(database=name)
        proxy = cleanup.enter_context(FaultProxy("127.0.0.1", old.port or 0))
        engines = [create_engine(url) for url in (old, database_url)]
        for engine in engines:
            cleanup.callback(engine.dispose)
        yield Cluster(proxy, proxy.through(old.render_as_string(hide_password=False)), *engines)


@pytest.mark.matrix("once")
def test_relay_and_application_find_the_new_primary_although_the_old_one_still_responds(cluster: Cluster) -> None:
    install(cluster.old)
    engine = create_engine(cluster.url, pool_size=5)
    outbox, publisher = Outbox(bind=engine), MemoryPublisher()

    def add() -> None:
        with Session(engine) as session, session.begin():
            outbox.add(session, Event({}, type="order.created"), to="orders")

    try:
        for connection in [engine.connect() for _ in range(5)]:  # fill the pool before the failover
            connection.close()
        with running_relay(cluster.url, publisher, lease=LEASE) as active_relay:
            add()
            wait_until(lambda: active_relay.stats.sent == 1 and active_relay.health().ready)
            cluster.fail_over()
            with pytest.raises((DBAPIError, DatabaseUnavailableError), match=r"read.only"):
                add()
            add()  # the first error replaced all pooled connections
            wait_until(lambda: len(publisher.arrived) == 2, 2 * LEASE + 10)
            wait_until(lambda: active_relay.health().ready)
    finally:
        engine.dispose()
