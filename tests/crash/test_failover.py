"""An event that survives a failover to an asynchronous replica is handled there, and only once."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from functools import partial

import pytest
from sqlalchemy import Connection, NullPool, create_engine, text

from pillarbox import Event, FailurePolicy, Pillarbox, Received, RetryPolicy
from pillarbox.testing import stall_at
from services.own_mysql import own_mysql
from services.own_postgres import own_postgres
from services.waiting import wait_until
from tests.support.servers.failover import Failover, mysql_failover, postgres_failover, run_sql

pytestmark = [pytest.mark.services, pytest.mark.matrix("each_case_and_database"), pytest.mark.timeout(180)]

StartFailover = Callable[[], AbstractContextManager[Failover]]


@pytest.fixture(scope="module", params=["postgres", "mysql"])
def start_failover(request: pytest.FixtureRequest) -> Iterator[StartFailover]:
    if request.param == "postgres":
        with own_postgres() as server:
            yield partial(postgres_failover, server)
    else:
        with own_mysql() as primary, own_mysql("--server-id=2") as replica:
            yield partial(mysql_failover, primary, replica)


@pytest.fixture
def failover(start_failover: StartFailover) -> Iterator[Failover]:
    with start_failover() as started:
        yield started


class Shop:
    """The README's set-up. Its handler inserts each order into the table `shipment`."""

    def __init__(self, url: str, *, failing_attempts: int = 0) -> None:
        run_sql(url, "CREATE TABLE shipment (order_id int)")
        self._engine = create_engine(url, poolclass=NullPool)
        self._failing_attempts = failing_attempts
        self.pillarbox = Pillarbox(self._engine, broker="database", run_relay=True, run_consumers=True)
        self.pillarbox.install()

        failures = FailurePolicy(retry=RetryPolicy(base=0.05))
        self.pillarbox.consumer("shipping", sources=["orders"], failures=failures).on("order.placed")(self.ship)

    def ship(self, event: Received, connection: Connection) -> None:
        if event.attempt <= self._failing_attempts:
            raise ValueError("The warehouse is closed.")
        connection.execute(text("INSERT INTO shipment VALUES (:id)"), event.payload)

    def place_order(self, order_id: int) -> None:
        with self._engine.begin() as connection:
            self.pillarbox.add(connection, Event({"id": order_id}, type="order.placed"), to="orders")


def list_shipments(url: str) -> list[int]:
    return run_sql(url, "SELECT order_id FROM shipment ORDER BY 1")


@pytest.mark.matrix("once")
def test_an_event_whose_message_the_replica_lacks_is_published_again(failover: Failover) -> None:
    shop = Shop(failover.url)
    with shop.pillarbox.running():
        with stall_at("relay.before-publish") as before_append, stall_at("relay.after-confirm") as before_settlement:
            shop.place_order(1)
            before_append.wait(30)
            failover.stop_replication()
            before_append.resume()

            before_settlement.wait(30)
            wait_until(lambda: list_shipments(failover.primary), interval=0.1)
            failover.switch()

        wait_until(lambda: run_sql(failover.replica, "SELECT id FROM pillarbox_receipt"), 60, interval=0.1)
        assert run_sql(failover.replica, "SELECT COUNT(*) FROM pillarbox_broker_message") == [1]
        wait_until(lambda: list_shipments(failover.replica), 60, interval=0.1)

    assert list_shipments(failover.replica) == [1]


@pytest.mark.matrix("once")
def test_a_parked_event_whose_handlers_commit_the_replica_lacks_runs_again(failover: Failover) -> None:
    shop = Shop(failover.url, failing_attempts=1)
    count_acknowledged = "SELECT SUM(next_offset) FROM pillarbox_broker_offset"
    with shop.pillarbox.running():
        with stall_at("consumer.after-claim") as before_retry, stall_at("consumer.after-commit") as before_release:
            shop.place_order(1)
            before_retry.wait(30)
            wait_until(lambda: run_sql(failover.primary, count_acknowledged) == [1], interval=0.1)
            failover.stop_replication()
            before_retry.resume()

            before_release.wait(30)
            failover.switch()

        wait_until(lambda: not run_sql(failover.replica, "SELECT state FROM pillarbox_inbox_parked"), 60, interval=0.1)

    assert list_shipments(failover.replica) == [1]


def test_a_message_whose_handlers_commit_the_replica_lacks_is_not_acknowledged(failover: Failover) -> None:
    shop = Shop(failover.url)
    with shop.pillarbox.running():
        with stall_at("consumer.after-handler") as before_commit, stall_at("consumer.after-commit") as before_ack:
            shop.place_order(1)
            before_commit.wait(30)
            wait_until(lambda: run_sql(failover.primary, "SELECT id FROM pillarbox_receipt"), interval=0.1)
            failover.stop_replication()
            before_commit.resume()

            before_ack.wait(30)
            failover.switch()

        wait_until(lambda: list_shipments(failover.replica), 60, interval=0.1)

    assert list_shipments(failover.replica) == [1]
