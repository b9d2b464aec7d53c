"""Galera and multi-primary Group Replication, with writers and relays on both nodes."""

import logging
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any
from uuid import uuid4

import pytest
from sqlalchemy import make_url
from sqlalchemy.exc import OperationalError

from pillarbox.core.relay import housekeeping
from pillarbox.core.relay.sql import crash_detector
from pillarbox.core.relay.sql.store import SqlStore
from pillarbox.errors import LogMisconfiguredError
from pillarbox.ops.debezium.sql.mysql import Mariadb
from pillarbox.ops.doctor import Options, examine
from pillarbox.support.config import Config
from services.own_mysql import OwnMySQL
from services.waiting import wait_until
from tests.support.relay.outbox_harness import OutboxHarness, open_outbox_harness
from tests.support.relay.running import running
from tests.support.servers.mysql_clusters import galera, group_replication

pytestmark = [pytest.mark.long, pytest.mark.services, pytest.mark.timeout(300)]

Nodes = tuple[OutboxHarness, OutboxHarness]


@pytest.fixture(scope="module", params=[galera, group_replication])
def cluster(request: pytest.FixtureRequest) -> Iterator[list[OwnMySQL]]:
    with request.param() as servers:
        yield servers


@pytest.fixture
def nodes(cluster: list[OwnMySQL]) -> Iterator[Nodes]:
    """One outbox and one broker, as each of the two nodes sees them."""
    name = f"shop_{uuid4().hex}"
    cluster[0].execute(f"CREATE DATABASE {name}")
    urls = [make_url(server.url).set(database=name).render_as_string(hide_password=False) for server in cluster]
    with open_outbox_harness(urls[0]) as first:
        first.sql("ALTER TABLE pillarbox_event AUTO_INCREMENT = 1000000")  # Relays always read the lowest IDs.
        first.sql("CREATE TABLE orders (id INT PRIMARY KEY, version INT)", "INSERT INTO orders VALUES (1, 0)")
        tables = f"SELECT 1 FROM information_schema.tables WHERE table_schema = '{name}' AND table_name = 'orders'"
        second, other_database = OutboxHarness(urls[1]), OutboxHarness(cluster[1].url)
        wait_until(lambda: other_database.sql(tables) and second.count("orders"))
        second.broker = first.broker
        yield first, second
        for harness in (second, other_database):
            harness.app.dispose()
            harness.engine.dispose()


def count_calls(monkeypatch: pytest.MonkeyPatch, owner: type, name: str) -> list[None]:
    calls: list[None] = []
    original = getattr(owner, name)

    def call(*arguments: Any) -> Any:
        calls.append(None)
        return original(*arguments)

    monkeypatch.setattr(owner, name, call)
    return calls


def test_a_transaction_that_stays_open_on_another_node_keeps_its_place_in_the_order(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    first, second = nodes
    monkeypatch.setattr(housekeeping, "WATERMARK_INTERVAL", 0.05)
    monkeypatch.setattr(housekeeping, "IDLE_WATERMARK_INTERVAL", 0.05)
    listings = count_calls(monkeypatch, SqlStore, "open_transactions")

    def publish_more() -> bool:
        first.add(to="other")  # The key is the same, and so is the partition.
        wait_until(lambda: len(first.broker.arrived) == first.added)
        return len(listings) > 20

    def arrived() -> list[int]:
        return [int(message.payload) for message in first.broker.arrived if message.destination == "orders"]

    with running(first.relay(late_commit=0.1), "first"):
        with second.app.begin() as slow:
            second.add(on=slow)
            wait_until(publish_more)
        wait_until(lambda: second.count("pillarbox_event") == first.added + 1)
        second.add()
        wait_until(lambda: 2 in arrived())
    assert arrived() == [1, 2]
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING] == []


def test_relays_on_different_nodes_do_not_revoke_each_others_leases(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(crash_detector, "CHECK_INTERVAL", 0.01)
    renewals = count_calls(monkeypatch, SqlStore, "renew")
    with ExitStack() as stack:
        relays = [stack.enter_context(running(node.relay(lease=6.0), "node")) for node in nodes]
        wait_until(lambda: [relay.stats.partitions for relay in relays] == [8, 8])
        renewals.clear()
        wait_until(lambda: len(renewals) > 4)
    assert "revoked" not in caplog.text


def test_a_write_conflict_is_raised_as_the_drivers_error_and_a_retry_keeps_the_order(
    nodes: Nodes,
) -> None:
    conflicts: list[int] = []
    stopping = threading.Event()

    def write(node: OutboxHarness) -> None:
        try:
            while len(conflicts) < 500 and not stopping.is_set():
                try:
                    with node.app.begin() as connection:
                        connection.exec_driver_sql("UPDATE orders SET version = version + 1")
                        node.added = 3 * (connection.exec_driver_sql("SELECT version FROM orders").scalar_one() - 1)
                        node.add(1, on=connection)
                        node.add(2, on=connection)
                except OperationalError as error:
                    conflicts.append(error.orig.args[0] if error.orig else 0)
        finally:
            stopping.set()

    first, second = nodes
    with running(first.relay(), "a"), running(second.relay(), "b"), ThreadPoolExecutor(2) as pool:
        list(pool.map(write, nodes))
        first.added = 3 * max(node.sql("SELECT version FROM orders")[0][0] for node in nodes)
        wait_until(lambda: len(set(first.arrived)) == first.added)
    assert set(conflicts) <= {1180, 1213, 3101}
    first.assert_all_arrived_in_order()


def test_the_doctor_accepts_the_clusters_auto_increment_step(nodes: Nodes) -> None:
    (result,) = examine(Config(database=nodes[0].url), Options(only=["auto-increment"])).results
    assert result.verdict == "pass"


@pytest.mark.parametrize("cluster", [galera], indirect=True)
def test_a_binary_log_without_the_events_of_other_nodes_is_refused(nodes: Nodes) -> None:
    with (
        pytest.raises(LogMisconfiguredError, match="log_slave_updates is OFF"),
        nodes[0].engine.connect() as connection,
    ):
        Mariadb().check_server(connection)
