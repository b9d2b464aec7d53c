"""The relay on a dedicated PostgreSQL server: crashes and a full disk."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from sqlalchemy.exc import DBAPIError

from services.own_postgres import OwnPostgres, own_postgres
from services.waiting import wait_until
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.relay.process_harness import RelayHarness
from tests.support.relay.running import find_delivery_problems, running_relay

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
def harness(server: OwnPostgres, tmp_path: Path) -> Iterator[RelayHarness]:
    """Yield an empty database on the dedicated server."""
    harness = RelayHarness(server.url, "orders", tmp_path)
    yield harness
    harness.execute("DROP SCHEMA public CASCADE")
    harness.execute("CREATE SCHEMA public")
    harness.close()


def test_a_server_that_crashes_twice_under_load_loses_nothing(
    server: OwnPostgres, harness: RelayHarness, broker: MemoryPublisher
) -> None:
    with running_relay(harness.url, broker, "a") as active_relay, running_relay(harness.url, broker, "b"):
        with harness.load() as load:
            for _ in range(2):
                sent = harness.sent()
                wait_until(lambda sent=sent: harness.sent() > sent + 50, 20, "publishing to continue")
                lost, errors = load.lost, active_relay.stats.database_errors
                server.kill()
                # The relay's own retries would hide a short outage.
                wait_until(lambda lost=lost: load.lost > lost, 30, "a failed write")
                wait_until(lambda errors=errors: active_relay.stats.database_errors > errors, 30, "the relay's error")
                server.start()
            sent = harness.sent()
            wait_until(lambda: harness.sent() > sent + 50, 20, "publishing to continue")
        wait_until(lambda: harness.waiting() == 0, 30, "all events to be published")
    assert find_delivery_problems(harness, broker) == []


def test_relay_waits_while_the_disk_is_full(
    server: OwnPostgres, harness: RelayHarness, broker: MemoryPublisher
) -> None:
    if not server.mount_small():
        pytest.skip("no permission to mount a small file system")
    autocommit = harness.database.engine.execution_options(isolation_level="AUTOCOMMIT")
    with autocommit.connect() as connection:
        connection.exec_driver_sql(f"CREATE TABLESPACE small LOCATION '{server.small}'")
        connection.exec_driver_sql("ALTER TABLE pillarbox_receipt SET TABLESPACE small")  # writers are not affected
    try:
        with running_relay(harness.url, broker) as active_relay:
            with harness.load():
                wait_until(lambda: harness.sent() > 50, 20, "the first events to be published")
                _fill_tablespace(harness)
                wait_until(lambda: active_relay.stats.database_errors > 0, 30, "a full disk")
                harness.execute("DROP TABLE filler")
                sent = harness.sent()
                wait_until(lambda: harness.sent() > sent + 50, 30, "publishing to continue")
            wait_until(lambda: harness.waiting() == 0, 30, "all events to be published")
        assert find_delivery_problems(harness, broker) == []
    finally:
        harness.execute("DROP SCHEMA public CASCADE")
        harness.execute("CREATE SCHEMA public")
        with autocommit.connect() as connection:
            connection.exec_driver_sql("DROP TABLESPACE small")


def _fill_tablespace(harness: RelayHarness) -> None:
    """Insert large batches and then smaller ones until the tablespace is full."""
    harness.execute("CREATE TABLE filler (f text) TABLESPACE small")
    for count in (1_000, 100, 10, 1, 1, 1):
        try:
            while True:
                harness.execute(f"INSERT INTO filler SELECT repeat('x', 1900) FROM generate_series(1, {count})")
        except DBAPIError as error:
            if getattr(error.orig, "sqlstate", "") != "53100":
                raise
