"""Tests in a real Chromium. Run them with `make browser`.

Set ``PILLARBOX_TEST_SCREENSHOTS`` to a folder to save a screenshot of each screen.
"""

import os
import re
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from datetime import UTC, datetime, timedelta
from itertools import cycle
from pathlib import Path
from typing import Any

import pytest

from pillarbox.ops.dashboard import Dashboard
from pillarbox.ops.dashboard.standalone import running
from tests.support.cli.endpoints import HTTP_ON_ANY_PORT
from tests.support.cli.incidents import INCIDENTS, Deployment, Incident, until
from tests.support.cli.processes import Cli
from tests.support.cli.shop import Shop, parked_event
from tests.support.ops.chromium import DESKTOP, PHONE, ZOOMED, chromium, find_violations, wait_until_loaded
from tests.support.ops.dashboard import HOSTILE, SCREENS, SECRET, DashboardHarness, login
from tests.support.ops.failing_shop import FailingShop
from tests.support.outbox.state_query import DELIVERIES

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

NAVIGATION = {
    **{name: (name,) for name in SCREENS},
    **{name: ("failures", name) for name in ("event", "replay", "discard")},
    **{name: ("waiting", name) for name in ("release",)},
    **{name: ("now", name) for name in ("ack", "requeue")},
    "resolve": ("consumers", "resolve"),
    "pause": ("consumers", "pause"),
    "runbook": ("runbook?name=crash-loop",),
    "nothing": ("replay?to=nowhere",),
    "refused": ("nowhere",),
}


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    with chromium() as browser:
        yield browser


@pytest.fixture
def new_page(browser: Any) -> Iterator[Callable[..., Any]]:
    """Return a function that opens pages. Fail on any script error, dialog or Content Security Policy violation."""
    errors = []

    def create(**options: Any) -> Any:
        page = browser.new_page(**{"viewport": DESKTOP, "extra_http_headers": {"x-user": "ann"}, **options})
        page.set_default_timeout(90_000)
        page.on("pageerror", lambda error: errors.append(error))
        page.on("dialog", lambda dialog: errors.append(dialog))
        page.on("console", lambda message: "Content Security" in message.text and errors.append(message.text))
        return page

    yield create
    for context in browser.contexts:
        context.close()
    assert not errors


@pytest.fixture
def dashboard_url(dashboard: DashboardHarness) -> Iterator[str]:
    """Serve a dashboard that has a problem on every screen, and yield its URL."""
    dashboard.add_effect_in_doubt(dashboard.add("10040", "10041", payload={"poison": "no such article"})[0])
    dashboard.add("10039")
    dashboard.block("10042", "10043", "10044", behind=2)
    with dashboard.consumer().start(60):
        until(
            lambda: dashboard.shop.rows("SELECT COUNT(*) FROM pillarbox_inbox_parked WHERE state = 'DEAD'") == [(2,)],
            "two",
        )
    dashboard.add("10045", available_at=datetime.now(UTC) + timedelta(days=1))
    dashboard.add("10046", payload={HOSTILE: HOSTILE})
    dashboard.shop.dead_letter_all(f"{HOSTILE} مرحبا {'W' * 300}")
    dashboard.add("10047")
    dashboard.shop.execute("DELETE FROM pillarbox_ready")
    dashboard.open("ack?cause=held-keys", "bo").send(reason="raising the limit")
    with socket.create_server(("127.0.0.1", 0)) as listener, running(dashboard.application(name="shop"), listener):
        yield f"http://127.0.0.1:{listener.getsockname()[1]}/ops/outbox/"


def follow(page: Any, screen: str) -> None:
    page.click(f'main a:is([href="./{screen}"], [href^="./{screen}?"]) >> nth=0')
    page.wait_for_url(re.compile(rf"/{screen}\b"))
    wait_until_loaded(page)


def submit(page: Any, reason: str = "it is fixed") -> str:
    """Fill in the form, click its first button, and return the text of the resulting banner."""
    page.fill("[name=reason]", reason)
    if page.locator("[name=number]").count():
        page.fill("[name=number]", page.inner_text("label:has([name=number])").split()[-1])
    if page.locator("[name=verdict]").count():
        page.check("[value=not_done]")
    with page.expect_navigation():
        page.click(".fields button >> nth=0")
    return page.inner_text("main > div.banner")


def save_screenshot(page: Any, name: str) -> None:
    if folder := os.environ.get("PILLARBOX_TEST_SCREENSHOTS"):
        page.screenshot(path=f"{folder}/{name}.png", full_page=True)


@pytest.mark.parametrize("language", ["en", "zh"])
def test_axe_finds_nothing_on_any_screen(new_page: Any, dashboard_url: str, language: str) -> None:
    page, violations = new_page(locale=language, timezone_id="Asia/Shanghai"), {}
    for name, (first, *following) in NAVIGATION.items():
        page.goto(dashboard_url + first)
        for screen in following:
            follow(page, screen)
        page.evaluate(
            "document.querySelector('#pause')?.click();"
            " document.querySelector('details')?.toggleAttribute('open', true)"
        )
        for variant, size in (("light", DESKTOP), ("dark", DESKTOP), ("phone", PHONE)):
            page.set_viewport_size(size)
            page.emulate_media(color_scheme="dark" if variant == "dark" else "light")
            violations[name, variant] = find_violations(
                page, *["color-contrast", "link-in-text-block"] * (variant == "dark")
            )
            save_screenshot(page, f"{name}-{language}-{variant}")
        page.set_viewport_size(ZOOMED)
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), name
    assert not {screen: items for screen, items in violations.items() if items}, [
        item for item in violations.items() if item[1]
    ]


def test_counters_add_no_line_to_the_header(new_page: Any, dashboard_url: str) -> None:
    page = new_page()
    page.goto(dashboard_url)
    page.locator("nav b").nth(3).wait_for()
    page.evaluate("document.querySelector('.who bdi').textContent = 'anna.schmidt@example.com'")
    count_lines = """items => new Set(items.map(item => {
        const box = item.getBoundingClientRect();
        return Math.round((box.top + box.height / 2) / 10);
    })).size"""
    page.set_viewport_size({"width": 1366, "height": 768})
    assert page.locator("nav a, .who").evaluate_all(count_lines) == 1
    page.set_viewport_size({"width": 390, "height": 800})
    assert page.locator("nav a").evaluate_all(count_lines) == 1
    page.goto(dashboard_url + "log")
    assert page.locator("nav [aria-current]").evaluate("tab => tab.getBoundingClientRect().right <= innerWidth")


@pytest.mark.usefixtures("dashboard_url")  # It causes the counters in the menu.
def test_with_two_outboxes_the_menu_has_one_line_and_the_search_box_is_readable(
    new_page: Any, dashboard: DashboardHarness, tmp_path: Path
) -> None:
    dashboard.shop.park(*(parked_event(f"retry-{n}", f"key-{n}", "KeyError: amount", delay=3600) for n in range(30)))
    orders = Shop.create(f"sqlite:///{tmp_path / 'orders.db'}", dashboard.shop.broker)
    databases = {"orders": orders.database, "payments": dashboard.shop.database}
    app = Dashboard(databases, broker=dashboard.shop.broker, login=login, secret=SECRET)

    with closing(app), socket.create_server(("127.0.0.1", 0)) as listener, running(app, listener):
        page = new_page(viewport={"width": 1280, "height": 720}, extra_http_headers={"x-user": "anna@example.com"})
        page.goto(f"http://127.0.0.1:{listener.getsockname()[1]}/payments/")
        page.locator("nav b").nth(3).wait_for()
        save_screenshot(page, "two-outboxes")

        assert len({tab.bounding_box()["y"] for tab in page.locator("nav a").all()}) == 1
        search_box = page.locator("#find")
        search_box.fill(search_box.get_attribute("placeholder"))
        assert search_box.evaluate("box => box.scrollWidth <= box.clientWidth")

        page.click("nav a[href='./consumers']")
        wait_until_loaded(page)
        save_screenshot(page, "two-outboxes-consumers")
        assert page.locator(".scrolls").first.evaluate("table => table.scrollWidth <= table.clientWidth")

        follow(page, "pause")
        save_screenshot(page, "two-outboxes-pause")
        submit(page)
        save_screenshot(page, "two-outboxes-paused")
        assert not find_violations(page)
        page.close()


@pytest.mark.parametrize(("dashboard", "scripts"), [("postgres", True), ("mysql", False)], indirect=["dashboard"])
def test_each_action_is_done_with_and_without_javascript(
    new_page: Any, dashboard: DashboardHarness, dashboard_url: str, scripts: bool
) -> None:
    page, dashboard.fixed = new_page(java_script_enabled=scripts), True
    banners = {
        "ack": "Acknowledged",
        "requeue": "Requeued 1",
        "release": "Released",
        "replay": "confirmed it",
    }
    banners |= {"discard": "Discarded 2", "resolve": "Resolved", "pause": "Requested a pause"}
    with dashboard.relay().running(), dashboard.consumer().start(60):
        for name, text in banners.items():
            page.goto(dashboard_url + NAVIGATION[name][0])
            follow(page, name)
            assert text in submit(page)
    page.goto(f"{dashboard_url}log")
    assert page.get_by_text("it is fixed").count() == len(banners)
    save_screenshot(page, "log")


def test_selected_rows_survive_a_refresh_and_are_discarded(new_page: Any, dashboard_url: str) -> None:
    page = new_page()
    page.goto(dashboard_url)
    save_screenshot(page, "incidents")
    follow(page, "failures")
    in_relay, in_consumer = (f'article:has-text("failed in the {owner}") >> nth=0' for owner in ("relay", "consumer"))
    page.click(f"{in_relay} >> .selection summary")
    page.click(f"{in_consumer} >> summary")
    for name in ("id0", "id2"):
        page.check(f"{in_relay} >> [name={name}]")
    page.evaluate("new Promise((done) => document.addEventListener('htmx:afterRequest', () => done()))")
    assert page.is_visible("#selecting")
    save_screenshot(page, "selection")
    assert not find_violations(page)
    page.click(f"{in_relay} >> [formaction]")
    assert "Discarded 2 events" in submit(page)


def test_a_selection_does_not_hide_that_the_database_is_unavailable(
    new_page: Any, dashboard: DashboardHarness, dashboard_url: str
) -> None:
    page = new_page()
    page.goto(dashboard_url)
    follow(page, "failures")
    page.click(".selection summary")
    page.check("[name=id0]")

    Path(str(dashboard.engine.url.database)).unlink()

    page.get_by_text("There is no SQLite file").first.wait_for()


def test_a_selection_survives_a_refresh_while_another_database_stays_unavailable(
    new_page: Any, dashboard: DashboardHarness, tmp_path: Path
) -> None:
    dashboard.add("10046", "10047")
    dashboard.shop.dead_letter_all("too large")
    without_tables = tmp_path / "empty.db"
    without_tables.touch()
    application = dashboard.application(inboxes=[f"sqlite:///{without_tables}"])

    with socket.create_server(("127.0.0.1", 0)) as listener, running(application, listener):
        page = new_page()
        page.goto(f"http://127.0.0.1:{listener.getsockname()[1]}/ops/outbox/failures")
        page.wait_for_selector(".unavailable:not([data-pending])")
        page.click(".selection summary")
        page.check("[name=id0]")

        page.evaluate("new Promise((done) => document.addEventListener('htmx:afterRequest', () => done()))")

        assert page.is_checked("[name=id0]")
        assert page.is_visible("#selecting")


def test_page_refreshes_in_place_pauses_when_hidden_and_shows_when_it_is_stale(
    new_page: Any, dashboard: DashboardHarness, dashboard_url: str
) -> None:
    page, requests = new_page(), []
    page.clock.install()
    page.goto(dashboard_url)
    page.click("#held-keys-1 summary")
    dashboard.open("requeue").send()
    page.wait_for_selector("#orphans-1", state="detached")
    assert page.locator("#held-keys-1 [open] summary:focus").count() == page.locator("#live").count() == 1
    assert page.inner_text("#tabs b >> nth=0") == str(page.locator(".finding:not(.notice)").count())
    assert "held behind" in page.text_content("#announcement")

    page.evaluate("Object.defineProperty(document, 'hidden', {value: true, configurable: true})")
    page.on("request", lambda request: requests.append(request))
    page.clock.run_for(60_000)
    page.wait_for_timeout(500)
    assert not requests
    page.evaluate("delete document.hidden")
    page.context.set_offline(True)
    page.wait_for_selector("#offline")
    assert page.title() == "No connection"
    page.context.set_offline(False)
    page.wait_for_selector("#offline", state="hidden")
    assert page.title() != "No connection"
    page.set_extra_http_headers({"x-user": ""})
    page.wait_for_selector("#expired")


def test_event_can_be_found_with_the_keyboard_and_copied(new_page: Any, dashboard_url: str) -> None:
    page = new_page(timezone_id="Asia/Kolkata", permissions=["clipboard-read", "clipboard-write"])
    page.goto(dashboard_url)
    for keys in (["ArrowRight"], "/10039", ["ArrowDown"]):
        with page.expect_navigation():
            for key in (*keys, "Enter"):
                page.keyboard.press(key)
    page.get_by_text("Copy as text").click()
    assert "handled by stock" in page.evaluate("navigator.clipboard.readText()")
    utc = datetime.fromisoformat(page.get_attribute(".rows time", "datetime"))
    assert f"{utc + timedelta(hours=5.5):%T} {utc:%R} UTC" in page.inner_text(".rows time")


# The databases take turns, because tests/acceptance/test_incidents.py diagnoses each incident on both.
@pytest.mark.parametrize(("cause_incident", "database"), [*zip(INCIDENTS, cycle(["postgres", "mysql"]))])
def test_incident_is_shown_and_resolved_in_the_dashboard(
    cause_incident: Callable[[Deployment], Incident],
    database: str,
    request: pytest.FixtureRequest,
    cli: Cli,
    new_page: Any,
) -> None:
    def wait_for(selector: str, text: str = "") -> None:
        until(
            lambda: deployment.supervise() or page.locator(selector, has_text=text).count(), f"{selector} {text}", 200
        )

    with ExitStack() as stack:
        deployment, page = Deployment(request, database, cli, stack), new_page()
        incident = cause_incident(deployment)
        stack.callback(lambda: print(page.inner_text("body")))
        process = deployment.start("dashboard", *HTTP_ON_ANY_PORT, "--inbox", deployment.inbox, "--by", "ann")
        process.until(lambda: "token=" in process.out, 90)
        page.goto(process.out.split()[-1])
        card = f"#{incident.cause}-1"
        wait_for(card, incident.expected_text.replace("'", ""))
        page.locator(card).get_by_role("link", name="Acknowledge", exact=True).click()
        submit(page, "looking")
        wait_for(card, "Acknowledged by ann")
        save_screenshot(page, f"{cause_incident.__name__}-{database}")

        incident.fix()
        resolve_incident(page, deployment, incident.cause)
        deployment.add(5)
        until(lambda: not deployment.count(f"{DELIVERIES} WHERE status <> 'SENT'"), "all to be sent", 200)
        page.click(".brand")
        # Most of these deployments run no consumer, which is a finding of its own.
        until(
            lambda: not page.locator(".finding:not([id^=consumer-down], [id^=destination-unconsumed])").count(),
            "recovery",
            200,
        )


def resolve_incident(page: Any, deployment: Deployment, cause: str) -> None:
    """Resolve the incident by following the links in its finding."""
    if cause == "no-relay":
        assert page.inner_text(".command code") == "pillarbox relay"
        deployment.start_relay()
    elif cause == "database-rewound":
        follow(page, "ghosts")
        assert page.inner_text("h1") == f"{deployment.ghosts} ghosts"
        assert not find_violations(page)
        save_screenshot(page, "ghosts")
        follow(page, "close")
        submit(page)
    elif cause == "orphans":
        follow(page, "requeue")
        submit(page)
    elif cause not in ("broker-unavailable", "access-denied"):
        follow(page, "failures")
        follow(page, "replay")
        while page.locator("[name=reason]").count():
            assert "Replayed" in submit(page)


@pytest.mark.parametrize("language", ["en", "zh"])
def test_repairs_are_finished_in_the_browser(
    dashboard: DashboardHarness, new_page: Callable[..., Any], language: str, postgres_url: str
) -> None:
    page = new_page(locale=language)
    shop = FailingShop(dashboard, postgres_url)
    application = dashboard.application(inboxes=[shop.inbox.database])

    def open_form(screen: str, *links: str) -> str:
        page.goto(f"http://127.0.0.1:{listener.getsockname()[1]}/ops/outbox/{screen}")
        for link in links:
            page.click(f"main a[href*='{link}'] >> nth=0")
            page.wait_for_url(f"**/*{link.removeprefix('./')}*")
        assert page.get_attribute("html", "lang").startswith(language)
        assert find_violations(page) == []
        if folder := os.environ.get("PILLARBOX_TEST_SCREENSHOTS"):
            page.screenshot(path=Path(folder, f"repair-{next(numbers)}-{language}.png"), full_page=True)
        return page.inner_text("main")

    def send(**fields: str) -> None:
        for name, value in {"reason": "checked", **fields}.items():
            page.fill(f"[name={name}]", value)
        page.click("form[method=post] .fields button >> nth=0")
        page.wait_for_url(re.compile("done="))

    numbers = iter(range(100))
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        running(application, listener),
        shop.consumer.start(60),
    ):
        shop.fail()
        assert "订单{1}返回{2}" in open_form("failures")
        page.click("main a[href^='./discard'][href*='word=410']")
        assert "订单{1}返回410" in page.inner_text("form[method=post]")
        send(number="25")

        assert "31" in open_form("waiting?key=42", "./discard", "held=1")
        send(number="31")

        open_form("consumers", "./resolve")
        page.check("[value=done]")
        assert page.eval_on_selector("[name=answer]", "field => field.validity.valueMissing")
        send(answer="null")
        open_form("waiting?key=payment", "./replay")
        send()
        assert "null" in open_form("waiting?key=payment", "./replay", "./resolve")
        send(answer='{"id": "ch_7"}')
        open_form("waiting?key=payment", "./replay")
        send()

        shop.is_repaired = True
        assert "订单410返回503" in open_form("failures", "./replay")
        send()
        shop.assert_repaired()
        open_form("log")
