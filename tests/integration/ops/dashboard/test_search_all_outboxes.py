"""`find` and the dashboard list a key's events from all outboxes by time, and say which outboxes they searched."""

import re
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import pytest
from starlette.testclient import TestClient

from pillarbox import install
from pillarbox.db.sql import events
from pillarbox.ops.dashboard import Dashboard, sources
from pillarbox.ops.sql import consumer_states
from tests.support.cli.processes import Inline
from tests.support.cli.shop import Shop, parked_event
from tests.support.ops.dashboard import SECRET, DashboardHarness, DashboardPage, login, on_servers

DOWN = "mysql://user:hunter2@127.0.0.1:1/shop"
HISTORY = [
    ("orders", "order.placed"),
    ("payments", "payment.accepted"),
    ("orders", "order.canceled"),
    ("payments", "payment.refunded"),
]
EVENT_TYPE = r"\b(?:order|payment)\.[a-z]+"


@pytest.fixture
def databases(dashboard: DashboardHarness, tmp_path: Path) -> dict[str, str]:
    """Two services that have answered each other about the orders 0 and 1."""
    payments = Shop.create(f"sqlite:///{tmp_path / 'payments.db'}", dashboard.shop.broker)
    shops = {"orders": dashboard.shop, "payments": payments}
    for name, event_type in HISTORY:
        shops[name].add_events(2, event_type=event_type)
    return {name: shop.database for name, shop in shops.items()}


def configure(inline: Inline, databases: dict[str, str]) -> None:
    sections = [f'[outboxes.{name}]\ndatabase = "{url}"\n' for name, url in databases.items()]
    (inline.folder / "pillarbox.toml").write_text("".join(sections))


def run_find(inline: Inline, *options: str) -> str:
    return " ".join(inline.run("find", "--key", "1", *options).out.split())


def open_page(dashboard: DashboardHarness, databases: dict[str, str], path: str) -> DashboardPage:
    app = Dashboard(databases, broker=dashboard.shop.broker, login=login, secret=SECRET)
    client = TestClient(dashboard.stack.enter_context(closing(app)), headers={"x-user": "viewer"})
    return DashboardPage(client, client.get(path))


@on_servers
def test_find_lists_the_events_of_both_services_by_time(inline: Inline, databases: dict[str, str]) -> None:
    configure(inline, databases)

    found = inline.run("find", "--key", "1", "--json").json["events"]
    assert [(event["outbox"], event["event_type"]) for event in found] == HISTORY[::-1]

    output = run_find(inline)
    assert re.findall(EVENT_TYPE, output) == [event_type for _, event_type in reversed(HISTORY)]
    assert "Outboxes searched to the end: orders, payments." in output


@on_servers
def test_find_in_one_service_says_that_it_omits_the_other(inline: Inline, databases: dict[str, str]) -> None:
    output = run_find(inline, "--database", databases["orders"], "--inbox", databases["payments"])

    assert re.findall(EVENT_TYPE, output) == ["order.canceled", "order.placed"]
    assert "complete" not in output
    assert "No other outbox was searched" in output
    assert "[outboxes]" in output


def test_a_search_asks_each_inbox_once(dashboard: DashboardHarness, inline: Inline, databases: dict[str, str]) -> None:
    configure(inline, databases)

    with patch.object(consumer_states, "select_failed_states", wraps=consumer_states.select_failed_states) as look_up:
        run_find(inline)
        by_command = look_up.call_count
        look_up.reset_mock()
        open_page(dashboard, databases, "/?q=1").assert_text("order.placed", "payment.accepted")

    assert (by_command, look_up.call_count) == (2, 2)


def test_find_names_only_the_outboxes_that_it_searched_to_the_end(inline: Inline, databases: dict[str, str]) -> None:
    inbox_only = f"sqlite:///{inline.folder / 'mailer.db'}"
    install(inbox_only, ["inbox"])
    configure(inline, databases | {"mailer": inbox_only})
    assert "to the end: orders, payments." in run_find(inline)

    first_page = run_find(inline, "--limit", "1")
    assert "to the end" not in first_page
    assert "add --outbox payments --before key-4" in first_page
    second_page = run_find(inline, "--outbox", "payments", "--before", "key-4")
    assert re.findall(EVENT_TYPE, second_page) == ["payment.accepted"]

    configure(inline, databases | {"down": DOWN})
    output = run_find(inline)
    assert "to the end: orders, payments." in output
    assert "down: Unavailable" in output
    assert output.count("Cannot communicate") == 1


@on_servers
@pytest.mark.long
def test_the_search_box_of_one_outbox_lists_the_events_of_all(
    dashboard: DashboardHarness, databases: dict[str, str]
) -> None:
    page = open_page(dashboard, databases | {"down": DOWN}, "/orders/events?q=1")
    (action,) = re.findall(r'role="search" action="(.*?)"', page.response.text)

    results = page.go(f"{action}?q=1")

    assert re.findall(EVENT_TYPE, results.text) == [event_type for _, event_type in reversed(HISTORY)]
    results.assert_text("Searched to the end: orders, payments", "Not completely searched: down")
    assert "hunter2" not in results.response.text
    assert results.click("payment.accepted").response.url.path == "/payments/event"
    page.assert_text("Only this outbox was searched").click("Search all outboxes").assert_text("payment.refunded")


def test_an_outbox_with_more_matches_is_not_called_searched(
    dashboard: DashboardHarness, databases: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(events, "FIRST_WINDOW_SIZE", 1)
    monkeypatch.setattr(sources, "FIRST_PAGE_SECONDS", 0)
    dashboard.add(*["1"] * 40)

    page = open_page(dashboard, databases, "/?q=1")

    page.assert_text("Not completely searched: orders", "but only the newest with other keys: payments")
    assert "to the end" not in page.text


def test_the_search_links_to_a_failed_event_that_is_in_no_outbox(
    dashboard: DashboardHarness, databases: dict[str, str]
) -> None:
    dashboard.shop.park(parked_event("foreign-1", "invoice-9", "KeyError: total"))

    page = open_page(dashboard, databases, "/?q=invoice-9")

    (name,) = re.findall(r"Failed in consumers: (\w+)", page.text)
    assert name == "orders"
    page.click(name).assert_text("foreign-1")
