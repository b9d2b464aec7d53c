"""The ``payloads`` option also covers error messages that quote a payload."""

import html
import re
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from typing import Any, Literal

import msgspec
import pydantic
import pytest

from pillarbox.core.consumer.reporting.error_reporting import format_reason
from pillarbox.effects import Effects
from pillarbox.errors import DeserializationError
from pillarbox.events.codec import decode
from tests.support.cli.shop import parked_event
from tests.support.ops.dashboard import DashboardHarness, DashboardPage

PRIVATE = "Zq9private"


def pages_that_quote_the_payload(start: DashboardPage) -> set[str]:
    """Follow every link of the dashboard, and return the names of the pages that contain the private value."""
    quoting, visited, links = set(), set(), ["./"]
    while links:
        link = links.pop()
        if link in visited or link.startswith(("./runbook", "./doctor")):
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
    assert pages_that_quote_the_payload(dashboard.open()) >= {"now", "failures", "event", "replay", "resolve", "log"}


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
