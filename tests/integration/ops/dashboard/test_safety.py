"""Dashboard security: access control, form tokens, and escaping and masking of event content."""

import re
import time

import httpx
import pytest

from pillarbox.errors import AuthenticationRequiredError, ConfigError
from pillarbox.ops.dashboard import Dashboard, DashboardOptions, User
from pillarbox.ops.dashboard.actions import ACTIONS
from pillarbox.ops.dashboard.http import FORM_TOKEN_SECONDS, HttpError, Ticket, TicketSigner
from pillarbox.ops.dashboard.redaction import mask_json
from pillarbox.ops.dashboard.standalone import serving
from pillarbox.support.config import Config
from pillarbox.support.listen_address import ListenAddress
from tests.support.cli.processes import Inline
from tests.support.ops.dashboard import HOSTILE, SCREENS, SECRET, DashboardHarness


def test_anonymous_users_are_denied_and_viewers_cannot_act(dashboard: DashboardHarness) -> None:
    anonymous, viewer = dashboard.open(user=""), dashboard.open(user="viewer")
    assert {anonymous.go(path).status for path in (*SCREENS, *ACTIONS)} == {403}
    assert {viewer.go(path).status for path in ACTIONS} == {403}
    assert viewer.status == 200


def test_form_is_accepted_only_for_its_user_action_and_origin(dashboard: DashboardHarness) -> None:
    dashboard.block("a", "b")
    dead = dashboard.open("failures")
    form = dead.click("Replay…")
    refused = [
        *(form.send(ticket=ticket) for ticket in ("", "é.é", f"x{form.ticket}", dead.click("Discard…").ticket)),
        *(form.send({"x-user": user}) for user in ("bo", "viewer", "")),
        form.send({"sec-fetch-site": "same-site"}),
        form.send({"origin": "http://elsewhere.example"}),
    ]
    assert {page.status for page in refused} == {403}
    assert form.send(reason="x" * 600_000).status == 413
    assert dashboard.states() == {"DEAD": 2}
    form.send({"origin": "http://testserver"}).assert_text("Replayed 2 events")


def test_a_ticket_expires_but_may_come_from_a_clock_that_is_ahead(monkeypatch: pytest.MonkeyPatch) -> None:
    ticket, now = Ticket("turn", "", 1, None), time.time()
    monkeypatch.setattr(time, "time", lambda: now)
    signed = TicketSigner(SECRET).sign(ticket)
    now -= 60
    assert TicketSigner(SECRET).verify(signed) == ticket
    now += 61 + FORM_TOKEN_SECONDS
    with pytest.raises(HttpError, match="half an hour"):
        TicketSigner(SECRET).verify(signed)


def test_hostile_text_is_escaped(dashboard: DashboardHarness) -> None:
    (event_id,) = dashboard.add(HOSTILE.replace("\x1b", ""), payload={HOSTILE: HOSTILE, "more": "x" * (1 << 20)})
    dashboard.shop.dead_letter_all(HOSTILE * 100)
    overview = dashboard.open(language="zh").go("ack?cause=dead-letters").send(reason=HOSTILE)

    for page in (
        overview,
        *map(overview.go, ("events", f"event?id={event_id}", "failures", f"discard?id={event_id}&to=orders", "log")),
    ):
        page.assert_text("<script>alert(1)", "\\u202e", "{{7*7}}")
        assert not re.search("<script>|<img src=x|[\u202e\x1b]", page.response.text)
        assert len(page.response.text) < 50_000
        assert "default-src 'none'; script-src 'self';" in page.response.headers["content-security-policy"]


def test_payloads_are_masked_and_hidden_from_viewers_unless_allowed(dashboard: DashboardHarness) -> None:
    (event_id,) = dashboard.add(
        "a", payload={"item": "teapot", "buyer": "Zoe"}, headers={"Api-Key": "hush", "shop": "north"}
    )

    def visible(user: str, **options: object) -> list[str]:
        return re.findall(
            "teapot|Zoe|hush|north", dashboard.open(f"event?id={event_id}", user, **options).response.text
        )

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
def test_login_url_works_once_and_its_session_expires(dashboard: DashboardHarness, seconds: int, status: int) -> None:
    urls, address = list[str](), ListenAddress("127.0.0.1", 0)
    with (
        serving(
            {"shop": Config(database=dashboard.engine)}, DashboardOptions(), User("ann"), address, urls.append, seconds
        ),
        httpx.Client(follow_redirects=True, timeout=60, trust_env=False) as client,
    ):
        assert client.get(f"{urls[0]}x").status_code == 403
        assert client.get(urls[0]).status_code == status
        client.cookies.clear()
        assert client.get(urls[0]).status_code == 403
        assert client.get(urls[1]).status_code == status


def test_the_standalone_dashboard_answers_only_to_loopback_host_names(dashboard: DashboardHarness) -> None:
    urls, address = list[str](), ListenAddress("127.0.0.1", 0)
    with (
        serving({"shop": Config(database=dashboard.engine)}, DashboardOptions(), User("ann"), address, urls.append),
        httpx.Client(timeout=60, trust_env=False) as client,
    ):
        for host in ("evil.example", "localhost.evil.example:9470", "127.0.0.1@evil.example", "[", ""):
            assert client.get(urls[0], headers={"Host": host}).status_code == 400
        # The token is still unused, and an SSH tunnel may have another port.
        assert client.get(urls[0], headers={"Host": "localhost:8000"}).status_code == 303


def test_insecure_configurations_are_rejected(dashboard: DashboardHarness, inline: Inline) -> None:
    inline.run("dashboard", "--http", "0.0.0.0:9470", env=dashboard.shop.env).assert_stderr("PB-082", "ssh -L")
    with pytest.raises(AuthenticationRequiredError):
        Dashboard(dashboard.engine, login=None, secret=SECRET)
    with pytest.raises(ConfigError):
        Dashboard(dashboard.engine, login=lambda request: None, secret="")
