"""A failover that closes no connection: the old writer goes on answering, takes no writes, and gets no more data, while
the name leads new connections to another server."""

import os
from collections.abc import Iterator
from contextlib import ExitStack
from typing import NamedTuple

import pytest
from sqlalchemy import Engine, create_engine, make_url, select, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from pillarbox import Event, Outbox, install
from pillarbox.brokers.memory.publisher import MemoryPublisher
from pillarbox.db.schema import outbox_metadata
from pillarbox.errors import DatabaseUnavailableError
from pillarbox.testing.proxy import FaultProxy
from services.process import ServiceError
from tests.integration.relay.working import relay
from tests.own_mysql import own_mysql
from tests.own_postgres import own_postgres
from tests.waiting import wait_until

pytestmark = [pytest.mark.services, pytest.mark.timeout(180)]

LEASE = 3.0
FENCE = {
    "postgresql": ["ALTER SYSTEM SET default_transaction_read_only = on", "SELECT pg_reload_conf()"],
    "mysql": ["SET GLOBAL super_read_only = ON"],
}


class Cluster(NamedTuple):
    """``name`` leads to the writer, as a cluster's DNS name does."""

    name: FaultProxy
    url: str
    old: Engine
    new: Engine

    def fail_over(self) -> None:
        """The new writer has all that was committed. Open connections stay where they are."""
        with self.old.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            for sql in FENCE[self.old.dialect.name]:
                connection.execute(text(sql))
        install(self.new)
        with self.old.connect() as source, self.new.begin() as destination_hash:
            for table in reversed(outbox_metadata.sorted_tables):
                destination_hash.execute(table.delete())
            for table in outbox_metadata.sorted_tables:
                if rows := source.execute(select(table)).mappings().all():
                    destination_hash.execute(table.insert(), [dict(row) for row in rows])
            if destination_hash.dialect.name == "postgresql":
                destination_hash.execute(text("SELECT setval(pg_get_serial_sequence('outbox_event', 'id'), 1000)"))
        self.name._target = ("127.0.0.1", self.new.url.port or 0)


@pytest.fixture
def cluster(database_name: str, database_url: str) -> Iterator[Cluster]:
    """The old writer is a server of its own, the new one the shared server."""
    name = make_url(database_url).database
    with ExitStack() as cleanup:
        try:
            own = cleanup.enter_context(own_mysql() if database_name == "mysql" else own_postgres())
            if database_name == "postgres":
                own.start()
        except (FileNotFoundError, ServiceError) as error:
            if os.environ.get("PILLARBOX_REQUIRE_SERVICES") == "1":
                raise
            pytest.skip(f"the server's programs are not there: {error}")
        with create_engine(own.url, isolation_level="AUTOCOMMIT").connect() as connection:
            connection.execute(text(f"CREATE DATABASE {name}"))
            connection.detach()
        old = make_url(own.url).set(database=name)
        proxy = cleanup.enter_context(FaultProxy("127.0.0.1", old.port or 0))
        engines = [create_engine(url) for url in (old, database_url)]
        for engine in engines:
            cleanup.callback(engine.dispose)
        yield Cluster(proxy, proxy.through(old.render_as_string(hide_password=False)), *engines)


def test_relay_and_application_find_the_new_writer_though_the_old_one_still_answers(cluster: Cluster) -> None:
    install(cluster.old)
    engine = create_engine(cluster.url, pool_size=5)
    outbox, publisher = Outbox(bind=engine), MemoryPublisher()

    def add() -> None:
        with Session(engine) as session, session.begin():
            outbox.add(session, Event({}, type="order.created"), to="orders")

    try:
        for one in [engine.connect() for _ in range(5)]:  # so many are open when it happens
            one.close()
        with relay(cluster.url, publisher, lease=LEASE) as working:
            add()
            wait_until(lambda: working.stats.sent == 1 and working.health().ready)
            cluster.fail_over()
            with pytest.raises((DBAPIError, DatabaseUnavailableError), match=r"read.only"):
                add()
            add()  # one refusal, and the whole pool is new
            wait_until(lambda: len(publisher.arrived) == 2, 2 * LEASE + 10)
            wait_until(lambda: working.health().ready)
    finally:
        engine.dispose()
