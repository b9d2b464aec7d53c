"""The demo with the page: a shop that keeps taking orders while things go wrong, for a person to mend."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from itertools import count
from typing import Any, Final

from sqlalchemy import Engine, insert, select
from sqlalchemy.orm import Session

from pillarbox.consumer import Consumer, FailurePolicy, Received
from pillarbox.dashboard import DashboardOptions, User
from pillarbox.dashboard.standalone import serving
from pillarbox.db.migrations.install import install
from pillarbox.events.event import Event
from pillarbox.inbox.effects import Effects
from pillarbox.logs import get_logger
from pillarbox.ops.status import acknowledge
from pillarbox.outbox import Outbox
from pillarbox.outbox.drafts import Routes
from pillarbox.relay_factory import config_for
from pillarbox.retry import RetryPolicy
from pillarbox.telemetry.server import ListenAddress
from pillarbox_lab.demo.comparison import RELAY, Service
from pillarbox_lab.demo.options import DemoOptions
from pillarbox_lab.demo.servers import World, engine_for, new_world
from pillarbox_lab.demo.services import Movement, PlacedOrder, ShopTables, StockTables

_ROUTES: Final[Routes] = {
    "order.placed": "orders",
    "invoice.issued": "billing",
    "invoice.paid": "billing",
    "review.asked": "mail",
}
_LIMIT: Final = 16_384
_NEWS: Final = {
    "dead-letters": "I raised the limit: please replay",
    "consumer-dead-letters": "The handler is fixed: please replay",
    "effects-in-doubt": "The bank says that it charged nothing",
}


class Shop:
    """Orders are placed by the caller's thread, relays are processes, consumers are threads."""

    def __init__(self, world: World, engine: Engine) -> None:
        self._world, self._engine = world, engine
        self._outbox = Outbox(bind=engine, routes=_ROUTES)
        self._numbers = count(10_001)
        self._relays: list[Service] = []
        self.mended = False

    def play(self, say: Callable[[str], None]) -> None:
        """The whole story, in an hour; all that goes wrong does so in its first two minutes."""
        say("Orders come in, two relays send their events, two consumers apply them. Ctrl-C ends it.")
        say("Keep this terminal in view: it says what breaks, and when it is your turn (in about 80 seconds).")
        self.trade(20)
        say("Some invoices are too large for the broker, a handler has a bug, and a payment gets no answer.")
        self.large_invoices()
        self.odd_orders()
        self.trade(30)
        say("Both relays are killed with SIGKILL. Just watch: new ones start in 25 seconds.")
        self.kill_relays()
        self.trade(25)
        say("New relays start, the broker's limit is raised, the handler is mended. The rest is yours, on the page.")
        say("The bank says that the unanswered payment did not take place.")
        self.mended = True
        self.start_relays()
        with self._engine.begin() as connection:
            for cause, news in _NEWS.items():
                acknowledge(connection, cause, by="Bo", reason=news)
        self.trade(3_500)

    def warm_up(self, stock: Engine) -> None:
        """Until an order has gone all the way, for at most a minute: the page should open on a shop at work."""
        self._order()
        for _ in range(300):
            with stock.connect() as connection:
                if connection.scalar(select(Movement.id).limit(1)):
                    return
            time.sleep(0.2)

    def trade(self, seconds: float) -> None:
        """Five orders a second, more or less."""
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            self._order()
            time.sleep(0.2 + 0.06 * math.sin(time.monotonic() / 50))

    def large_invoices(self) -> None:
        for pages in range(20, 26):
            self._order(pdf="JVBERi0xLjcK" * 100 * pages)

    def odd_orders(self) -> None:
        for odd in ("gift", "gift", "gift", "slow bank"):
            self._order(remark=odd)

    def start_relays(self) -> None:
        world, limit = self._world, None if self.mended else {"max_record_bytes": _LIMIT}
        task = {"shop_url": world.shop_url, "broker_url": world.broker_url, "relay": RELAY, "publisher": limit}
        self._relays = [Service("relay", task, (), world.folder / "log") for _ in range(2)]
        for one in self._relays:
            one.start()

    def kill_relays(self) -> None:
        for one in self._relays:
            one.kill()

    def _order(self, remark: str = "", pdf: str = "") -> None:
        number = next(self._numbers)
        order = {"order": number, "total": f"{number % 90 + 9}.90", "email": "ann@example.org", "remark": remark}
        with self._engine.begin() as connection:

            def add(kind: str, at: datetime | None = None, **more: str) -> str:
                event = Event(order | more, type=kind, aggregate=("order", number))
                return str(self._outbox.add(connection, event, available_at=at).id)

            connection.execute(
                insert(PlacedOrder).values(number=number, total=order["total"], event_id=add("order.placed"))
            )
            add("invoice.issued", pdf=pdf)
            add("invoice.paid")
            if number % 50 == 1:
                add("review.asked", datetime.now(UTC) + timedelta(hours=2))


@contextmanager
def living_shop(options: DemoOptions, announce: Callable[[str], None]) -> Iterator[Shop]:
    """Everything started, and removed at the end. ``announce`` gets the page's addresses."""
    with new_world(options) as world, ExitStack() as stack:
        urls = world.shop_url, world.stock_url, f"sqlite:///{(world.folder / 'effects.db').as_posix()}"
        orders, stock, calls = engines = [engine_for(url) for url in urls]
        for engine in engines:
            stack.callback(engine.dispose)
            install(engine, parts=("outbox",) if engine is orders else ("inbox",))
        ShopTables.metadata.create_all(orders)
        StockTables.metadata.create_all(stock)
        get_logger("pillarbox.consumer").addHandler(logging.NullHandler())  # the page tells of what fails
        shop = Shop(world, orders)
        stack.callback(shop.kill_relays)
        shop.start_relays()
        for consumer in _consumers(shop, stock, Effects("payments", calls), world.broker_url):
            stack.enter_context(consumer.start(60))
        shop.warm_up(stock)
        config, page = config_for(world.shop_url, world.broker_url), DashboardOptions("shop", inboxes=urls[1:])
        with serving(config, page, User("Ann", "operator"), ListenAddress("127.0.0.1", 0), announce):
            yield shop


def _consumers(shop: Shop, engine: Engine, effects: Effects, broker: str) -> tuple[Consumer, Consumer]:
    stock, payments = (
        Consumer(
            name,
            database=engine,
            broker=broker,
            sources=["orders"],
            failures=FailurePolicy(retry=RetryPolicy(0.1, 0.1, 3)),
        )
        for name in ("stock", "payments")
    )

    @stock.on("order.placed")
    def take(event: Received[Any], session: Session) -> None:
        if event.payload["remark"] == "gift" and not shop.mended:
            raise KeyError("wrapping_paper")
        session.execute(insert(Movement).values(event_id=event.id, number=event.payload["order"]))

    @payments.on("order.placed")
    def charge(event: Received[Any], session: Session) -> None:
        def call(key: str) -> str:
            if event.payload["remark"] == "slow bank" and not shop.mended:
                raise TimeoutError("the bank did not answer")
            return "paid"

        effects.call(event, "charge", call)

    return stock, payments
