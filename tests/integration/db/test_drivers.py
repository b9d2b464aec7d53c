"""The relay's store works with the non-default drivers psycopg2 and MySQLdb (mysqlclient)."""

from collections.abc import Iterator
from types import ModuleType

import pytest
from sqlalchemy import make_url

from pillarbox.core.relay.sql.repair.failures import FailureFilter
from pillarbox.core.relay.store import SettleResult
from pillarbox.events.destination import Destination
from pillarbox.ops.sql.facts import count_deliveries
from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.relay.dead_letters import replay_matching
from tests.support.store.harness import event, park

pytestmark = pytest.mark.services


@pytest.fixture
def psycopg2_outbox(postgres_url: str) -> Iterator[SqlOutbox]:
    yield from open_outbox(postgres_url, "postgresql+psycopg2")


@pytest.fixture
def mysqldb_outbox(mysqldb: ModuleType, mysql_url: str) -> Iterator[SqlOutbox]:
    yield from open_outbox(mysql_url, "mysql+mysqldb")


def open_outbox(url: str, driver: str) -> Iterator[SqlOutbox]:
    outbox = SqlOutbox(make_url(url).set(drivername=driver).render_as_string(hide_password=False))
    yield outbox
    outbox.close()


def test_the_store_works_with_psycopg2(psycopg2_outbox: SqlOutbox) -> None:
    check_event_lifecycle(psycopg2_outbox)


def test_the_store_works_with_mysqldb(mysqldb_outbox: SqlOutbox) -> None:
    check_event_lifecycle(mysqldb_outbox)


def check_event_lifecycle(outbox: SqlOutbox) -> None:
    """Publish, retry and replay events with the kinds of values that drivers convert differently."""
    messages = [event(key=f"ключ-{n}", payload=bytes(range(256)) * n, headers='{"a":"☃"}') for n in (0, 1, 300)]
    outbox.add(messages, [Destination("audit", "r-☃")])
    slow = outbox.relay("slow")
    stale_deliveries = slow.read()
    assert {
        delivery.message.event_id: delivery.message for delivery in stale_deliveries if delivery.key.destination_no == 0
    } == {message.event_id: message for message in messages}
    assert slow.store.renew(60.0, slow.leases) == []
    outbox.advance_time(61)
    relay = outbox.relay("quick")
    assert len(slow.settle(sent=stale_deliveries).lost) == len(
        {delivery.key.partition_no for delivery in stale_deliveries}
    )
    first, retry, dead, *rest = relay.read()
    settlement = relay.settlement(
        sent=[first, *rest], parked=[park(retry, "RETRY", 1.5, "100 %s\0 ☃"), park(dead, "DEAD")]
    )
    assert relay.store.settle(settlement) == relay.store.settle(settlement) == SettleResult(4, 2)
    with outbox.engine.begin() as connection:
        assert replay_matching(connection, FailureFilter(state="DEAD"), by="ann", reason="☃") == 1
    outbox.advance_time(2)
    assert relay.store.move_due(relay.leases, 10)
    with outbox.engine.begin() as connection:
        assert count_deliveries(connection) == {"PENDING": 2, "PROCESSING": 0, "RETRY": 0, "DEAD": 0, "SENT": 4}
    assert relay.settle(sent=relay.read()) == SettleResult(2, 0)
