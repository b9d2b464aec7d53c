"""Scheduled delivery with a real relay process."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from pillarbox import Event, Outbox
from pillarbox.db.connections.engines import create_own_engine
from tests.support.cli.processes import Cli
from tests.support.cli.shop import Shop

pytestmark = pytest.mark.matrix("each_case")


def place(shop: Shop, count: int, available_at: datetime | None = None) -> list[str]:
    """Commit events with the same key in one transaction and return their IDs."""
    engine = create_own_engine(shop.database)
    outbox = Outbox(bind=engine)
    with engine.begin() as connection:
        events = [Event({"n": n}, type="order.created", aggregate=("order", 7)) for n in range(count)]
        queued = outbox.add_all(connection, events, to="orders", available_at=available_at)
    engine.dispose()
    return [str(event.id) for event in queued]


@pytest.mark.matrix("once")
@pytest.mark.parametrize("database_name", ["sqlite", "postgres", "mysql"], indirect=True)
def test_scheduled_events_are_published_in_order_when_they_are_due(cli: Cli, database_url: str) -> None:
    shop = Shop.create(database_url, f"database+sqlite:///{cli.folder / 'log.db'}")
    with cli.started("relay", env=shop.env) as relay:
        relay.wait_for("outbox on")
        later = place(shop, 3, datetime.now(UTC) + timedelta(seconds=2))
        due = shop.rows("SELECT MAX(due_at) FROM pillarbox_parked WHERE state = 'SCHEDULED'")
        now = place(shop, 2)
        relay.until(lambda: shop.rows("SELECT COUNT(*) FROM pillarbox_receipt")[0][0] == 5)
    sent = shop.rows(
        "SELECT e.event_id, r.sent_at FROM pillarbox_receipt r JOIN pillarbox_event e ON e.id = r.id"
        " ORDER BY r.broker_offset"
    )
    assert [row[0] for row in sent] == [*now, *later]
    assert all(str(row[1]) > str(due[0][0]) for row in sent[2:]), (due, sent)
