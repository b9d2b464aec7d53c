"""The ``payloads`` option also covers error messages that quote a payload."""

import html
import re
import threading
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from typing import Any, Literal

import dramatiq
import msgspec
import pydantic
import pytest
from dramatiq.brokers.redis import RedisBroker
from dramatiq.middleware import MiddlewareError
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

from pillarbox import Consumer, Received, relay_for
from pillarbox.core.consumer.reporting.error_reporting import format_reason
from pillarbox.core.inbox.sql import heartbeats
from pillarbox.effects import Effects
from pillarbox.errors import DeserializationError
from pillarbox.events.codec import decode
from pillarbox.frameworks.dramatiq import configure, send
from pillarbox.ops.dashboard.screens import SCREENS
from pillarbox.ops.status.diagnose import database
from services.waiting import wait_until
from tests.support.cli.shop import parked_event
from tests.support.ops.dashboard import DashboardHarness, DashboardPage
from tests.support.servers.redis_server import own_redis

PRIVATE = "Zq9private"


def pages_that_quote_the_payload(start: DashboardPage) -> set[str]:
    """Open every screen and follow every link, and return the names of the pages that contain the private value."""
    quoting, visited = set(), set()
    screens = SCREENS.keys() - {"event", "ghosts"}  # These exist only for an event or a finding, which links to them.
    links = ["./", *(f"./{name}" for name in screens)]
    while links:
        link = links.pop()
        if link in visited or link.startswith("./runbook"):
            continue
        visited.add(link)
        page = start.go(link)
        assert page.status == 200, link
        if PRIVATE in page.response.text:
            quoting.add(link[2:].partition("?")[0] or "now")
        links += map(html.unescape, re.findall(r'<a [^>]*href="(\./[^"#]*)', page.response.text))
    return quoting


def test_errors_of_handlers_are_hidden_from_users_who_may_not_see_payloads(dashboard: DashboardHarness) -> None:
    (event_id,) = dashboard.add("a", payload={"poison": PRIVATE})
    dashboard.relay().run(until_empty=True)

    def charge(key: str) -> None:
        raise TimeoutError(f"no answer for {PRIVATE}")

    with suppress(TimeoutError):
        Effects("billing", dashboard.engine).call(event_id, "charge", charge)
    with dashboard.consumer().start() as running:
        running.wait_until(lambda: running.stats.dead == 1, timeout=60)
        form = dashboard.open("failures", payloads="nobody").assert_text("ValueError").click("Replay…")
        assert PRIVATE not in form.send().assert_text("failed again").response.text

    assert pages_that_quote_the_payload(dashboard.open(user="viewer")) == set()
    assert pages_that_quote_the_payload(dashboard.open(payloads="nobody")) == set()
    assert pages_that_quote_the_payload(dashboard.open()) >= {"now", "failures", "event", "replay", "resolve"}


def test_a_viewer_gets_no_hash_of_a_hidden_error(dashboard: DashboardHarness) -> None:
    dashboard.add("a", payload={"poison": PRIVATE})
    dashboard.relay().run(until_empty=True)
    with dashboard.consumer().start() as running:
        running.wait_until(lambda: running.stats.dead == 1, timeout=60)

    def read_card_id(user: str) -> str:
        return re.findall(r'id="group-([^"]+)"', dashboard.open("failures", user).response.text)[0]

    before = {user: read_card_id(user) for user in ("ann", "viewer")}
    with dashboard.engine.begin() as connection:
        connection.execute(text("UPDATE pillarbox_inbox_parked SET error = 'ValueError: another text'"))

    assert read_card_id("ann") != before["ann"]
    assert read_card_id("viewer") == before["viewer"]


def test_parked_payloads_headers_errors_and_tracebacks_are_hidden_too(dashboard: DashboardHarness) -> None:
    dead = parked_event("e-1", "a", f"KeyError: {PRIVATE}", body=f'{{"note": "{PRIVATE}"}}'.encode())
    dashboard.shop.park(
        dead._replace(headers={"note": PRIVATE}), parked_event("e-2", "b", f"OSError: {PRIVATE}", delay=60)
    )

    assert pages_that_quote_the_payload(dashboard.open(user="viewer")) == set()
    assert pages_that_quote_the_payload(dashboard.open(payloads="nobody")) == set()
    assert pages_that_quote_the_payload(dashboard.open()) >= {
        "failures",
        "waiting",
        "replay",
        "discard",
        "release",
    }
    assert dashboard.open("failures").click("Replay…").text.count(PRIVATE) == 4


def assert_only_operators_see_the_value(dashboard: DashboardHarness, pages: set[str]) -> None:
    assert pages_that_quote_the_payload(dashboard.open()) >= pages
    assert pages_that_quote_the_payload(dashboard.open(user="viewer")) == set()
    assert pages_that_quote_the_payload(dashboard.open(payloads="nobody")) == set()


@pytest.mark.long
@pytest.mark.services
@pytest.mark.parametrize("dashboard", ["postgres"], indirect=True)
def test_the_statement_of_a_handler_that_holds_a_lock_is_hidden(
    dashboard: DashboardHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(heartbeats, "INTERVAL_SECONDS", 0.2)
    monkeypatch.setattr(database, "GRACE_SECONDS", 1.0)
    dashboard.shop.execute("CREATE TABLE customer AS SELECT '' AS card")
    dashboard.add("a", "b", payload={"note": PRIVATE}, headers={"note": PRIVATE})
    dashboard.relay().run(until_empty=True)

    engine = create_engine(dashboard.shop.database)
    dashboard.stack.callback(engine.dispose)
    consumer = Consumer("billing", database=engine, broker=dashboard.shop.broker, sources=["orders"])
    release = threading.Event()

    @consumer.on("order.created")
    def save_card(event: Received, session: Session) -> None:
        # PyMySQL and psycopg2 put all values into the statement in this way.
        session.execute(text(f"UPDATE customer SET card = '{event.payload['note']}'"))
        release.wait(120)

    with consumer.start():
        try:
            wait_until(lambda: "holds a lock" in dashboard.open().text, 60, interval=0.5)
            assert_only_operators_see_the_value(dashboard, {"now", "event"})
            dashboard.open(user="viewer").assert_text("holds a lock", "pg_terminate_backend")
        finally:
            release.set()


def test_a_relays_error_that_quotes_a_tasks_arguments_is_hidden(dashboard: DashboardHarness, redis_url: str) -> None:
    class Refuse(dramatiq.Middleware):
        pillarbox_relay_safe = True

        def before_enqueue(self, broker: dramatiq.Broker, message: Any, delay: int) -> None:
            raise MiddlewareError(f"cannot send {message.args}")

    with own_redis() as redis:
        broker = RedisBroker(url=redis.url, middleware=[])
        dashboard.stack.callback(broker.client.close)
        configure(broker, name="shop")
        charge = dramatiq.actor(lambda card: None, actor_name="charge", broker=broker)
        with dashboard.engine.begin() as connection:
            send(connection, charge, PRIVATE)

        broker.add_middleware(Refuse())
        with relay_for(dashboard.shop.database, dashboard.shop.broker, tasks=broker).running():
            wait_until(lambda: dashboard.shop.rows("SELECT 1 FROM pillarbox_parked"), 60)

    assert_only_operators_see_the_value(dashboard, {"event"})
    assert dashboard.open("events?error=Zq9", "viewer").status == 403


def test_a_relays_dead_letters_and_a_consumers_problem_are_hidden(dashboard: DashboardHarness) -> None:
    dashboard.add("a")
    dashboard.shop.dead_letter_all(f"{PRIVATE}: not allowed")
    report = heartbeats.Report(sources=["orders"], problem=f"invalid value {PRIVATE}", problem_seconds=3600)
    with dashboard.engine.begin() as connection:
        heartbeats.write(connection, "stock", "stock-1", report)

    assert_only_operators_see_the_value(dashboard, {"now", "failures", "event", "replay", "consumers"})


def test_an_events_page_shows_the_traceback_only_to_users_who_may_see_payloads(dashboard: DashboardHarness) -> None:
    (event_id,) = dashboard.add("a")
    dashboard.shop.park(parked_event(event_id, "a", "KeyError"))
    link = f"event?id={event_id}"

    dashboard.open(link).assert_text('Traceback stock File "shop.py", line 7')
    assert "shop.py" not in dashboard.open(link, user="viewer").assert_text("KeyError").text
    assert "shop.py" not in dashboard.open(link, payloads="nobody").assert_text("KeyError").text


class Login(pydantic.BaseModel):
    user: int


class Cat(pydantic.BaseModel):
    kind: Literal["cat"]


class Dog(pydantic.BaseModel):
    kind: Literal["dog"]


class ResourceOwner(pydantic.BaseModel):
    user: Cat | Dog = pydantic.Field(discriminator="kind")


class Role(Enum):
    ADMIN = "admin"


class Tagged(msgspec.Struct, tag=True):
    pass


@dataclass
class Wrapper:
    user: Login


@pytest.mark.parametrize(
    ("into", "body"),
    [
        (Login, {"password": PRIVATE}),
        (Login, {"user": PRIVATE}),
        (ResourceOwner, {"user": {"kind": PRIVATE}}),
        (Wrapper, {"user": {"password": PRIVATE}}),
        (msgspec.defstruct("Payload", [("user", Role)]), {"user": PRIVATE}),
        (msgspec.defstruct("Payload", [("user", Tagged)]), {"user": {"type": PRIVATE}}),
    ],
)
def test_a_validation_error_names_the_field_but_not_its_value(into: Any, body: object) -> None:
    with pytest.raises(DeserializationError, match="user") as refusal:
        decode(msgspec.json.encode(body), into, event_type="account.created")
    assert PRIVATE not in format_reason(refusal.value)


def test_a_validation_error_inside_a_handler_is_stored_without_the_value() -> None:
    with pytest.raises(pydantic.ValidationError) as failure:
        Login.model_validate({"password": PRIVATE})
    assert format_reason(failure.value) == "ValidationError: user: Field required"
