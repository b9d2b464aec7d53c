"""The relay on a dedicated PostgreSQL server: crashes, a full disk and prepared transactions."""

import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from sqlalchemy.exc import DBAPIError

from pillarbox.brokers.memory.publisher import MemoryPublisher
from tests.crash.relay_harness import Lab
from tests.integration.relay.helpers import find_delivery_problems, running_relay
from tests.integration.relay.test_late_commits import prepared_transaction
from tests.own_postgres import OwnPostgres, own_postgres
from tests.waiting import wait_until

pytestmark = [pytest.mark.services, pytest.mark.timeout(180)]


@pytest.fixture(scope="module")
def server() -> Iterator[OwnPostgres]:
    try:
        with own_postgres() as server:
            yield server
    except FileNotFoundError as error:
        if os.environ.get("PILLARBOX_REQUIRE_SERVICES") == "1":
            raise
        pytest.skip(f"PostgreSQL's programs are not installed: {error}")


@pytest.fixture
def lab(server: OwnPostgres, tmp_path: Path) -> Iterator[Lab]:
    """Yield an empty database on the dedicated server."""
    lab = Lab(server.url, "orders", tmp_path)
    yield lab
    lab.execute("DROP SCHEMA public CASCADE")
    lab.execute("CREATE SCHEMA public")
    lab.close()


def test_a_server_that_crashes_twice_under_load_loses_nothing(
    server: OwnPostgres, lab: Lab, broker: MemoryPublisher
) -> None:
    with running_relay(lab.url, broker, "a") as active_relay, running_relay(lab.url, broker, "b"):
        with lab.load() as load:
            for _ in range(2):
                sent = lab.sent()
                wait_until(lambda sent=sent: lab.sent() > sent + 50, 20, "publishing to continue")
                server.kill()
                time.sleep(0.5)  # the duration of the outage
                server.start()
            sent = lab.sent()
            wait_until(lambda: lab.sent() > sent + 50, 20, "publishing to continue")
        wait_until(lambda: lab.waiting() == 0, 30, "all events to be published")
    assert load.lost > 0
    assert active_relay.stats.database_errors > 0
    assert find_delivery_problems(lab, broker) == []


def test_relay_waits_while_the_disk_is_full(server: OwnPostgres, lab: Lab, broker: MemoryPublisher) -> None:
    if not server.mount_small():
        pytest.skip("no permission to mount a small file system")
    autocommit = lab.world.engine.execution_options(isolation_level="AUTOCOMMIT")
    with autocommit.connect() as connection:
        connection.exec_driver_sql(f"CREATE TABLESPACE small LOCATION '{server.small}'")
        connection.exec_driver_sql("ALTER TABLE outbox_receipt SET TABLESPACE small")  # writers are not affected
    try:
        with running_relay(lab.url, broker) as active_relay:
            with lab.load():
                wait_until(lambda: lab.sent() > 50, 20, "the first events to be published")
                _fill_tablespace(lab)
                wait_until(lambda: active_relay.stats.database_errors > 0, 30, "a full disk")
                lab.execute("DROP TABLE filler")
                sent = lab.sent()
                wait_until(lambda: lab.sent() > sent + 50, 30, "publishing to continue")
            wait_until(lambda: lab.waiting() == 0, 30, "all events to be published")
        assert find_delivery_problems(lab, broker) == []
    finally:
        lab.execute("DROP SCHEMA public CASCADE")
        lab.execute("CREATE SCHEMA public")
        with autocommit.connect() as connection:
            connection.exec_driver_sql("DROP TABLESPACE small")


def _fill_tablespace(lab: Lab) -> None:
    """Insert large batches and then smaller ones until the tablespace is full."""
    lab.execute("CREATE TABLE filler (f text) TABLESPACE small")
    for count in (1_000, 100, 10, 1, 1, 1):
        try:
            while True:
                lab.execute(f"INSERT INTO filler SELECT repeat('x', 1900) FROM generate_series(1, {count})")
        except DBAPIError as error:
            if getattr(error.orig, "sqlstate", "") != "53100":
                raise


def test_a_prepared_transaction_is_found_when_it_is_committed(lab: Lab, broker: MemoryPublisher) -> None:
    with running_relay(lab.url, broker) as active_relay:
        with lab.load():
            wait_until(lambda: active_relay.stats.sent > 20)
            with prepared_transaction(lab):
                sent = active_relay.stats.sent
                time.sleep(1.5)  # how long the transaction stays prepared
                assert active_relay.stats.sent > sent + 20
            lab.add("late")
        wait_until(lambda: lab.waiting() == 0, 20, "all events to be published")
    assert find_delivery_problems(lab, broker) == []
    assert sum(message.key == "late" for message in broker.arrived) == 2
