"""The operator's tools give true answers about two services that send events to each other."""

import re
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from unittest.mock import patch
from uuid import uuid4

import pytest
from sqlalchemy.orm import Session
from starlette.testclient import TestClient

from pillarbox import Consumer, Event, Outbox, Received, install, relay_for
from pillarbox.core.inbox.sql import heartbeats
from pillarbox.ops.dashboard import Dashboard
from pillarbox.ops.status.wiring import open_monitor
from pillarbox.support.config import Config
from services.access import fresh_database, unique
from services.waiting import wait_until
from tests.support.cli.processes import Inline
from tests.support.cli.several_outboxes import write_settings
from tests.support.cli.shop import Shop, parked_event
from tests.support.ops.dashboard import SECRET, DashboardPage, login
from tests.support.servers.rabbitmq_management import with_api

DOWN = "mysql://user@127.0.0.1:1/shop"

on_servers = pytest.mark.parametrize(
    "services",
    [
        pytest.param("mysql+kafka", marks=[pytest.mark.services, pytest.mark.kafka]),
        pytest.param("postgres+rabbitmq", marks=[pytest.mark.services, pytest.mark.long]),
    ],
    indirect=True,
)


class Services:
    """The payment service's `billing` answers each order. The order service's `checkout` handles both kinds of event.

    Attributes:
        handled: The IDs of the events that `checkout` has handled.
    """

    def __init__(self, orders: Shop, payments: Shop, topics: list[str]) -> None:
        self.orders = orders
        self.payments = payments
        self.topics = topics
        self.billing = unique("billing")
        self.checkout = unique("checkout")
        self.handled: list[str] = []

    def work(self, until_handled: int) -> None:
        broker = self.orders.broker
        billing = Consumer(self.billing, database=self.payments.database, broker=broker, sources=self.topics[:1])
        checkout = Consumer(self.checkout, database=self.orders.database, broker=broker, sources=self.topics)

        @billing.on("order.created")
        def pay(event: Received, session: Session) -> None:
            Outbox().add(session, Event({}, type="payment.accepted", key=event.key), to=self.topics[1])

        @checkout.on("order.created")
        @checkout.on("payment.accepted")
        def record(event: Received) -> None:
            self.handled.append(str(event.id))

        with billing.start(), checkout.start():
            relay_for(self.orders.database, broker).run(until_empty=True)
            wait_until(lambda: len(list_event_ids(self.payments)) == 3)
            relay_for(self.payments.database, broker).run(until_empty=True)
            wait_until(lambda: len(self.handled) == until_handled)


def list_event_ids(shop: Shop) -> list[str]:
    return [str(event_id) for (event_id,) in shop.rows("SELECT event_id FROM pillarbox_event ORDER BY id")]


def consume_one_order(shop: Shop, name: str) -> None:
    consumer = Consumer(name, database=shop.database, broker=shop.broker, sources=["orders"])
    consumer.on("order.created")(lambda event: None)
    with consumer.start():
        wait_until(lambda: consumer.stats.applied)


@pytest.fixture
def services(request: pytest.FixtureRequest, inline: Inline, tmp_path: Path) -> Iterator[Services]:
    """Return two configured services that have handled three orders and their payments."""
    topics = ["orders", "payments"]
    databases = [f"sqlite:///{tmp_path / name}.db" for name in topics]
    broker = f"database+sqlite:///{tmp_path / 'log.db'}"
    with ExitStack() as stack:
        if hasattr(request, "param"):
            database, broker = (request.getfixturevalue(f"{name}_url") for name in request.param.split("+"))
            databases = [database, stack.enter_context(fresh_database(database))]
        if broker.startswith("kafka"):
            topics = [request.getfixturevalue("make_topic")(1) for _ in topics]
        elif broker.startswith("amqp"):
            broker = with_api(broker)

        orders, payments = (Shop.create(url, broker) for url in databases)
        write_settings(inline.folder, orders=orders, payments=payments)
        orders.add_events(3, to=topics[0])
        services = Services(orders, payments, topics)
        services.work(until_handled=6)
        yield services


@pytest.mark.long
@on_servers
def test_the_commands_read_the_other_services_inbox(services: Services, inline: Inline) -> None:
    events = inline.run("find", "--key", "1", "--json").json["events"]
    assert {event["event_type"]: event["in_consumers"] for event in events} == {
        "order.created": {services.billing: "HANDLED", services.checkout: "HANDLED"},
        "payment.accepted": {services.checkout: "HANDLED"},
    }

    payment = list_event_ids(services.payments)[0]
    for command in ("find", "trace"):
        result = inline.run(command, payment, "--outbox", "payments", "--json")
        assert (result.code, services.checkout in result.out) == (0, True), result.out

    assert "no heartbeat found" not in inline.run("status").out


def test_a_consumer_of_both_outboxes_is_reported_once(services: Services, inline: Inline) -> None:
    services.payments.park(parked_event("e1", "1", "LookupError"), consumer=services.billing)
    services.payments.park(parked_event("e2", "2", "LookupError", source="audit"), consumer="unrelated")
    title = f"Consumer '{services.billing}' has 1 dead letter"

    selected = inline.run("status", "--json", "--outbox", "orders")
    together = inline.run("status", "--json")

    assert (title in selected.out, selected.json["dead_letters"]) == (True, 1)
    assert together.out.count(title) == 1
    totals = {entry["outbox"]: entry["result"]["dead_letters"] for entry in together.json["outboxes"]}
    assert totals == {"orders": 0, "payments": 2}


def test_tenants_with_the_same_consumer_name_are_kept_apart(inline: Inline, tmp_path: Path) -> None:
    tenants = {name: Shop.create(f"sqlite:///{tmp_path / name}.db", "database") for name in "ab"}
    write_settings(inline.folder, **tenants)
    for tenant in tenants.values():
        tenant.add_events(1)
        relay_for(tenant.database, tenant.broker).run(until_empty=True)
        for name in ("stock", "mail"):
            consume_one_order(tenant, name)
        # A consumer without heartbeats makes `status` search the other database.
        tenant.execute("DELETE FROM pillarbox_inbox_consumer WHERE consumer = 'mail'")
    tenants["b"].park(parked_event("e1", "1", "LookupError"))

    assert inline.run("status", "--json", "--outbox", "a").json["dead_letters"] == 0
    assert inline.run("trace", list_event_ids(tenants["a"])[0], "--outbox", "a").code == 0


def test_the_outboxes_share_their_search_for_consumers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pillarbox.ops.status.other_inboxes.CACHE_SECONDS", 3_600)
    shards = [Shop.create(f"sqlite:///{tmp_path / name}.db", "") for name in "abcd"]
    for shard in shards:
        shard.add_events(1)
    configs = {name: Config(database=shard.database) for name, shard in zip("abcd", shards, strict=True)}

    with ExitStack() as stack, patch.object(heartbeats, "read", wraps=heartbeats.read) as read:
        for config in configs.values():
            stack.enter_context(open_monitor(config, configured=configs)).status()

    assert read.call_count == 2 * len(shards)  # once for the shard itself, and once for all the others


def test_an_unavailable_database_fails_a_status_only_if_a_consumer_may_be_in_it(
    services: Services, inline: Inline
) -> None:
    down = Shop(DOWN, services.orders.broker)
    write_settings(inline.folder, orders=services.orders, payments=services.payments, down=down)
    assert inline.run("status", "--outbox", "orders").code == 0

    write_settings(inline.folder, orders=services.orders, payments=down)
    result = inline.run("status", "--outbox", "orders", "--json")
    assert (result.code, result.json["dead_letters"]) == (1, None)

    found = inline.run("find", "--key", "1", "--outbox", "orders", "--json")
    assert (found.code, len(found.json["events"])) == (4, 1)


def test_the_preview_of_requeue_reads_the_other_services_inbox(services: Services, inline: Inline) -> None:
    services.orders.execute("DELETE FROM pillarbox_inbox_event")
    consumers = [f"--consumer={services.checkout}={topic}" for topic in services.topics]
    inline.run("reconcile", *consumers, "--grace", "0", "--out", "again.jsonl")

    inline.run("requeue", "--include-unapplied", "--file", "again.jsonl", "--dry-run").assert_stderr(
        f"{services.billing}: gets 3 events; 0 without an inbox record",
        f"{services.checkout}: gets 6 events; 6 without an inbox record",
    )


def test_the_dashboard_reads_the_other_services_inbox(services: Services, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("WAIT_SECONDS", "SHORT_WAIT_SECONDS"):
        monkeypatch.setattr(f"pillarbox.ops.dashboard.cache.{name}", 60)
    services.payments.park(parked_event("e1", "1", "LookupError"), consumer=services.billing)
    tenant = Shop.create(services.orders.database.replace("orders.db", "tenant.db"), services.orders.broker)
    tenant.park(parked_event("e2", "2", "LookupError"), consumer="unrelated")
    databases = {"orders": services.orders.database, "payments": services.payments.database, "tenant": tenant.database}

    with closing(Dashboard(databases, broker=services.orders.broker, login=login, secret=SECRET)) as application:
        client = TestClient(application, headers={"x-user": "ann"})
        page = DashboardPage(client, client.get("/"))

        assert len(re.findall(rf"{services.billing}\S* has 1 dead letter", page.text)) == 1
        page.go("/payments/events").assert_text(f"handled by {services.checkout}")
        page.go("/orders/").click("Review and replay").assert_text("1 failed event", services.billing)


@on_servers
@pytest.mark.long
def test_reconcile_says_first_that_ghosts_may_be_another_services_events(services: Services, inline: Inline) -> None:
    alone = " ".join(
        inline.run("reconcile", "--database", services.orders.database, env=services.orders.env).out.split()
    )

    assert alone.startswith("3 discrepancies. The ghosts below may be valid events of another service.")
    assert "Do not undo or repeat anything until then" in alone
    assert inline.run("reconcile", "--json").json["balanced"]

    for table in ("pillarbox_receipt", "pillarbox_event"):  # A restore loses the last payment.
        services.payments.execute(f"DELETE FROM {table} WHERE id = 3")
    assert inline.run("reconcile", "--json").json["found"] == {"ghost": 1}


@pytest.mark.long
def test_reprocess_finds_the_events_of_both_services(services: Services, inline: Inline) -> None:
    handled = sorted(services.handled)

    assert inline.run("reprocess", services.checkout, "--since", "1h", "--yes", "--json").json["events"] == 6

    services.work(until_handled=12)
    assert sorted(services.handled[6:]) == handled


def run_on_orders_alone(services: Services, inline: Inline, *arguments: str) -> str:
    result = inline.run(*arguments, "--database", services.orders.database, env=services.orders.env)
    return " ".join(result.out.split())


def test_reconcile_warns_before_it_advises_a_requeue_for_an_unknown_consumer(
    services: Services, inline: Inline
) -> None:
    command = ("reconcile", "--grace", "0", "--consumer", f"{services.billing}=orders")

    alone = run_on_orders_alone(services, inline, *command)
    with_inbox = run_on_orders_alone(services, inline, *command, "--inbox", services.payments.database)

    assert alone.startswith(f"3 discrepancies. No inbox that was read knows {services.billing}")
    assert "next: check that the consumer's database was read" in alone
    assert with_inbox.startswith("No discrepancy was found")


def test_reconcile_does_not_repeat_a_hint_that_was_followed(services: Services, inline: Inline) -> None:
    options = ("--database", services.payments.database, "--consumer", f"{services.billing}=orders")

    text = " ".join(inline.run("reconcile", *options, env=services.payments.env).out.split())

    assert "pass --consumer" not in text
    assert "published nothing for it to orders" in text


def test_reconcile_finds_a_consumer_before_its_first_success(services: Services, inline: Inline) -> None:
    services.payments.execute("DELETE FROM pillarbox_inbox_event")
    for key, event_id in enumerate(list_event_ids(services.orders)):
        services.payments.park(parked_event(event_id, str(key), "LookupError"), consumer=services.billing)

    report = inline.run("reconcile", "--grace", "0", "--json").json

    assert report["found"] == {"consumer_dead_letter": 3}
    assert report["unchecked"] == []
    assert services.billing in report["consumers"]


def test_the_total_row_does_not_count_unknown_as_zero(services: Services, inline: Inline) -> None:
    services.orders.park(parked_event("e1", "1", "LookupError"), consumer=services.checkout)

    assert "total 0 unknown unknown 1+ " in run_on_orders_alone(services, inline, "status")
    assert "total 0 0 0 1 " in run_on_orders_alone(services, inline, "status", "--inbox", services.payments.database)


@pytest.fixture
def stock(inline: Inline, tmp_path: Path) -> Shop:
    """Return a configured service with only an inbox. It has handled an event of a service with only an outbox."""
    broker = f"database+sqlite:///{tmp_path / 'log.db'}"
    orders = Shop.create(f"sqlite:///{tmp_path / 'orders.db'}", broker)
    for (table,) in orders.rows("SELECT name FROM sqlite_master WHERE type = 'table' AND name LIKE 'pillarbox_inbox%'"):
        orders.execute(f"DROP TABLE {table}")
    stock = Shop(f"sqlite:///{tmp_path / 'stock.db'}", broker)
    install(stock.database, ["inbox"])
    write_settings(inline.folder, orders=orders, stock=stock)

    orders.add_events(1)
    relay_for(orders.database, broker).run(until_empty=True)
    consume_one_order(stock, "stock")
    return stock


def test_an_event_that_an_inbox_only_service_lost_is_found_and_requeued(stock: Shop, inline: Inline) -> None:
    assert inline.run("reconcile").code == 0
    inline.run("reconcile", "--outbox", "stock").assert_stderr("only an inbox")
    stock.execute(f"UPDATE pillarbox_inbox_event SET event_id = '{uuid4()}'")

    options = ("--outbox", "orders", "--consumer", "stock=orders", "--grace", "0", "--out", "found")
    assert inline.run("reconcile", *options, "--json").json["found"] == {"behind": 1, "ghost": 1}

    for option in ("--dry-run", "--yes"):
        assert inline.run("requeue", "--include-unapplied", "--file", "found", option).code == 0
    assert inline.run("relay", "--outbox", "orders", "--until-empty").code == 0
    consume_one_order(stock, "stock")


@pytest.mark.matrix("once")
@pytest.mark.parametrize("option", ["--dry-run", "--until-done"])
def test_prune_names_the_option_for_an_inbox_only_service(stock: Shop, inline: Inline, option: str) -> None:
    alone = inline.run("prune", option, "--outbox", "stock")

    assert (alone.code, "--part inbox" in alone.out) == (2, True)
    assert inline.run("prune", option).code == 0
    assert inline.run("prune", option, "--part", "inbox").code == 0


def test_an_inbox_only_service_does_not_change_the_trace_of_a_ghost(stock: Shop, inline: Inline) -> None:
    ghost = str(uuid4())
    stock.execute(f"UPDATE pillarbox_inbox_event SET event_id = '{ghost}'")

    together = inline.run("trace", ghost, "--json").json
    selected = inline.run("trace", ghost, "--json", "--outbox", "orders").json

    assert together["verdict"]["name"] == selected["verdict"]["name"]
