"""The search finds an event by everything that the pages show of it."""

from urllib.parse import urlencode

import pytest
from sqlalchemy import select

from pillarbox.db.schema import outbox_event
from tests.support.cli.shop import parked_event
from tests.support.ops.dashboard import DashboardHarness, on_servers


@on_servers
def test_what_a_page_shows_finds_the_event(dashboard: DashboardHarness) -> None:
    (event_id,) = dashboard.add("k", aggregate=("order", 7))
    (other_id,) = dashboard.add("k", aggregate=("user", 7))
    with dashboard.engine.connect() as connection:
        added_at = connection.scalars(select(outbox_event.c.recorded_at).order_by(outbox_event.c.id)).first()
    minute, short_id = f"{added_at:%Y-%m-%dT%H:%M}", event_id[-12:]
    page = dashboard.open("events")

    for term in (short_id, f"…{short_id.upper()}", "order 7"):
        assert other_id not in page.go(f"events?{urlencode({'q': term})}").assert_text(f"…{short_id}").response.text
    page.go("events?type=order.created+").assert_text(short_id)
    page.go(f"events?since={minute}&until={minute}").assert_text(short_id)

    dashboard.shop.park(parked_event(event_id, "k", "KeyError: sku"))
    page.go(f"events?q={short_id}").assert_text("Replay…")


def test_a_start_after_the_end_marks_the_field(dashboard: DashboardHarness) -> None:
    page = dashboard.open("events?since=2026-03-01T14:01&until=2026-03-01T14:00")

    assert page.assert_text("The start of the period is after its end").status == 200
    assert 'value="2026-03-01T14:00" aria-invalid="true"' in page.response.text


def test_an_unfinished_search_does_not_say_that_nothing_exists(
    dashboard: DashboardHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    dashboard.add("a", "b", "c")
    dashboard.open("events?type=order.paid").assert_text("None found")
    monkeypatch.setattr("pillarbox.db.sql.events.FIRST_WINDOW_SIZE", 1)
    monkeypatch.setattr("pillarbox.ops.dashboard.sources.FIRST_PAGE_SECONDS", 0)

    page = dashboard.open("events?type=order.paid").assert_text("The search has not finished", "Search older events")

    assert "None found" not in page.text
