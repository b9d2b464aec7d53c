"""The payment guide's own code, with a real relay and consumer. The provider's ledger must agree with the database."""

import itertools
import multiprocessing
import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any, cast

import httpx
import pytest
from sqlalchemy import select, text

from pillarbox import Event, FailurePolicy, RetryPolicy, relay_for
from pillarbox.brokers.database.source import DatabaseSource
from pillarbox.core.consumer.consumer import runtime_of
from pillarbox.db import clock
from pillarbox.support import faultpoints
from services.access import fresh_database
from services.waiting import wait_until
from tests.support.docs.payments import import_payment_guide
from tests.support.plugins.services_fixtures import require_server
from tests.support.servers.payment_server import Bank, payment_server

pytestmark = [
    pytest.mark.services,
    pytest.mark.matrix("each_case"),
    pytest.mark.filterwarnings("error::pillarbox.errors.PillarboxWarning"),
]

WAIT = 60.0
_order_ids = itertools.count(1)


class Checkout:
    """One order in the guide's application."""

    def __init__(self, modules: dict[str, ModuleType], bank: Bank) -> None:
        self.shop, self.guide, self.bank = modules["shop"], modules["checkout"], bank
        self.models = modules["models"]
        self.id = next(_order_ids)
        with self.shop.SessionLocal.begin() as session:
            session.add(self.models.Order(id=self.id, total=17))
        self._call(self.guide.schedule_timeout)

    def _call(self, function: Callable[[Any, Any], None]) -> None:
        with self.shop.SessionLocal.begin() as session:
            function(session, session.get(self.models.Order, self.id))

    def request_payment(self, attempt: int = 1) -> None:
        self._call(partial(self.guide.request_payment, attempt=attempt))

    def cancel(self) -> None:
        self._call(lambda _, order: setattr(order, "status", "canceled"))

    def let_15_minutes_pass(self) -> None:
        with self.shop.engine.begin() as connection:
            own_events = f"SELECT id FROM pillarbox_event WHERE event_key = '{self.id}'"
            past = clock.after(connection, "-1")
            connection.execute(text(f"UPDATE pillarbox_parked SET due_at = {past} WHERE id IN ({own_events})"))

    def query(self, sql: str) -> list[Any]:
        with self.shop.engine.connect() as connection:
            return list(connection.scalars(text(sql), {"id": self.id, "key": str(self.id)}))

    def list_parked(self) -> list[str]:
        return self.query("SELECT event_type FROM pillarbox_inbox_parked ORDER BY key_position")

    def is_handled(self, event_type: str) -> bool:
        events = f"SELECT event_id FROM pillarbox_event WHERE event_key = :key AND event_type = '{event_type}'"
        handled = self.query("SELECT event_id FROM pillarbox_inbox_event WHERE consumer = 'billing'")
        return any(str(event_id) in handled for event_id in self.query(events))

    @contextmanager
    def running(self) -> Iterator[None]:
        with relay_for(self.shop.engine, "database").running(), self.guide.billing.start():
            yield

    def wait_for(self, event_type: str) -> None:
        wait_until(lambda: self.is_handled(event_type) and not self.list_parked(), WAIT, event_type)

    def run_until_killed(self, point: str) -> None:
        def run() -> None:
            self.shop.engine.dispose(close=False)
            self.shop.network.faults = ("kill" if point == "during the call" else "",)
            faultpoints.attach(lambda reached: os.kill(os.getpid(), signal.SIGKILL) if reached == point else None)
            self.guide.billing.run()

        relay_for(self.shop.engine, "database").run(until_empty=True)
        process = multiprocessing.get_context("fork").Process(target=run)
        process.start()
        process.join(WAIT)
        exit_code = process.exitcode
        process.kill()
        assert exit_code == -signal.SIGKILL

    def assert_result(self, status: str, payments: list[str]) -> None:
        payment = self.models.Payment
        with self.shop.SessionLocal() as session:
            rows = session.scalars(select(payment).filter_by(order_id=self.id).order_by(payment.id)).all()
        assert self.query("SELECT status FROM orders WHERE id = :id") == [status]
        assert [row.status for row in rows] == payments
        ledger = [(charge["id"], len(self.bank.refunds(charge["id"]))) for charge in self.bank.charges(str(self.id))]
        assert ledger == [(int(row.receipt), row.status == "refunded") for row in rows if row.receipt]
        types = self.query("SELECT event_type FROM pillarbox_event WHERE event_key = :key ORDER BY id")
        follow_ups = [name for name in types if name not in ("order.expired", "payment.requested")]
        assert follow_ups == [f"payment.{name}".replace("refunded", "unwanted") for name in payments]


@pytest.fixture(scope="module")
def bank() -> Iterator[Bank]:
    with payment_server(idempotent=True) as server:
        yield server


@pytest.fixture(scope="module", params=["postgres", "mysql"])
def database(request: pytest.FixtureRequest) -> Iterator[str]:
    with fresh_database(require_server(request, request.param).url) as url:
        yield url


@pytest.fixture(params=["with a session", "slow form"])
def checkout(
    request: pytest.FixtureRequest, database: str, bank: Bank, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Checkout]:
    """Import the guide's files. Only the leases and the delays between retries are shorter than by default."""
    monkeypatch.setenv("PILLARBOX_CONSUMER__LEASE", "2")
    monkeypatch.setitem(DatabaseSource.__init__.__kwdefaults__ or {}, "lease", 1.0)
    monkeypatch.setattr("pillarbox.brokers.database.source._LEASE_MARGIN", 0.2)
    with import_payment_guide(database, bank, tmp_path, monkeypatch, slow_form=request.param == "slow form") as modules:
        retry = RetryPolicy(base=0.05, cap=0.1, max_attempts=10_000)
        runtime_of(modules["billing"].billing).failures = FailurePolicy(retry=retry)
        yield Checkout(modules, bank)


@pytest.mark.parametrize(
    "point",
    [
        "effect.started",
        "during the call",
        pytest.param("effect.done", marks=pytest.mark.long),
        "consumer.after-handler",
    ],
)
def test_a_killed_handler_charges_saves_and_announces_once(checkout: Checkout, point: str) -> None:
    checkout.request_payment()
    checkout.run_until_killed(point)
    with checkout.running():
        checkout.wait_for("payment.requested")
    checkout.assert_result("paid", ["accepted"])


def test_a_decline_is_saved_and_a_second_successful_payment_is_refunded(checkout: Checkout) -> None:
    checkout.shop.network.faults = ("decline", "")
    for attempt in (1, 2, 3):
        checkout.request_payment(attempt)
    with checkout.running():
        checkout.wait_for("payment.unwanted")
    checkout.assert_result("paid", ["declined", "accepted", "refunded"])


def test_a_second_request_for_a_payment_or_a_refund_calls_nothing(checkout: Checkout) -> None:
    network = checkout.shop.network
    network.faults = ("decline", "")
    for attempt in (1, 1, 2, 2, 3):
        checkout.request_payment(attempt)
    with checkout.running():
        checkout.wait_for("payment.unwanted")
        checkout.assert_result("paid", ["declined", "accepted", "refunded"])

        network.faults = ("down",)  # A provider forgets its keys after some time, so it must not be asked again.
        with checkout.shop.SessionLocal.begin() as session:
            unwanted = Event({"payment_id": f"order-{checkout.id}-3"}, type="payment.unwanted", key=str(checkout.id))
            checkout.shop.box.add(session, unwanted, to="orders")
        checkout.request_payment(2)
        wait_until(lambda: checkout.guide.billing.stats.applied == 8, WAIT)
    assert [len(checkout.bank.refunds(charge["id"])) for charge in checkout.bank.charges(str(checkout.id))] == [0, 1]


def test_two_requests_for_a_payment_that_run_at_once_charge_once(
    checkout: Checkout, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, both_are_calling = checkout.shop, threading.Barrier(2, timeout=WAIT)
    send = shop.network.handle_request

    def send_together(request: httpx.Request) -> httpx.Response:
        both_are_calling.wait()
        return cast("httpx.Response", send(request))

    monkeypatch.setattr(shop.network, "handle_request", send_together)
    checkout.request_payment()
    with shop.SessionLocal.begin() as session:
        payload = {"payment_id": f"order-{checkout.id}-1", "order_id": checkout.id, "amount": 17}
        shop.box.add(session, Event(payload, type="payment.requested", key="another key"), to="orders")
    with checkout.running():
        wait_until(lambda: checkout.guide.billing.stats.applied == 2, WAIT)
    checkout.assert_result("paid", ["accepted"])


def test_a_retry_refunds_an_order_that_was_canceled_after_the_charge(checkout: Checkout) -> None:
    checkout.shop.network.faults = ("timeout", "down")
    checkout.request_payment()
    with checkout.running():
        wait_until(checkout.list_parked, WAIT)
        checkout.cancel()
        checkout.shop.network.faults = ("", "timeout", "down", "")  # The refund fails twice too.
        checkout.wait_for("payment.unwanted")
    checkout.assert_result("canceled", ["refunded"])


def test_the_timeout_waits_for_a_failing_payment(checkout: Checkout) -> None:
    checkout.shop.network.faults = ("timeout", "down")
    checkout.request_payment()
    with checkout.running():
        wait_until(checkout.list_parked, WAIT)
        checkout.let_15_minutes_pass()
        wait_until(lambda: "order.expired" in checkout.list_parked() or checkout.is_handled("order.expired"), WAIT)
        checkout.shop.network.faults = ("",)
        checkout.wait_for("order.expired")
    checkout.assert_result("paid", ["accepted"])


def test_a_payment_after_the_timeout_is_refunded(checkout: Checkout) -> None:
    checkout.let_15_minutes_pass()
    with checkout.running():
        checkout.wait_for("order.expired")
        checkout.request_payment()
        checkout.wait_for("payment.unwanted")
    checkout.assert_result("canceled", ["refunded"])
