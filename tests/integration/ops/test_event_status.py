"""`event_status` tells an application what became of an event."""

from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from sqlalchemy import NullPool, create_engine

from pillarbox import Consumer, Event, Exchange, FailurePolicy, Outbox, Received, dead_letters_for, install, relay_for
from pillarbox.core.inbox.sql import gaps, heartbeats
from pillarbox.core.inbox.sql.heartbeats import Report
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.errors import InvalidEventIdError
from pillarbox.ops import EventStatus, event_status
from services.waiting import wait_until
from tests.support.cli.shop import Shop, parked_event
from tests.support.ops.failing_consumers import NO_RETRY
from tests.support.ops.repairs import TOMORROW

pytestmark = pytest.mark.matrix("each_case_and_database")


def test_the_states_follow_an_event_until_it_is_pruned(database_url: str, tmp_path: Path) -> None:
    shop = Shop.create(database_url, f"database+sqlite:///{tmp_path / 'log.db'}")
    failures = FailurePolicy(retry=NO_RETRY)
    consumer = Consumer("exports", database=database_url, broker=shop.broker, sources=["jobs"], failures=failures)

    @consumer.on("export")
    def export(event: Received) -> None:
        assert event.payload["ok"]

    engine = create_own_engine(database_url)
    with consumer.start(60):
        wait_until(lambda: shop.rows("SELECT 1 FROM pillarbox_inbox_consumer"))
        with engine.begin() as connection:
            events = [Event({"ok": ok}, type="export", key=key) for key, ok in (("a", 1), ("b", 0), ("b", 1))]
            good, bad, held = (queued.id for queued in Outbox().add_all(connection, events, to=["jobs", "audit"]))

        waiting = event_status(engine, good)
        assert waiting == EventStatus(
            destinations={"jobs": "pending", "audit": "pending"}, consumers={"exports": "pending"}
        )
        assert waiting.is_known

        relay_for(database_url, shop.broker).run(until_empty=True)
        expected = [{"exports": state} for state in ("handled", "dead letter", "held")]
        wait_until(lambda: [event_status(engine, each).consumers for each in (good, bad, held)] == expected, 60)
    engine.dispose()

    dead_letters = dead_letters_for(database_url)
    dead_letters.discard(dead_letters.list(), by="ann", reason="test")
    assert event_status(database_url, bad) == EventStatus(
        destinations={"jobs": "sent", "audit": "sent"}, consumers={"exports": "discarded"}
    )

    shop.execute("DELETE FROM pillarbox_receipt")
    shop.execute("DELETE FROM pillarbox_event")
    assert event_status(database_url, good) == EventStatus(destinations={}, consumers={"exports": "handled"})
    shop.execute("DELETE FROM pillarbox_inbox_event")
    assert not event_status(database_url, good).is_known


def test_an_outbox_without_an_inbox_reports_its_destinations(database_url: str) -> None:
    install(database_url, ["outbox"], table_prefix="shop_")
    shop = Shop(database_url, "database", "shop_")
    (dead,) = shop.add_events(1)
    shop.dead_letter_all()
    (scheduled,) = shop.add_events(1, available_at=datetime.now(UTC) + timedelta(days=1))

    statuses = [event_status(database_url, each, table_prefix="shop_") for each in (dead, scheduled, uuid4())]

    assert [status.destinations for status in statuses] == [{"orders": "dead letter"}, {"orders": "scheduled"}, {}]


def test_an_inbox_without_an_outbox_reports_its_consumers(database_url: str) -> None:
    install(database_url, ["inbox"])
    event_id = str(uuid4())
    Shop(database_url, "database").park(parked_event(event_id, "a", "KeyError", delay=600))

    assert event_status(database_url, event_id) == EventStatus(destinations={}, consumers={"stock": "retrying"})
    with pytest.raises(InvalidEventIdError):
        event_status(database_url, "7")


def add_consumer(shop: Shop, name: str, event_type: str = "order.created", **report: Any) -> None:
    with create_engine(shop.database, poolclass=NullPool).begin() as connection:
        heartbeats.write(connection, name, "host", Report(sources=["orders"], event_types=[event_type], **report))


def test_each_consumer_has_its_own_state(sqlite_url: str) -> None:
    shop = Shop.create(sqlite_url, "database")
    (event_id,) = shop.add_events(1)
    shop.send_all()
    for name in ("waiting", "late", "dropping"):
        add_consumer(shop, name, may_drop=True)
    add_consumer(shop, "unconcerned", "invoice.created")

    with create_engine(sqlite_url, poolclass=NullPool).begin() as connection:
        gaps.record_start(connection, "late", "orders", TOMORROW)
    shop.park(parked_event(event_id, "0", "KeyError"), consumer="dropping")
    dead_letters = dead_letters_for(sqlite_url)
    dead_letters.replay(dead_letters.list(), by="ann", reason="test")
    shop.execute("DELETE FROM pillarbox_inbox_parked")

    expected = {"waiting": "pending", "late": "skipped", "dropping": "dropped"}
    assert event_status(sqlite_url, event_id).consumers == expected


@pytest.mark.parametrize("failed", [0, 1])
def test_a_destination_has_its_worst_state_and_a_consumer_waits_while_a_delivery_may_arrive(
    sqlite_url: str, failed: int
) -> None:
    shop = Shop.create(sqlite_url, "database")
    add_consumer(shop, "stock")
    with create_engine(sqlite_url, poolclass=NullPool).begin() as connection:
        to = [Exchange("orders", "eu"), Exchange("orders", "us")]
        event_id = Outbox().add(connection, Event({}, type="order.created"), to=to).id
    shop.dead_letter_all()

    dead_letters = dead_letters_for(sqlite_url)
    others = [each for each in dead_letters.list() if each.destination_no != failed]
    dead_letters.discard(others, by="ann", reason="test")
    assert event_status(sqlite_url, event_id) == EventStatus(
        destinations={"orders": "dead letter"}, consumers={"stock": "pending"}
    )

    dead_letters.discard(dead_letters.list(), by="ann", reason="test")
    assert event_status(sqlite_url, event_id) == EventStatus(destinations={"orders": "discarded"}, consumers={})


def test_no_consumer_waits_for_a_canceled_event(sqlite_url: str) -> None:
    shop = Shop.create(sqlite_url, "database")
    add_consumer(shop, "stock")
    (event_id,) = shop.add_events(1, available_at=TOMORROW)
    with create_engine(sqlite_url, poolclass=NullPool).begin() as connection:
        Outbox().cancel(connection, event_id)

    status = event_status(sqlite_url, event_id)
    assert status == EventStatus(destinations={"orders": "canceled"}, consumers={})
    assert status.is_known
