"""In real Chromium: `make browser`. ``PILLARBOX_TEST_SCREENSHOTS`` names a folder for a picture of each screen."""

import os
import re
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from pillarbox.dashboard.standalone import running
from tests.acceptance.incidents import INCIDENTS, Incident, Scene, until
from tests.acceptance.processes import Cli
from tests.acceptance.test_relay_endpoints import ANYWHERE
from tests.integration.dashboard.chromium import DESK, PHONE, ZOOMED, chromium, faults, settled
from tests.integration.dashboard.harness import HOSTILE, SCREENS, Office

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

WAYS = {
    **{name: (name,) for name in SCREENS},
    **{name: ("dead", name) for name in ("event", "replay", "discard", "redeliver", "close")},
    **{name: ("waiting", name) for name in ("release", "skip")},
    **{name: ("now", name) for name in ("ack", "requeue")},
    "resolve": ("consumers", "resolve"),
    "runbook": ("runbook?name=crash-loop",),
    "nothing": ("replay?to=nowhere",),
    "refused": ("nowhere",),
}


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    with chromium() as found:
        yield found


@pytest.fixture
def new_page(browser: Any) -> Iterator[Callable[..., Any]]:
    """No page may have a script error, open a dialog, or run into its content-security policy."""
    errors = []

    def made(**how: Any) -> Any:
        page = browser.new_page(**{"viewport": DESK, "extra_http_headers": {"x-user": "ann"}, **how})
        page.set_default_timeout(90_000)
        page.on("pageerror", lambda error: errors.append(error))
        page.on("dialog", lambda dialog: errors.append(dialog))
        page.on("console", lambda said: "Content Security" in said.text and errors.append(said.text))
        return page

    yield made
    for context in browser.contexts:
        context.close()
    assert not errors


@pytest.fixture
def troubled(office: Office) -> Iterator[str]:
    """The address of a page with something on every screen."""
    office.doubt(office.add("10040", "10041", payload={"poison": "no such article"})[0])
    office.add("10039")
    office.block("10042", "10043", "10044", behind=2)
    with office.consumer().start(60):
        until(lambda: office.shop.rows("SELECT COUNT(*) FROM inbox_effect WHERE state = 'dead'") == [(2,)], "two")
    office.add("10045", at=datetime.now(UTC) + timedelta(days=1))
    office.add("10046", payload={HOSTILE: HOSTILE})
    office.shop.kill_all(f"{HOSTILE} مرحبا {'W' * 300}")
    office.add("10047")
    office.shop.execute("DELETE FROM outbox_ready")
    office.open("ack?cause=held-keys", "bo").send(reason="raising the limit")
    with socket.create_server(("127.0.0.1", 0)) as listener, running(office.application(name="shop"), listener):
        yield f"http://127.0.0.1:{listener.getsockname()[1]}/ops/outbox/"


def follow(page: Any, screen: str) -> None:
    page.click(f'main a:is([href="./{screen}"], [href^="./{screen}?"]) >> nth=0')
    page.wait_for_url(re.compile(rf"/{screen}\b"))
    settled(page)


def act(page: Any, reason: str = "it is mended") -> str:
    """Fill in the form and press its first button; returns what the page says then."""
    page.fill("[name=reason]", reason)
    if page.locator("[name=number]").count():
        page.fill("[name=number]", page.inner_text("label:has([name=number])").split()[-1])
    if page.locator("[name=verdict]").count():
        page.check("[value=not_done]")
    with page.expect_navigation():
        page.click(".fields button >> nth=0")
    return page.inner_text("main > div.banner")


def keep(page: Any, name: str) -> None:
    if folder := os.environ.get("PILLARBOX_TEST_SCREENSHOTS"):
        page.screenshot(path=f"{folder}/{name}.png", full_page=True)


@pytest.mark.parametrize("language", ["en", "zh"])
def test_axe_finds_nothing_on_any_screen(new_page: Any, troubled: str, language: str) -> None:
    page, found = new_page(locale=language, timezone_id="Asia/Shanghai"), {}
    for name, (first, *then) in WAYS.items():
        page.goto(troubled + first)
        for screen in then:
            follow(page, screen)
        page.evaluate(
            "document.querySelector('#pause')?.click();"
            " document.querySelector('details')?.toggleAttribute('open', true)"
        )
        for look, size in (("light", DESK), ("dark", DESK), ("phone", PHONE)):
            page.set_viewport_size(size)
            page.emulate_media(color_scheme="dark" if look == "dark" else "light")
            found[name, look] = faults(page, *["color-contrast", "link-in-text-block"] * (look == "dark"))
            keep(page, f"{name}-{language}-{look}")
        page.set_viewport_size(ZOOMED)
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), name
    assert not {where: its for where, its in found.items() if its}, [one for one in found.items() if one[1]]


@pytest.mark.parametrize(("office", "scripts"), [("postgres", True), ("mysql", False)], indirect=["office"])
def test_each_action_is_done_with_and_without_javascript(
    new_page: Any, office: Office, troubled: str, scripts: bool
) -> None:
    page, office.mended = new_page(java_script_enabled=scripts), True
    said = {
        "ack": "Acknowledged",
        "requeue": "Requeued 1",
        "skip": "Skipped",
        "release": "Released",
        "replay": "confirmed it",
    }
    said |= {"discard": "Discarded 1", "redeliver": "applied it", "close": "Closed", "resolve": "Resolved"}
    with office.relay().started(), office.consumer().start(60):
        for name, words in said.items():
            page.goto(troubled + WAYS[name][0])
            follow(page, name)
            assert words in act(page)
    page.goto(f"{troubled}log")
    assert page.get_by_text("it is mended").count() == len(said)
    keep(page, "log")


def test_it_refreshes_in_place_rests_when_hidden_and_says_when_it_is_old(
    new_page: Any, office: Office, troubled: str
) -> None:
    page, asked = new_page(), []
    page.clock.install()
    page.goto(troubled)
    page.click("#held-keys-1 summary")
    office.open("requeue").send()
    page.wait_for_selector("#orphans-1", state="detached")
    assert page.locator("#held-keys-1 [open] summary:focus").count() == page.locator("#live").count() == 1
    assert page.inner_text("#tabs b >> nth=0") == str(page.locator(".finding:not(.notice)").count())
    assert "held behind" in page.text_content("#announcement")

    page.evaluate("Object.defineProperty(document, 'hidden', {value: true, configurable: true})")
    page.on("request", lambda request: asked.append(request))
    page.clock.run_for(60_000)
    page.wait_for_timeout(500)
    assert not asked
    page.evaluate("delete document.hidden")
    page.context.set_offline(True)
    page.wait_for_selector("#offline")
    page.context.set_offline(False)
    page.set_extra_http_headers({"x-user": ""})
    page.wait_for_selector("#expired")


def test_an_event_is_found_by_keys_alone_and_copied(new_page: Any, troubled: str) -> None:
    page = new_page(timezone_id="Asia/Kolkata", permissions=["clipboard-read", "clipboard-write"])
    page.goto(troubled)
    for keys in (["ArrowRight"], "/10039", ["ArrowDown"]):
        with page.expect_navigation():
            for key in (*keys, "Enter"):
                page.keyboard.press(key)
    page.get_by_text("Copy as text").click()
    assert "applied by stock" in page.evaluate("navigator.clipboard.readText()")
    utc = datetime.fromisoformat(page.get_attribute(".rows time", "datetime"))
    assert f"{utc + timedelta(hours=5.5):%T} {utc:%R} UTC" in page.inner_text(".rows time")


@pytest.mark.parametrize("database", ["postgres", "mysql"])
@pytest.mark.parametrize("play", INCIDENTS)
def test_an_incident_is_seen_and_cured(
    play: Callable[[Scene], Incident], database: str, request: pytest.FixtureRequest, cli: Cli, new_page: Any
) -> None:
    def shows(selector: str, words: str = "") -> None:
        until(lambda: scene.supervise() or page.locator(selector, has_text=words).count(), f"{selector} {words}", 200)

    with ExitStack() as stack:
        scene, page = Scene(request, database, cli, stack), new_page()
        incident = play(scene)
        stack.callback(lambda: print(page.inner_text("body")))
        web = scene.start("dashboard", *ANYWHERE, "--inbox", scene.inbox, "--by", "ann")
        web.until(lambda: "token=" in web.out, 90)
        page.goto(web.out.split()[-1])
        card = f"#{incident.cause}-1"
        shows(card, incident.says.replace("'", ""))
        page.click(f"{card} >> text=Acknowledge")
        act(page, "looking")
        shows(card, "Acknowledged by ann")
        keep(page, f"{play.__name__}-{database}")

        incident.mend()
        cure(page, scene, incident.cause)
        scene.add(5)
        until(lambda: not scene.count("outbox_status WHERE status <> 'SENT'"), "all to be sent", 200)
        page.click(".brand")
        shows("h1", "No problems found")


def cure(page: Any, scene: Scene, cause: str) -> None:
    """By the links that the finding offers."""
    if cause == "no-relay":
        assert page.inner_text(".command code") == "pillarbox relay"
        scene.start_relay()
    elif cause == "database-rewound":
        follow(page, "ghosts")
        assert page.inner_text("h1") == f"{scene.ghosts} ghosts"
        assert not faults(page)
        keep(page, "ghosts")
        follow(page, "close")
        act(page)
    elif cause == "orphans":
        follow(page, "requeue")
        act(page)
    elif cause not in ("broker-unavailable", "access-denied"):
        follow(page, "dead")
        follow(page, "redeliver" if cause == "consumer-dead-letters" else "replay")
        while page.locator("[name=reason]").count():
            assert "Replayed" in act(page)
