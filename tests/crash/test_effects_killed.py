"""A process that charges a payment over HTTP is killed at each fault point, and the provider's charges are counted.

An idempotent provider is called again with the same key. Any other provider needs a lookup by order number, or a
manual decision. Each of these policies charges once. The wrong policy charges twice, so the kills are well timed.
"""

from __future__ import annotations

import itertools
import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace

import pytest
from sqlalchemy import Engine, text

from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.migrations.install import install
from pillarbox.effects.calls import idempotency_key
from pillarbox.ops.repair.effects import Decision, in_doubt, resolve
from services.access import fresh_database
from services.waiting import wait_until
from tests.support.paths import ROOT
from tests.support.plugins.services_fixtures import require_server
from tests.support.programs.payment_process import EXIT_IN_DOUBT, Delivery
from tests.support.servers.payment_server import Bank, payment_server

pytestmark = pytest.mark.matrix("each_case")

IN_FLIGHT = "in flight"  # the provider has charged, but its response has not arrived
BEFORE = ["effect.before-start", "effect.started"]
CHARGED = [IN_FLIGHT, "effect.called"]
AFTER = ["effect.done", "consumer.after-handler", "consumer.after-commit"]
POINTS = [*BEFORE, *CHARGED, *AFTER]
_numbers = itertools.count(1)


class Billing:
    """The databases of a billing service, and the payment providers keyed by whether they are idempotent."""

    def __init__(self, database: str, effects: str, banks: dict[bool, Bank]) -> None:
        self.database, self.effects, self.banks = database, effects, banks

    def engine(self) -> Engine:
        return create_own_engine(self.effects)

    def paid(self, event_id: str) -> list[int]:
        engine = create_own_engine(self.database)
        with engine.connect() as connection:
            rows = connection.execute(text("SELECT receipt FROM paid WHERE event_id = :id"), {"id": event_id})
            receipts = [int(row[0]) for row in rows]
        engine.dispose()
        return receipts


@pytest.fixture(scope="module")
def processes() -> Iterator[Processes]:
    runner = Processes()
    yield runner
    runner.close()


@pytest.fixture(scope="module")
def banks() -> Iterator[dict[bool, Bank]]:
    with payment_server(idempotent=True) as idempotent, payment_server(idempotent=False) as not_idempotent:
        yield {True: idempotent, False: not_idempotent}


@pytest.fixture(scope="module")
def billing_on(
    request: pytest.FixtureRequest, banks: dict[bool, Bank], tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Callable[[str], Billing]]:
    """Return a function that creates one database per server on first use. On SQLite, effects get a separate file."""
    created: dict[str, Billing] = {}
    with ExitStack() as stack:

        def create(name: str) -> Billing:
            if name not in created:
                folder = tmp_path_factory.mktemp("billing")
                url = f"sqlite:///{folder / 'billing.db'}"
                if name != "sqlite":
                    url = stack.enter_context(fresh_database(require_server(request, name).url))
                effects = f"sqlite:///{folder / 'effects.db'}" if name == "sqlite" else url
                for database in {url, effects}:
                    engine = create_own_engine(database)
                    install(engine, ["inbox"])
                    engine.dispose()
                engine = create_own_engine(url)
                with engine.begin() as connection:
                    connection.execute(text("CREATE TABLE paid (event_id VARCHAR(100), receipt INTEGER)"))
                engine.dispose()
                created[name] = Billing(url, effects, banks)
            return created[name]

        yield create


CHOICES = [
    pytest.param("postgres", "same key", True, marks=pytest.mark.services),
    pytest.param("postgres", "lookup", False, marks=[pytest.mark.services, pytest.mark.long]),
    pytest.param("mysql", "lookup", False, marks=pytest.mark.services),
    pytest.param("sqlite", "same key", True, marks=pytest.mark.long),
]


@pytest.mark.parametrize("point", POINTS)
@pytest.mark.parametrize(("server", "choice", "idempotent"), CHOICES)
def test_payment_is_charged_once_wherever_the_process_is_killed(
    billing_on: Callable[[str], Billing], processes: Processes, server: str, choice: str, idempotent: bool, point: str
) -> None:
    billing, event_id = billing_on(server), f"order-{next(_numbers)}"
    bank = billing.banks[idempotent]
    delivery = Delivery(billing.database, billing.effects, bank.url, event_id, choice)
    processes.kill(delivery, point, bank)
    assert len(bank.charges(event_id)) == (0 if point in BEFORE else 1)
    assert processes.run(delivery) == 0
    assert len(bank.charges(event_id)) == 1
    assert billing.paid(event_id) == [bank.charges(event_id)[0]["id"]]
    assert processes.run(delivery) == 0  # a third time
    assert len(bank.charges(event_id)) == len(billing.paid(event_id)) == 1


@pytest.mark.matrix("once")
@pytest.mark.services
@pytest.mark.parametrize("server", ["postgres", "mysql"])
@pytest.mark.parametrize("point", ["effect.started", IN_FLIGHT])
def test_effect_in_doubt_waits_for_an_operator_and_resumes_after_the_decision(
    billing_on: Callable[[str], Billing], processes: Processes, server: str, point: str
) -> None:
    billing, event_id = billing_on(server), f"order-{next(_numbers)}"
    bank = billing.banks[False]
    delivery = Delivery(billing.database, billing.effects, bank.url, event_id, "ask")
    processes.kill(delivery, point, bank)
    assert [processes.run(delivery), processes.run(delivery)] == [EXIT_IN_DOUBT, EXIT_IN_DOUBT]
    charged = bank.charges(event_id)
    assert (len(charged), billing.paid(event_id)) == (0 if point in BEFORE else 1, [])
    engine, effect_id = billing.engine(), idempotency_key("billing", event_id, "charge")
    answer = json.dumps({"id": charged[0]["id"]}) if charged else None
    verdict = Decision("done" if charged else "not_done", "anna", "looked at the provider's page", answer)
    with engine.begin() as connection:
        assert effect_id in [effect.id for effect in in_doubt(connection)]
        resolve(connection, effect_id, verdict)
    engine.dispose()
    assert processes.run(delivery) == 0
    assert len(bank.charges(event_id)) == len(billing.paid(event_id)) == 1


@pytest.mark.services
@pytest.mark.parametrize("point", CHARGED)
@pytest.mark.long
def test_the_same_key_charges_twice_where_the_provider_ignores_it(
    billing_on: Callable[[str], Billing], processes: Processes, point: str
) -> None:
    """This is the documented risk of using `SAME_KEY` with a provider that is not idempotent."""
    billing, event_id = billing_on("postgres"), f"order-{next(_numbers)}"
    bank = billing.banks[False]
    delivery = Delivery(billing.database, billing.effects, bank.url, event_id, "same key")
    processes.kill(delivery, point, bank)
    assert processes.run(delivery) == 0
    assert len(bank.charges(event_id)) == 2


class Processes:
    """Runs each delivery in a process of its own."""

    def __init__(self) -> None:
        command = [sys.executable, "-m", "tests.support.programs.payment_process"]
        self._parent = subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def start(self, delivery: Delivery) -> int:
        """Start a process for the delivery and return its ID."""
        assert self._parent.stdin is not None
        self._parent.stdin.write(delivery.as_text() + "\n")
        self._parent.stdin.flush()
        return self._read_number()

    def wait(self) -> int:
        """Wait for the process and return its exit code."""
        return self._read_number()

    def run(self, delivery: Delivery) -> int:
        self.start(delivery)
        return self.wait()

    def kill(self, delivery: Delivery, point: str, bank: Bank) -> None:
        """Run the delivery and kill its process at ``point``."""
        held = point == IN_FLIGHT
        pid = self.start(replace(delivery, hold=held, kill_at="" if held else point))
        if held:
            wait_until(lambda: bank.charges(delivery.event_id), 30, "the charge")
            os.kill(pid, signal.SIGKILL)
        assert self.wait() == -signal.SIGKILL, f"the process never reached {point}"

    def close(self) -> None:
        self._parent.kill()
        self._parent.wait(10)
        for stream in (self._parent.stdin, self._parent.stdout):
            assert stream is not None
            stream.close()

    def _read_number(self) -> int:
        assert self._parent.stdout is not None
        return int(self._parent.stdout.readline())
