"""``pillarbox demo --dashboard``: a shop with staged incidents, which the user resolves in the dashboard."""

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

from pillarbox import Consumer, FailurePolicy, Outbox, Received
from pillarbox.core.outbox.drafts import Routes
from pillarbox.db.migrations.install import install
from pillarbox.effects import Effects
from pillarbox.events.event import Event
from pillarbox.ops.dashboard import DashboardOptions, User
from pillarbox.ops.dashboard.standalone import serving
from pillarbox.ops.status.monitor import acknowledge
from pillarbox.support.config import Config
from pillarbox.support.config.retry import RetryPolicy
from pillarbox.support.listen_address import ListenAddress
from pillarbox.support.text.logs import get_logger
from pillarbox_lab.demo.comparison import Environment, demo_environment
from pillarbox_lab.demo.options import DemoOptions
from pillarbox_lab.demo.servers import create_demo_engine
from pillarbox_lab.demo.services import PlacedOrder, StockReservation
from pillarbox_lab.isolated_consumer import IsolatedConsumer
from pillarbox_lab.processes import Process
from pillarbox_lab.sandboxes.reservations import temporary_folder

_ROUTES: Final[Routes] = {
    "order.placed": "orders",
    "invoice.issued": "billing",
    "invoice.paid": "billing",
    "review.asked": "mail",
}
_MAX_RECORD_BYTES: Final = 16_384
# The comments that a fictional colleague leaves on the problems in the dashboard, by the ID of the problem.
_COLLEAGUE_COMMENTS: Final = {
    "dead-letters": "I raised the limit: please replay",
    "consumer-dead-letters": "The handler is fixed: please replay",
    "effects-in-doubt": "The bank says that it charged nothing",
}


class Shop:
    """Places orders on the calling thread, and starts and kills two relay processes."""

    def __init__(self, environment: Environment) -> None:
        self._environment = environment
        self._engine = environment.shop
        self._outbox = Outbox(bind=self._engine, routes=_ROUTES)
        self._numbers = count(10_001)
        self._relays: list[Process] = []
        self.fixed = False  # whether the causes of the staged incidents have been removed

    def play(self, say: Callable[[str], None]) -> None:
        """Stage the incidents during the first two minutes, then keep taking orders for an hour."""
        say("The shop takes orders, two relays publish their events, and two consumers apply them. Ctrl-C stops it.")
        say("Watch this terminal: it reports each incident, and tells you when to act (in about 80 seconds).")
        self.take_orders(seconds=20)
        say("Some invoices are too large for the broker, a handler has a bug, and a payment request times out.")
        self.issue_large_invoices()
        self.place_failing_orders()
        self.take_orders(seconds=30)
        say("Both relays are killed with SIGKILL. New ones will start in 25 seconds.")
        self.kill_relays()
        self.take_orders(seconds=25)
        say("New relays start, the broker's limit is raised, and the handler is fixed. Now use the dashboard.")
        say("The bank confirms that the payment that timed out was not made.")
        self.fixed = True
        self.start_relays()
        with self._engine.begin() as connection:
            for problem_id, comment in _COLLEAGUE_COMMENTS.items():
                acknowledge(connection, problem_id, by="Bo", reason=comment)

        self.take_orders(seconds=3_500)

    def warm_up(self, stock: Engine) -> None:
        """Wait up to a minute until one order has been applied, so that the dashboard opens on a working shop."""
        self._place_order()
        for _ in range(300):
            with stock.connect() as connection:
                if connection.scalar(select(StockReservation.id).limit(1)):
                    return
            time.sleep(0.2)

    def take_orders(self, seconds: float) -> None:
        """Place about five orders a second."""
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            self._place_order()
            time.sleep(0.2 + 0.06 * math.sin(time.monotonic() / 50))  # vary the rate, so that the charts are not flat

    def issue_large_invoices(self) -> None:
        for pages in range(20, 26):
            self._place_order(pdf="JVBERi0xLjcK" * 100 * pages)  # Base64 text that exceeds _MAX_RECORD_BYTES

    def place_failing_orders(self) -> None:
        """Place three orders that fail in the stock handler, and one whose payment times out."""
        for remark in ("gift", "gift", "gift", "slow bank"):
            self._place_order(remark=remark)

    def start_relays(self) -> None:
        publisher_options = None if self.fixed else {"max_record_bytes": _MAX_RECORD_BYTES}
        task = {**self._environment.task, "publisher": publisher_options}
        launcher = self._environment.launcher
        self._relays = [
            launcher.start("relay", task, log=launcher.log_path_for("demo"), report_points=False) for _ in range(2)
        ]

    def kill_relays(self) -> None:
        for relay in self._relays:
            relay.kill()

    def _place_order(self, remark: str = "", pdf: str = "") -> None:
        number = next(self._numbers)
        order = {"order": number, "total": f"{number % 90 + 9}.90", "email": "ann@example.org", "remark": remark}
        with self._engine.begin() as connection:

            def add(event_type: str, at: datetime | None = None, **fields: str) -> str:
                event = Event(order | fields, type=event_type, aggregate=("order", number))
                return str(self._outbox.add(connection, event, available_at=at).id)

            connection.execute(
                insert(PlacedOrder).values(number=number, total=order["total"], event_id=add("order.placed"))
            )
            add("invoice.issued", pdf=pdf)
            add("invoice.paid")
            if number % 50 == 1:
                add("review.asked", datetime.now(UTC) + timedelta(hours=2))


@contextmanager
def running_shop(options: DemoOptions, announce: Callable[[str], None]) -> Iterator[Shop]:
    """Start the shop, its consumers and the dashboard. `announce` is called with the dashboard's login links."""
    with demo_environment(options) as environment, temporary_folder("demo") as folder, ExitStack() as stack:
        # `Effects` records calls to external services, such as the bank, while the handler's transaction is still open.
        # SQLite allows only one writer at a time, so these records need their own file.
        effects_url = f"sqlite:///{folder / 'effects.db'}"
        effects = create_demo_engine(effects_url)
        stack.callback(effects.dispose)
        install(effects, parts=("inbox",))
        get_logger("pillarbox.consumer").addHandler(logging.NullHandler())  # the dashboard shows the failures
        shop = Shop(environment)
        broker_url = environment.broker.url
        shop.start_relays()
        for consumer in _consumers(shop, environment.stock, Effects("payments", effects), broker_url):
            stack.enter_context(consumer.start(60))

        shop.warm_up(environment.stock)
        config = Config(database=environment.task["shop_url"], broker=broker_url)
        dashboard_options = DashboardOptions("shop", inboxes=(environment.task["stock_url"], effects_url))
        with serving(
            {"shop": config}, dashboard_options, User("Ann", "operator"), ListenAddress("127.0.0.1", 0), announce
        ):
            yield shop


def _consumers(shop: Shop, engine: Engine, effects: Effects, broker: str) -> tuple[Consumer, Consumer]:
    stock, payments = (
        IsolatedConsumer(
            name,
            database=engine,
            broker=broker,
            sources=sources,
            failures=FailurePolicy(retry=RetryPolicy(base=0.1, cap=0.1, max_attempts=3)),
        )
        for name, sources in (("stock", ["orders"]), ("payments", ["orders", "billing"]))
    )

    @stock.on("order.placed")
    def reserve_stock(event: Received[Any], session: Session) -> None:
        if event.payload["remark"] == "gift" and not shop.fixed:
            raise KeyError("wrapping_paper")
        session.execute(insert(StockReservation).values(event_id=event.id, number=event.payload["order"]))

    @payments.on("order.placed")
    def charge(event: Received[Any], session: Session) -> None:
        def call(key: str) -> str:
            if event.payload["remark"] == "slow bank" and not shop.fixed:
                raise TimeoutError("the bank did not answer")
            return "paid"

        effects.call(event, "charge", call)

    @payments.on("invoice.issued")
    @payments.on("invoice.paid")
    def file_invoice(event: Received[Any]) -> None:
        """Do nothing. Without a consumer, the dashboard would report that nobody reads the invoices."""

    return stock, payments
