"""`event_status` tells an application what became of an event."""

from datetime import UTC, datetime, timedelta
from pathlib import Path
from uuid import uuid4

import pytest

from pillarbox import Consumer, Event, FailurePolicy, Outbox, Received, dead_letters_for, install, relay_for
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.errors import InvalidEventIdError
from pillarbox.ops import EventStatus, event_status
from services.waiting import wait_until
from tests.support.cli.shop import Shop, parked_event
from tests.support.ops.failing_consumers import NO_RETRY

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
