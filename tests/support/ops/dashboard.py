"""A shop with a mounted dashboard, and a client that follows links and submits forms without a browser."""

from __future__ import annotations

import html
import re
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from typing import Any

import pytest
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.routing import Mount
from starlette.testclient import TestClient

from pillarbox import Consumer, Event, FailurePolicy, Outbox, Received, Relay, RetryPolicy, relay_for
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.effects import Effects
from pillarbox.ops.dashboard import Dashboard, DashboardOptions, User
from tests.support.cli.shop import Shop
from tests.support.outbox.state_query import DELIVERIES

SECRET = "the same in all processes"
SCREENS = ("now", "events", "failures", "waiting", "consumers", "doctor", "log")
HOSTILE = "<script>alert(1)</script>\"'><img src=x onerror=alert(1)>\u202e\x1b{{7*7}}"

on_servers = pytest.mark.parametrize(
    "dashboard",
    [
        *(pytest.param(name, marks=pytest.mark.services) for name in ("postgres", "mysql")),
        *(pytest.param(name, marks=pytest.mark.long) for name in ("sqlite", "mysql57", "mariadb", "mariadb102")),
    ],
    indirect=True,
)


def login(request: Request) -> User | None:
    name = request.headers.get("x-user")
    return User(name, "viewer" if name == "viewer" else "operator") if name else None


@dataclass
class DashboardPage:
    """A response from the dashboard, with methods to follow its links and submit its form."""

    client: TestClient
    response: Any

    @property
    def status(self) -> int:
        return self.response.status_code

    @property
    def text(self) -> str:
        return " ".join(html.unescape(re.sub(r"<[^>]*>", "", self.response.text.replace("<td", " <td"))).split())

    @property
    def ticket(self) -> str:
        return re.findall(r'name="ticket" value="(.*?)"', self.response.text)[0]

    def assert_text(self, *parts: str) -> DashboardPage:
        assert not [part for part in parts if part not in self.text], self.text
        return self

    def go(self, link: str) -> DashboardPage:
        return DashboardPage(self.client, self.client.get(str(self.response.url.join(link))))

    def click(self, label: str) -> DashboardPage:
        return self.go(html.unescape(re.findall(f'href="([^"]*)">{label}', self.assert_text(label).response.text)[0]))

    def send(self, headers: dict[str, str] | None = None, **fields: str) -> DashboardPage:
        form = {"ticket": self.ticket, "reason": "it is fixed"} | fields
        return DashboardPage(self.client, self.client.post(str(self.response.url), data=form, headers=headers))


class DashboardHarness:
    def __init__(self, shop: Shop, stack: ExitStack) -> None:
        self.shop, self.stack, self.fixed = shop, stack, False
        self.engine = create_own_engine(shop.database)
        stack.callback(self.engine.dispose)

    def application(self, database: str | None = None, **options: Any) -> Starlette:
        app = Dashboard(
            database or self.engine,
            broker=self.shop.broker,
            login=login,
            secret=SECRET,
            options=DashboardOptions(**options),
        )
        return Starlette(routes=[Mount("/ops/outbox", self.stack.enter_context(closing(app)))])

    def open(self, link: str = "", user: str = "ann", language: str = "en", **options: Any) -> DashboardPage:
        """Request a page from a new dashboard instance, as if another process served it."""
        client = TestClient(self.application(**options), headers={"x-user": user, "accept-language": language})
        return DashboardPage(client, client.get(f"/ops/outbox/{link}"))

    def add(self, *keys: str, payload: Any = None, available_at: Any = None, **fields: Any) -> list[str]:
        events = [Event(payload or {"n": 1}, type="order.created", key=key, **fields) for key in keys]
        with self.engine.begin() as connection:
            outbox = Outbox(bind=self.engine, max_payload_bytes=2 << 20)
            return [
                str(queued.id) for queued in outbox.add_all(connection, events, to="orders", available_at=available_at)
            ]

    def relay(self, limit: int = 1 << 22) -> Relay:
        return relay_for(self.shop.database, self.shop.broker, broker_options={"max_record_bytes": limit})

    def block(self, *keys: str, behind: int = 0) -> None:
        """Create a dead letter for each key (it is too large for the broker), with ``behind`` events held behind it."""
        self.add(*keys, payload={"pdf": "x" * 200})
        self.add(*keys * behind)
        self.relay(100).run(until_empty=True)

    def consumer(self) -> Consumer:
        connection_settings = {"database": self.shop.database, "broker": self.shop.broker, "sources": ["orders"]}
        consumer = Consumer("stock", **connection_settings, failures=FailurePolicy(retry=RetryPolicy(max_attempts=1)))

        @consumer.on("order.created")
        def reserve(event: Received) -> None:
            if "poison" in event.payload and not self.fixed:
                raise ValueError(event.payload["poison"])

        return consumer

    def add_effect_in_doubt(self, event_id: str) -> None:
        def charge(key: str) -> None:
            raise TimeoutError("the bank did not respond")

        with suppress(TimeoutError):
            Effects("billing", self.engine).call(event_id, "charge", charge)

    def states(self) -> dict[Any, Any]:
        return dict(self.shop.rows(f"SELECT status, COUNT(*) FROM {DELIVERIES} GROUP BY status"))
