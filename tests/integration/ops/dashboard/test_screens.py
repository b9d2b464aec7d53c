"""The dashboard's screens: their content, their query cost, and their behavior when a server is unavailable."""

import re
import threading
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

import httpx
import pytest
from litestar import Litestar, asgi
from litestar.testing import TestClient
from sqlalchemy import Engine, event

from pillarbox import relay_for
from pillarbox.core.inbox.failures import Failure
from pillarbox.core.inbox.sql import parking
from pillarbox.db.sql.backlog import MinuteStats
from pillarbox.ops.dashboard import Dashboard, User, overview
from pillarbox.ops.dashboard.cache import CachedQuery, QueryCache
from pillarbox.ops.dashboard.translation import Translator
from pillarbox.ops.sql.findings import Finding
from pillarbox.ops.sql.snapshot import Backlog, Facts
from pillarbox.ops.status.monitor import Status
from services.waiting import wait_until
from tests.support.cli.incidents import APPLICATION, until
from tests.support.cli.processes import Cli
from tests.support.ops.dashboard import SCREENS, SECRET, DashboardHarness, DashboardPage

UNREACHABLE = "postgresql://nobody:hush@127.0.0.1:1/away"


def test_event_can_be_searched_for_and_traced(dashboard: DashboardHarness) -> None:
    traced = {"traceparent": f"00-{'ab' * 16}-{'cd' * 8}-01"}
    (wanted,), (other,) = dashboard.add("key", aggregate=("order", 10042), headers=traced), dashboard.add("other")
    dashboard.relay().run(until_empty=True)
    results = dashboard.open("events?q=10042", trace_url="https://traces.example/{trace_id}").assert_text(
        "Searched to the end"
    )

    assert other not in results.response.text
    details = results.click("order.created").assert_text(wanted, "added and committed", "read back at")
    assert f'href="https://traces.example/{"ab" * 16}"' in details.response.text
    results.go(f"events?q={other}").assert_text(other, "Timeline")
    results.go("events?until=2001-01-01T00:00").assert_text("None found")
    assert {results.go(f"events?{bad}").status for bad in ("q=%00", "before=x", "since=0001-01-01", "until=x")} == {400}
    assert {results.go(bad).status for bad in ("event?id=x", "runbook?name=../cli", "base", "%2e%2e/locale/zh.po")} == {
        404
    }


def test_destination_is_stopped_while_the_only_relay_has_the_wrong_broker(
    dashboard: DashboardHarness, tmp_path: Path
) -> None:
    dashboard.add("first")
    dashboard.block("dead")

    with relay_for(dashboard.shop.database, f"database+sqlite:///{tmp_path / 'wrong.db'}").running():
        wait_until(lambda: "configured for the wrong broker" in dashboard.open().text)
        dashboard.open().assert_text("orders stopped")
        dashboard.open("failures").click("Replay…").assert_text("Will it work now? no")


def test_repeated_page_views_run_no_additional_queries(
    dashboard: DashboardHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pillarbox.ops.dashboard.cache.CACHE_SECONDS", 3600)
    monkeypatch.setattr("pillarbox.ops.dashboard.sources._DOCTOR_CACHE_SECONDS", 3600)
    first, queries = dashboard.open(), []

    def count(connection, *_: object) -> None:
        queries.append(connection.engine.url)

    event.listen(Engine, "before_cursor_execute", count)
    dashboard.stack.callback(event.remove, Engine, "before_cursor_execute", count)
    assert {first.go(screen).status for screen in SCREENS} == {200}
    first_round = queries.count(dashboard.engine.url)
    assert {first.go(screen).status for screen in SCREENS * 9} == {200}
    assert queries.count(dashboard.engine.url) == first_round > 0


def test_hanging_query_runs_once_and_does_not_block_requests() -> None:
    cache, answered, queries = QueryCache(max_running=1), threading.Event(), []

    def read() -> bool:
        queries.append(1)
        return answered.wait(60)

    waiting = [cache.get(key, read) for key in ("same", "same", "one too many")]
    assert all(query.result(0.01).pending for query in waiting)
    answered.set()
    assert (waiting[1].result(60).value, queries) == (True, [1])


def test_overview_does_not_blame_the_database_while_the_status_is_loading(
    dashboard: DashboardHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pillarbox.ops.dashboard.sources.Sources.status", lambda _: CachedQuery())  # no result yet
    assert "the database" not in dashboard.open().assert_text("Loading…").response.text.lower()


def test_unavailable_systems_are_reported_and_the_rest_is_still_shown(dashboard: DashboardHarness) -> None:
    dashboard.block("a")
    dashboard.add_effect_in_doubt("one")
    dead = dashboard.open("failures", inboxes=[UNREACHABLE])
    dead.assert_text("At least 1 failed event", "No response from", "PB-004").go("consumers").assert_text("billing")

    overview_page = dashboard.open(database=UNREACHABLE, inboxes=[dashboard.engine]).assert_text(
        "The database is unavailable", "billing"
    )
    for page in map(overview_page.go, SCREENS):
        assert page.assert_text("PB-004").status == 200
        assert "hush" not in page.response.text


def test_headline_names_a_consumer_whose_events_wait_for_a_retry(dashboard: DashboardHarness) -> None:
    failure = Failure("ConnectionRefusedError", 9, 600.0)
    failed = parking.NewEvent(parking.hash_key("orders", "a"), "e1", "orders", "0/1", "a", {}, b"{}", failure)
    with dashboard.engine.begin() as connection:
        parking.park(connection, "stock", [failed], {})
        connection.exec_driver_sql("UPDATE pillarbox_inbox_parked SET parked_at = '2020-01-01 00:00:00.000'")

    (headline,) = re.findall(r"<h1.*?</h1>", dashboard.open().response.text, re.S)
    assert "is retrying 1 event" in headline


def test_graphs_mark_the_start_of_the_problem() -> None:
    now = datetime(2026, 3, 1, 3, tzinfo=UTC)
    minutes = [MinuteStats(now - timedelta(minutes=n), "orders", 0, 0.0, 600, 6 * (n == 30)) for n in range(11, 60)]
    finding = Finding("no-relay", "critical", "", "", [], since=now - timedelta(minutes=10))
    hour = overview.build_history(
        Status([finding], {}, frozenset(), Facts(now, backlog=Backlog({}, 600.0, 0, 0), stats=minutes))
    )

    assert (hour.minutes, hour.sent.peak, hour.sent.value) == (60, 600, 49 * 600)
    assert (hour.dead.peak, hour.dead.value) == (6, 6)
    assert hour.oldest.peak == hour.oldest.value == 600
    assert re.search(rf" {hour.problem_x:.1f},0\.0( \S+,100\.0)+$", hour.sent.points)


def test_findings_are_translated_but_their_evidence_is_not(dashboard: DashboardHarness) -> None:
    dashboard.block("a", behind=1)
    page = dashboard.open(language="zh-CN,en;q=0.5").assert_text(
        "有 1 条死信", "排除原因", "too large for the database broker"
    )
    assert '<span lang="en">' not in page.response.text
    assert Translator("zh").translations.gettext("Run `pillarbox new`.") == "Run `pillarbox new`."
    assert Translator("zh").translate("A new <cause>") == '<span lang="en">A new &lt;cause&gt;</span>'


def test_dashboard_can_be_mounted_in_litestar_with_an_async_login(dashboard: DashboardHarness) -> None:
    async def login(request: object) -> User:
        return User("ann")

    app = dashboard.stack.enter_context(closing(Dashboard(dashboard.engine, login=login, secret=SECRET)))
    mounted = asgi("/outbox", is_mount=True, copy_scope=True)(app)
    with TestClient(Litestar([mounted], logging_config=None)) as client:
        assert client.get("/outbox").url.path == "/outbox/"
        assert "No failed events" in client.get("/outbox/failures").text


@pytest.mark.long
def test_consumer_statistics_come_from_its_heartbeat(dashboard: DashboardHarness, cli: Cli) -> None:
    dashboard.add("a", payload={"text": "fine"})
    dashboard.relay().run(until_empty=True)
    dashboard.shop.execute("DELETE FROM pillarbox_receipt")
    dashboard.open("requeue").send()
    dashboard.relay().run(until_empty=True)
    (cli.folder / "shop.py").write_text(
        APPLICATION.format(database=dashboard.shop.database, broker=dashboard.shop.broker, to="orders")
    )

    with cli.started(
        "consume",
        "shop:consumer",
    ):
        page = dashboard.open()
        until(lambda: re.search(r"stock \S+ 1 idle", page.go("consumers").text), "one duplicate", 60)


@pytest.mark.long
@pytest.mark.timeout(400)
def test_demo_shows_its_incidents_on_the_dashboard_and_cleans_up(cli: Cli) -> None:
    with (
        cli.started("demo", "--dashboard", env={"TMPDIR": str(cli.folder)}) as demo,
        httpx.Client(follow_redirects=True, timeout=60, trust_env=False) as client,
    ):
        demo.until(lambda: "token=" in demo.out, 120)
        overview_page = DashboardPage(client, client.get(re.findall(r"http\S+", demo.out)[0]))
        for words in ("6 dead letters", "1 effect in doubt", "No relay is running", "publishing"):
            until(lambda words=words: words in overview_page.go("now").text, words)
        until(lambda: "invoice.issued" in overview_page.go("failures").text, "the dead letters")
        overview_page.go("failures").click("Replay…").send()
        until(  # The four dead letters of the consumers remain.
            lambda: "Held 0 Dead letters 4" in (text := overview_page.go("now").text) and "some keys held" not in text,
            "the replay of the relay's six dead letters",
        )
        demo.interrupt()
        assert demo.ended(60).assert_stderr().code == 130
    assert not [*cli.folder.glob("pillarbox_lab_*")]
