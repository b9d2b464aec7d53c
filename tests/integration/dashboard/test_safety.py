"""Who gets in, which forms are taken, and what an event's content can do."""

import re
import time

import httpx
import pytest

from pillarbox.dashboard import Dashboard, DashboardOptions, User
from pillarbox.dashboard.actions import ACTIONS
from pillarbox.dashboard.http import FORM_TOKEN_SECONDS, HttpError, Ticket, TicketSigner
from pillarbox.dashboard.redaction import mask_json
from pillarbox.dashboard.standalone import serving
from pillarbox.errors import AuthenticationRequiredError, ConfigError
from pillarbox.relay_factory import config_for
from pillarbox.telemetry.server import ListenAddress
from tests.acceptance.processes import Inline
from tests.integration.dashboard.harness import HOSTILE, SCREENS, SECRET, Office


def test_strangers_see_nothing_and_viewers_do_nothing(office: Office) -> None:
    stranger, viewer = office.open(user=""), office.open(user="viewer")
    assert {stranger.go(one).status for one in (*SCREENS, *ACTIONS)} == {403}
    assert {viewer.go(one).status for one in ACTIONS} == {403}
    assert viewer.status == 200


def test_a_form_counts_only_for_its_user_its_action_and_from_its_page(office: Office) -> None:
    office.block("a", "b")
    dead = office.open("dead")
    form = dead.click("Replay…")
    refused = [
        *(form.send(ticket=one) for one in ("", "é.é", f"x{form.ticket}", dead.click("Discard…").ticket)),
        *(form.send({"x-user": one}) for one in ("bo", "viewer", "")),
        form.send({"sec-fetch-site": "same-site"}),
        form.send({"origin": "http://elsewhere.example"}),
    ]
    assert {one.status for one in refused} == {403}
    assert form.send(reason="x" * 600_000).status == 413
    assert office.states() == {"DEAD": 2}
    form.send({"origin": "http://testserver"}).says("Replayed 2 events")


def test_a_ticket_expires() -> None:
    signed = TicketSigner(SECRET, lambda: time.time() - FORM_TOKEN_SECONDS - 1).sign(Ticket("turn", "", 1, None))
    with pytest.raises(HttpError, match="half an hour"):
        TicketSigner(SECRET).verify(signed)


def test_hostile_text_is_shown_and_harmless(office: Office) -> None:
    (one,) = office.add(HOSTILE.replace("\x1b", ""), payload={HOSTILE: HOSTILE, "more": "x" * (1 << 20)})
    office.shop.kill_all(HOSTILE * 100)
    now = office.open(language="zh").go("ack?cause=dead-letters").send(reason=HOSTILE)

    for seen in (now, *map(now.go, ("events", f"event?id={one}", "dead", f"discard?id={one}&to=orders", "log"))):
        seen.says("<script>alert(1)", "\\u202e", "{{7*7}}")
        assert not re.search("<script>|<img src=x|[\u202e\x1b]", seen.response.text)
        assert len(seen.response.text) < 50_000
        assert "default-src 'none'; script-src 'self';" in seen.response.headers["content-security-policy"]


def test_payloads_are_masked_and_hidden_from_viewers_unless_allowed(office: Office) -> None:
    (one,) = office.add("a", payload={"item": "teapot", "buyer": "Zoe"}, headers={"Api-Key": "hush", "shop": "north"})

    def visible(user: str, **options: object) -> list[str]:
        return re.findall("teapot|Zoe|hush|north", office.open(f"event?id={one}", user, **options).response.text)

    assert visible("ann", mask=["buyer"]) == ["teapot", "north"]
    assert visible("viewer") == visible("ann", payloads="nobody") == []
    assert visible("viewer", payloads="everybody") == ["teapot", "Zoe", "north"]


@pytest.mark.parametrize(
    "payload",
    [
        b'{"a": [{"userPassword": {"b": "hush"}}]}',
        rb'{"pass\u0077ord": "hush"}',
        b'{"token": "hush, and cut he',
        rb'{"body": "{\"token\": \"hush\"}"}',
        b'{"dsn": "mysql://app:hush@db"}',
        b"password=hush",
        b'[{"name": "token", "value": "hush"}]',
        b"[" * 2000 + b'"hush"',
    ],
    ids=range(8),
)
def test_a_secret_does_not_slip_through_the_mask(payload: bytes) -> None:
    assert "hush" not in (mask_json(payload) or "")


@pytest.mark.parametrize(("seconds", "status"), [(3600, 200), (0, 403)])
def test_an_address_works_once_and_its_session_ends(office: Office, seconds: int, status: int) -> None:
    urls, address = list[str](), ListenAddress("127.0.0.1", 0)
    with (
        serving(config_for(office.engine), DashboardOptions(), User("ann"), address, urls.append, seconds),
        httpx.Client(follow_redirects=True, timeout=60, trust_env=False) as client,
    ):
        assert client.get(f"{urls[0]}x").status_code == 403
        assert client.get(urls[0]).status_code == status
        client.cookies.clear()
        assert client.get(urls[0]).status_code == 403
        assert client.get(urls[1]).status_code == status


def test_the_standalone_dashboard_answers_only_to_loopback_host_names(office: Office) -> None:
    urls, address = list[str](), ListenAddress("127.0.0.1", 0)
    with (
        serving(config_for(office.engine), DashboardOptions(), User("ann"), address, urls.append),
        httpx.Client(timeout=60, trust_env=False) as client,
    ):
        for host in ("evil.example", "localhost.evil.example:9470", "127.0.0.1@evil.example", "[", ""):
            assert client.get(urls[0], headers={"Host": host}).status_code == 400
        # The token is still unused, and an SSH tunnel may have another port.
        assert client.get(urls[0], headers={"Host": "localhost:8000"}).status_code == 303


def test_nothing_is_open_by_default(office: Office, inline: Inline) -> None:
    inline.run("dashboard", "--http", "0.0.0.0:9470", env=office.shop.env).says("PB-082", "ssh -L")
    with pytest.raises(AuthenticationRequiredError):
        Dashboard(office.engine, login=None, secret=SECRET)
    with pytest.raises(ConfigError):
        Dashboard(office.engine, login=lambda request: None, secret="")
