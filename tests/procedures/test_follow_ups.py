"""Repairs of the consumer `stock`, whose handler requests the payment guide's payment from the consumer `billing`."""

from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest
from sqlalchemy.orm import Session

from pillarbox import Outbox, relay_for
from pillarbox.ops.status.diagnose import runbook
from services.waiting import wait_until
from tests.support.docs.payments import import_payment_guide
from tests.support.docs.procedures import Page
from tests.support.docs.workload import KEYS, Database, Workload, runs_on
from tests.support.servers.payment_server import Bank, payment_server

WARNING = "Their follow-up events, tasks and scheduled events are added again, with new IDs"
ORDER_IDS = range(2 * len(KEYS))


class Chain:
    """Each service has its own database. Each of the first two rounds of events stands for five orders."""

    def __init__(self, workload: Workload, database: Database, modules: dict[str, ModuleType], bank: Bank) -> None:
        self.workload, self.database, self._modules, self._bank = workload, database, modules, bank
        self.skipped_orders: set[int] = set()
        workload.inbox = workload.create_database().create_tables()
        workload.stock.add_follow_up = self._request_payment
        vars(modules["checkout"])["box"] = Outbox()  # The request belongs in the outbox of `stock`.
        with modules["shop"].SessionLocal.begin() as session:
            session.add_all(modules["models"].Order(id=order_id, total=17) for order_id in ORDER_IDS)

    def _request_payment(self, session: Session, key: str, number: int) -> None:
        if (order_id := number * len(KEYS) + KEYS.index(key)) not in self.skipped_orders:
            self._modules["checkout"].request_payment(session, SimpleNamespace(id=order_id, total=17))

    def place_orders(self) -> None:
        self.workload.add_round(rare=False)
        self.work()

    def work(self) -> None:
        self.workload.work()
        relay_for(self.workload.inbox.url, f"database+{self.database.url}").run(until_empty=True)
        with self._modules["billing"].billing.start():
            wait_until(lambda: self.count_handled_requests() == self._count("pillarbox_broker_message"), 60)

    def _count(self, table: str) -> int:
        return int(self.database.execute(f"SELECT COUNT(*) FROM {table}")[0][0])

    def count_handled_requests(self) -> int:
        return self._count("pillarbox_inbox_event")

    def assert_each_order_is_charged_once(self) -> None:
        charges = {order_id: self._bank.charges(str(order_id)) for order_id in ORDER_IDS}
        assert {order_id: len(found) for order_id, found in charges.items()} == dict.fromkeys(ORDER_IDS, 1)
        statuses = Counter(status for (status,) in self.database.execute("SELECT status FROM payments"))
        assert statuses == {"accepted": len(ORDER_IDS)}


@pytest.fixture
def chain(workload: Workload, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Chain]:
    database = workload.create_database()
    with (
        payment_server(idempotent=True) as bank,
        import_payment_guide(database.url, bank, tmp_path, monkeypatch) as modules,
    ):
        yield Chain(workload, database, modules, bank)


def reprocess(workload: Workload) -> None:
    page = Page("reprocess", workload, NAME=workload.stock.name, TIME="2000-01-01")
    page.says(WARNING)
    page.says("Undo the handler's writes")
    workload.inbox.execute("DELETE FROM ledger WHERE service = 'stock'")
    page.run("reprocess", "--yes", *workload.inbox_option)


@runs_on("rabbitmq", "database")
def test_reprocessing_repeats_the_requests_but_not_the_charges(workload: Workload, chain: Chain) -> None:
    chain.place_orders()
    chain.place_orders()

    reprocess(workload)
    chain.work()

    workload.assert_applied_once_in_order()
    chain.assert_each_order_is_charged_once()
    assert chain.count_handled_requests() == 2 * len(ORDER_IDS)


@runs_on("rabbitmq")
@pytest.mark.parametrize("restores_billing", [False, True])
def test_a_restore_repeats_the_requests_but_not_the_charges(
    workload: Workload, chain: Chain, restores_billing: bool
) -> None:
    chain.place_orders()
    restored = [workload.inbox, chain.database] if restores_billing else [workload.inbox]
    backups = [database.back_up() for database in restored]
    chain.place_orders()

    Page("restore", workload).says(WARNING)
    for database, backup in zip(restored, backups, strict=True):
        database.restore(backup)
    page = Page("restore", workload, NAME=workload.stock.name)  # `mail` lacks the same events, and gets them too.
    page.run("consume")
    page.reconcile_and_requeue()
    chain.work()

    workload.assert_applied_once_in_order()
    chain.assert_each_order_is_charged_once()
    assert chain.count_handled_requests() == len(ORDER_IDS) + (0 if restores_billing else len(KEYS))


@runs_on("database", "mysql+database")
def test_a_handler_that_skips_add_for_the_listed_events_adds_each_follow_up_once(
    workload: Workload, chain: Chain
) -> None:
    stock = workload.stock
    chain.place_orders()
    chain.place_orders()

    page = Page("follow-up-events", workload, NAME=stock.name, TIME="2000-01-01")
    query = page.read_command("SELECT")
    listed_ids = {event_id for (event_id,) in workload.inbox.execute(query)}
    page.says("skips `add` only for that list")
    event_ids = workload.outbox.execute("SELECT event_id FROM pillarbox_event ORDER BY id")
    chain.skipped_orders = {order_id for order_id, (event_id,) in enumerate(event_ids) if event_id in listed_ids}
    reprocess(workload)
    chain.work()

    chain.assert_each_order_is_charged_once()
    assert chain.count_handled_requests() == len(ORDER_IDS)
    assert sorted(workload.inbox.execute(query)) == sorted(event_ids)


@runs_on("rabbitmq")
def test_after_a_restore_a_handler_that_skips_add_for_the_paid_orders_adds_only_the_lost_follow_ups(
    workload: Workload, chain: Chain
) -> None:
    chain.work()
    backup = workload.inbox.back_up()
    chain.place_orders()
    workload.add_round(rare=False)
    workload.work()  # The requests of this round are still unpublished, so the restore loses them.
    workload.inbox.restore(backup)

    Page("follow-up-events", workload).says("such as the orders that have a payment")
    chain.skipped_orders = {order_id for (order_id,) in chain.database.execute("SELECT order_id FROM payments")}
    assert len(chain.skipped_orders) == len(KEYS)
    page = Page("restore", workload, NAME=workload.stock.name)
    page.run("consume")
    page.reconcile_and_requeue()
    chain.work()

    workload.assert_applied_once_in_order()
    chain.assert_each_order_is_charged_once()
    assert chain.count_handled_requests() == len(ORDER_IDS)


@pytest.mark.parametrize(
    "name", ["reprocess", "restore", "failover", "database-rewound", "consumer-missed-events", "consumer-shared"]
)
def test_a_runbook_that_runs_handlers_again_warns_before_its_first_step(name: str) -> None:
    introduction = " ".join(runbook(name).partition("\n1. ")[0].split())
    assert WARNING in introduction
    assert "`pillarbox runbook follow-up-events`" in introduction
