"""The payment guide's two services, each with its own database, relay and consumer."""

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import httpx
import pytest
from sqlalchemy import Engine, NullPool, create_engine, text

from pillarbox import Event, FailurePolicy, Pillarbox, RetryPolicy, relay_for
from pillarbox.core.consumer.consumer import runtime_of
from pillarbox.db import clock
from services.access import fresh_database
from services.waiting import wait_until
from tests.support.docs.payments import import_payment_guide
from tests.support.extra_packages import install_packages
from tests.support.outbox.shop import open_async_engine
from tests.support.plugins.services_fixtures import require_server
from tests.support.servers.payment_server import Bank, payment_server

pytestmark = [pytest.mark.services, pytest.mark.matrix("each_case")]

WAIT = 60.0


def read_column(engine: Engine, sql: str) -> list[Any]:
    with engine.connect() as connection:
        return list(connection.scalars(text(sql)))


class Services:
    """Both services, with one order. The order service's database is the broker."""

    def __init__(self, modules: dict[str, ModuleType], bank: Bank, payments_url: str, folder: Path) -> None:
        self.shop = modules["shop"]
        self.bank = bank
        self.orders = self.shop.engine
        self.payments = create_engine(payments_url, poolclass=NullPool)
        self._guide = modules["checkout"]
        self._broker = f"database+{self.orders.url.render_as_string(hide_password=False)}"

        box = Pillarbox(open_async_engine(payments_url.replace("pymysql", "asyncmy")), broker=self._broker)
        box.install()
        modules["models"].Payment.__table__.create(self.payments)
        provider = httpx.AsyncClient(base_url=bank.url, transport=httpx.MockTransport(self._forward))

        self.checkout = self._run_file(folder / "order_service.py", self.shop)["checkout"]
        payment_shop = SimpleNamespace(box=box, provider=provider)
        self.billing = self._run_file(folder / "payment_service.py", payment_shop)["billing"]
        runtime_of(self.billing).failures = FailurePolicy(retry=RetryPolicy(base=0.05, cap=0.1, max_attempts=10_000))

        with self.shop.SessionLocal.begin() as session:
            order = modules["models"].Order(id=1, total=17)
            session.add(order)
            self._guide.schedule_timeout(session, order)

    def _run_file(self, path: Path, shop: Any) -> dict[str, Any]:
        names: dict[str, Any] = {}
        with pytest.MonkeyPatch.context() as patch:
            patch.setitem(sys.modules, "shop", shop)
            exec(path.read_text(), names)
        return names

    def _forward(self, request: httpx.Request) -> httpx.Response:
        response = self.shop.network.handle_request(request)
        return httpx.Response(response.status_code, content=response.content)

    @contextmanager
    def running(self) -> Iterator[None]:
        with (
            relay_for(self.orders, "database").running(),
            relay_for(self.payments, self._broker).running(),
            self.checkout.start(),
            self.billing.start(),
        ):
            yield

    def request_payment(self, attempt: int = 1) -> None:
        with self.shop.SessionLocal.begin() as session:
            self._guide.request_payment(session, SimpleNamespace(id=1, total=17), attempt)

    def let_15_minutes_pass(self) -> None:
        with self.orders.begin() as connection:
            connection.execute(text(f"UPDATE pillarbox_parked SET due_at = {clock.after(connection, '-1')}"))

    def list_parked(self) -> list[str]:
        return read_column(self.payments, "SELECT event_type FROM pillarbox_inbox_parked")

    def assert_result(self, *, order: str, payments: list[str], refunds: list[int]) -> None:
        """Compare both databases with the provider's ledger. `refunds` has one number for each charge."""
        assert read_column(self.orders, "SELECT status FROM orders") == [order]
        assert read_column(self.payments, "SELECT status FROM payments ORDER BY id") == payments
        assert [len(self.bank.refunds(charge["id"])) for charge in self.bank.charges("1")] == refunds

        added_types = read_column(self.orders, "SELECT event_type FROM pillarbox_event")
        assert added_types.count("payment.unwanted") == sum(refunds)


@pytest.fixture(params=["postgres", "mysql"])
def both(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Services]:
    server = require_server(request, request.param).url
    monkeypatch.setattr(sys, "path", [*sys.path, str(install_packages("recipes"))])

    with ExitStack() as stack:
        orders_url = stack.enter_context(fresh_database(server))
        payments_url = stack.enter_context(fresh_database(server))
        bank = stack.enter_context(payment_server(idempotent=True))
        modules = stack.enter_context(import_payment_guide(orders_url, bank, tmp_path, monkeypatch))
        yield Services(modules, bank, payments_url, tmp_path)


def test_an_outage_that_outlasts_the_timer_cancels_nothing(both: Services) -> None:
    both.shop.network.faults = ("timeout", "down")
    both.request_payment()

    with both.running():
        wait_until(both.list_parked, WAIT)
        both.let_15_minutes_pass()
        wait_until(lambda: "order.expired" in both.list_parked() or both.checkout.stats.applied, WAIT)
        both.shop.network.faults = ("",)
        wait_until(lambda: both.checkout.stats.applied == 2, WAIT)

    both.assert_result(order="paid", payments=["accepted"], refunds=[0])


def test_a_repeated_request_or_acceptance_changes_nothing(both: Services) -> None:
    both.shop.network.faults = ("decline", "")
    for attempt in (1, 1, 2, 2):
        both.request_payment(attempt)

    with both.running():
        wait_until(lambda: both.billing.stats.applied == 4, WAIT)
        with both.payments.begin() as connection:
            payload = {"order_id": 1, "payment_id": "order-1-2"}
            accepted = Event(payload, type="payment.accepted", aggregate=("order", 1))
            both.shop.box.add(connection, accepted, to="payments")
        wait_until(lambda: both.checkout.stats.applied == 2, WAIT)

    both.assert_result(order="paid", payments=["declined", "accepted"], refunds=[0])


def test_a_payment_after_the_timeout_is_refunded_once(both: Services) -> None:
    both.shop.network.faults = ("", "timeout", "down", "")  # The refund fails twice.
    both.let_15_minutes_pass()

    with both.running():
        wait_until(lambda: both.checkout.stats.applied == 1, WAIT)
        both.request_payment()
        wait_until(lambda: both.billing.stats.applied == 3, WAIT)

    both.assert_result(order="canceled", payments=["refunded"], refunds=[1])


def test_a_429_leaves_nothing_in_doubt_and_is_retried(both: Services) -> None:
    both.shop.network.faults = ("busy",)
    both.request_payment()

    with both.running():
        states = "SELECT state FROM pillarbox_inbox_effect WHERE state <> 'started'"
        assert wait_until(lambda: read_column(both.payments, states), WAIT) == ["not_done"]
        both.shop.network.faults = ("",)
        wait_until(lambda: both.checkout.stats.applied == 1, WAIT)

    both.assert_result(order="paid", payments=["accepted"], refunds=[0])
