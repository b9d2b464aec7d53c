"""A shop with its page mounted in an application, and people who follow links and send forms without a browser."""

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
from pillarbox.dashboard import Dashboard, DashboardOptions, User
from pillarbox.db.engines import relay_engine
from pillarbox.inbox import Effects
from tests.acceptance.shop import Shop

SECRET = "the same in all processes"
SCREENS = ("now", "events", "dead", "waiting", "consumers", "doctor", "log")
HOSTILE = "<script>alert(1)</script>\"'><img src=x onerror=alert(1)>\u202e\x1b{{7*7}}"

on_servers = pytest.mark.parametrize(
    "office",
    [
        *(pytest.param(one, marks=pytest.mark.services) for one in ("postgres", "mysql")),
        *(pytest.param(one, marks=pytest.mark.long) for one in ("sqlite", "mysql57", "mariadb", "mariadb102")),
    ],
    indirect=True,
)


def login(request: Request) -> User | None:
    name = request.headers.get("x-user")
    return User(name, "viewer" if name == "viewer" else "operator") if name else None


@dataclass
class Seen:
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

    def says(self, *parts: str) -> Seen:
        assert not [one for one in parts if one not in self.text], self.text
        return self

    def go(self, link: str) -> Seen:
        return Seen(self.client, self.client.get(str(self.response.url.join(link))))

    def click(self, words: str) -> Seen:
        return self.go(html.unescape(re.findall(f'href="([^"]*)">{words}', self.says(words).response.text)[0]))

    def send(self, headers: dict[str, str] | None = None, **fields: str) -> Seen:
        form = {"ticket": self.ticket, "reason": "it is mended"} | fields
        return Seen(self.client, self.client.post(str(self.response.url), data=form, headers=headers))


class Office:
    def __init__(self, shop: Shop, stack: ExitStack) -> None:
        self.shop, self.stack, self.mended = shop, stack, False
        self.engine = relay_engine(shop.database)
        stack.callback(self.engine.dispose)

    def application(self, database: str | None = None, **options: Any) -> Starlette:
        page = Dashboard(
            database or self.engine,
            broker=self.shop.broker,
            login=login,
            secret=SECRET,
            options=DashboardOptions(**options),
        )
        return Starlette(routes=[Mount("/ops/outbox", self.stack.enter_context(closing(page)))])

    def open(self, link: str = "", user: str = "ann", language: str = "en", **options: Any) -> Seen:
        """Each on a page of its own, as in another process."""
        client = TestClient(self.application(**options), headers={"x-user": user, "accept-language": language})
        return Seen(client, client.get(f"/ops/outbox/{link}"))

    def add(self, *keys: str, payload: Any = None, at: Any = None, **more: Any) -> list[str]:
        events = [Event(payload or {"n": 1}, type="order.created", key=key, **more) for key in keys]
        with self.engine.begin() as connection:
            outbox = Outbox(bind=self.engine, max_payload_bytes=2 << 20)
            return [str(one.id) for one in outbox.add_all(connection, events, to="orders", available_at=at)]

    def relay(self, limit: int = 1 << 22) -> Relay:
        return relay_for(self.shop.database, self.shop.broker, options={"max_record_bytes": limit})

    def block(self, *keys: str, behind: int = 0) -> None:
        """A dead letter for each key, too large for the broker, and so many events held by each."""
        self.add(*keys, payload={"pdf": "x" * 200})
        self.add(*keys * behind)
        self.relay(100).run(until_empty=True)

    def consumer(self) -> Consumer:
        where = {"database": self.shop.database, "broker": self.shop.broker, "sources": ["orders"]}
        consumer = Consumer("stock", **where, failures=FailurePolicy(retry=RetryPolicy(max_attempts=1)))

        @consumer.on("order.created")
        def reserve(event: Received) -> None:
            if "poison" in event.payload and not self.mended:
                raise ValueError(event.payload["poison"])

        return consumer

    def doubt(self, event_id: str) -> None:
        def charge(key: str) -> None:
            raise TimeoutError("the bank is silent")

        with suppress(TimeoutError):
            Effects("billing", self.engine).call(event_id, "charge", charge)

    def states(self) -> dict[Any, Any]:
        return dict(self.shop.rows("SELECT status, COUNT(*) FROM outbox_status GROUP BY status"))
