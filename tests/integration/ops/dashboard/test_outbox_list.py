"""The dashboard lists several outboxes, worst first, and has the usual screens for each."""

import re
from contextlib import closing
from datetime import timedelta
from pathlib import Path

import pytest
from starlette.applications import Starlette
from starlette.routing import Mount
from starlette.testclient import TestClient

from pillarbox import Pillarbox
from pillarbox.errors import ConfigError
from pillarbox.ops.dashboard import Dashboard, DashboardOptions
from pillarbox.ops.dashboard.outbox_list import OutboxList
from pillarbox.support.config import Config
from tests.support.cli.shop import Shop
from tests.support.ops.dashboard import SECRET, DashboardHarness, DashboardPage, login


@pytest.fixture
def other(dashboard: DashboardHarness, tmp_path: Path) -> Shop:
    return Shop.create(f"sqlite:///{tmp_path / 'other.db'}", dashboard.shop.broker)


def open_list(dashboard: DashboardHarness, user: str = "ann", **databases: str) -> DashboardPage:
    app = Dashboard(databases, broker=dashboard.shop.broker, login=login, secret=SECRET)
    routes = [Mount("/ops", dashboard.stack.enter_context(closing(app)))]
    client = TestClient(Starlette(routes=routes), headers={"x-user": user})
    return DashboardPage(client, client.get("/ops/"))


@pytest.mark.matrix("once")
@pytest.mark.parametrize("user", ["ann", "viewer"])
def test_the_worst_outbox_is_listed_first(dashboard: DashboardHarness, other: Shop, user: str) -> None:
    dashboard.block("order 1")
    dashboard.add("order 2")
    dashboard.shop.execute("UPDATE pillarbox_event SET recorded_at = '2020-01-01 00:00:00'")
    down = "mysql://user:hunter2@127.0.0.1:1/shop"
    page = open_list(dashboard, user, quiet=other.database, blocked=dashboard.shop.database, down=down)
    assert re.findall(r'id="outbox-(\w+)"', page.response.text) == ["down", "blocked", "quiet"]
    assert "hunter2" not in page.assert_text("need attention", "The outbox cannot be read").response.text
    page.click("blocked").assert_text("Review and replay").click("All outboxes").assert_text("3 outboxes")
    assert page.go("./blocked").response.url.path == "/ops/blocked/"
    assert (page.go("./page.css").status, page.go("./unknown").status) == (200, 404)


def test_an_action_changes_only_its_own_outbox(dashboard: DashboardHarness, other: Shop) -> None:
    (event_id,) = other.add_events(1)
    other.dead_letter_all()
    page = open_list(dashboard, one=dashboard.shop.database, two=other.database)
    assert page.go(f"./?q={event_id}").click("order.created").response.url.path == "/ops/two/event"
    form = page.go(f"./two/discard?id={event_id}&to=orders")
    fields = {"ticket": form.ticket, "reason": "test", "number": "1"}
    assert page.client.post(str(form.response.url).replace("/two/", "/one/"), data=fields).status_code == 403
    form.send(number="1").assert_text("Discarded 1 event")


def test_events_of_another_outbox_are_not_ghosts(dashboard: DashboardHarness, other: Shop) -> None:
    dashboard.add("order 1")
    dashboard.relay().run(until_empty=True)
    _, ghost = other.add_events(2)
    DashboardHarness(other, dashboard.stack).relay().run(until_empty=True)
    for table in ("pillarbox_receipt", "pillarbox_event"):
        other.execute(f"DELETE FROM {table} WHERE id = 2")
    outboxes = {
        name: Config(database=shop.database, broker=shop.broker)
        for name, shop in (("one", dashboard.shop), ("two", other))
    }
    with closing(OutboxList(outboxes, DashboardOptions(), SECRET)) as site:
        report = site.sites["one"].sources.ghosts(None, timedelta(hours=1)).result().value
    assert report is not None
    assert [example.event_id for example in report.examples] == [ghost]


def test_the_list_requires_a_login(dashboard: DashboardHarness, other: Shop) -> None:
    page = open_list(dashboard, "", tenant1=dashboard.shop.database, tenant2=other.database)
    assert (page.status, page.go("./tenant1/").status, "tenant1" in page.text) == (403, 403, False)


@pytest.mark.parametrize("databases", [{}, {"a/b": "sqlite:///a.db"}])
def test_invalid_outbox_names_are_rejected(databases: dict[str, str]) -> None:
    with pytest.raises(ConfigError, match="outbox names"):
        Dashboard(databases, login=login, secret=SECRET)


def test_an_application_cannot_be_given_a_second_broker() -> None:
    with pytest.raises(ConfigError, match="from the application"):
        Dashboard(Pillarbox("sqlite://", broker="database"), broker="kafka://other", login=login, secret=SECRET)
