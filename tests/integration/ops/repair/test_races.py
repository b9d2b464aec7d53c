"""A discard, replay or redirect reports what happened to each event, although something else acts on it too."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from threading import Event as Flag
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine, text
from sqlalchemy.orm import Session

from pillarbox import Event, FailurePolicy, Pillarbox, Received, RetryPolicy
from pillarbox.core.inbox.failures import Failure
from pillarbox.core.inbox.sql import operator_actions
from pillarbox.core.inbox.sql.parking import NewEvent, hash_key
from pillarbox.core.inbox.sql.parking import park as park_in_inbox
from pillarbox.core.inbox.sql.records import insert_records
from pillarbox.core.relay.sql.repair.failures import FailureFilter
from pillarbox.core.relay.sql.repair.redirect import Redirect
from pillarbox.core.relay.store import SettleResult
from pillarbox.db.connections.transactions import Transactions
from pillarbox.ops.repair.actions import Action
from pillarbox.ops.repair.outcomes import Skipped
from pillarbox.ops.repair.plan import Plan, make_plan
from pillarbox.ops.sql.failures import Failures, Owner
from services.waiting import wait_until
from tests.support.cli.fixtures import inline as inline
from tests.support.cli.processes import Inline
from tests.support.outbox.races import before_statement
from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.relay.dead_letters import repair
from tests.support.store.harness import event, hold_on, keys_in_partition, ordering_key_of, park

pytestmark = pytest.mark.matrix("each_case_on_mysql_and_postgres")

AUDIT: dict[str, Any] = {"by": "ann", "reason": "checked"}
on_servers = pytest.mark.parametrize("shared_outbox", ["postgres", "mysql"], indirect=True)


def plan_for_relay(outbox: SqlOutbox, action: Action, event_ids: list[str] | None = None) -> Plan:
    return make_plan(Failures([Owner(Transactions(outbox.engine))]), action, event_ids or FailureFilter())


# Handlers


@pytest.fixture
def engine(postgres_url: str) -> Iterator[Engine]:
    engine = create_engine(postgres_url)
    Pillarbox(engine, broker="database").install()
    yield engine
    engine.dispose()


@pytest.mark.parametrize("has_transaction", [True, False])
def test_an_event_whose_handler_is_running_is_neither_discarded_nor_replayed(
    engine: Engine, postgres_url: str, inline: Inline, has_transaction: bool
) -> None:
    box = Pillarbox(engine, broker="database", run_relay=True, run_consumers=True)
    billing = box.consumer("billing", sources=["invoices"], failures=FailurePolicy(retry=RetryPolicy(base=0.01)))
    is_retrying, may_finish = Flag(), Flag()

    def bill(event: Received) -> None:
        if event.attempt == 1:
            raise TimeoutError
        is_retrying.set()
        may_finish.wait(60)

    def bill_in_transaction(event: Received, session: Session) -> None:
        bill(event)

    billing.on("order.placed")(bill_in_transaction if has_transaction else bill)
    with engine.begin() as connection:
        event_id = str(box.add(connection, Event({}, type="order.placed", key="7"), to="invoices").id)

    with box.running():
        assert is_retrying.wait(60)
        discard, replay = (
            inline.run("failures", action, event_id, "--reason", "test", "--database", postgres_url)
            for action in ("discard", "replay")
        )
        may_finish.set()

    assert (discard.code, "Discarded 0 of 1" in discard.out, "Replayed 0 of 1" in replay.out) == (1, True, True)
    assert f"skipped: {event_id} (billing: its handler may be running)" in discard.err
    with engine.connect() as connection:
        assert connection.scalar(text("SELECT COUNT(*) FROM pillarbox_inbox_repair")) == 0


def test_a_discard_names_the_events_that_a_handler_or_another_operator_has_finished(engine: Engine) -> None:
    """The handler has lost its claim, so only its inbox record shows that it is running."""
    failure = Failure("TimeoutError", attempts=1, delay=600)
    with engine.begin() as connection:
        events = [NewEvent(hash_key("orders", name), name, "orders", "", name, {}, b"", failure) for name in "abc"]
        park_in_inbox(connection, "stock", events)

    inbox = Transactions(engine)
    plan = make_plan(Failures([Owner(name="stock", transactions=inbox)]), "discard", FailureFilter())
    inbox.write(lambda conn: operator_actions.act(conn, "stock", ["b"], "discard", operator_actions.Operator("bo", "")))

    def is_waiting_for_a_lock() -> bool:
        sql = "SELECT COUNT(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database()"
        return bool(inbox.read(lambda connection: connection.scalar(text(sql))))

    with ThreadPoolExecutor() as threads, engine.begin() as handler:
        insert_records(handler, "stock", ["a"])
        discarding = threads.submit(plan.apply, **AUDIT)
        wait_until(is_waiting_for_a_lock)

    applied = discarding.result()
    assert applied.changed == 1
    assert applied.skipped == [Skipped("a", "stock", "HANDLED"), Skipped("b", "stock", "DISCARDED")]


# Relays


def test_a_discard_names_the_retries_that_a_relay_has_sent_or_may_be_sending(outbox: SqlOutbox) -> None:
    outbox.add([event(key=key) for key in keys_in_partition(1, 4)])
    relay = outbox.relay()
    sent, due, later, dead = relay.read()
    retries = [park(sent, "RETRY", 0.0), park(due, "RETRY", 0.0), park(later, "RETRY", 600.0)]
    relay.settle(parked=[*retries, park(dead, "DEAD")])
    plan = plan_for_relay(outbox, "discard")
    relay.settle(sent_parked=[sent])

    applied = plan.apply(**AUDIT)

    assert (applied.changed, applied.in_flight) == (3, [due.message.event_id])
    assert applied.skipped == [Skipped(sent.message.event_id, None, "SENT")]


def mark_in_flight(outbox: SqlOutbox, row_id: int) -> None:
    with outbox.engine.begin() as connection:
        connection.execute(text(f"UPDATE pillarbox_partition SET in_flight_max_id = {row_id}"))


def test_a_discard_names_the_waiting_events_that_a_relay_has_sent_or_may_be_sending(outbox: SqlOutbox) -> None:
    outbox.add([event(key="a") for _ in range(3)])
    relay = outbox.relay()
    sent, in_flight, _unread = deliveries = relay.read()
    plan = plan_for_relay(outbox, "discard", [delivery.message.event_id for delivery in deliveries])
    relay.settle(sent=[sent])
    mark_in_flight(outbox, in_flight.key.id)

    applied = plan.apply(**AUDIT)

    assert (applied.changed, applied.in_flight) == (2, [in_flight.message.event_id])
    assert applied.skipped == [Skipped(sent.message.event_id, None, "SENT")]


@on_servers
def test_a_redirect_leaves_out_a_discarded_event_and_names_one_in_flight(outbox: SqlOutbox) -> None:
    outbox.add([event(key=key, destination="ordres") for key in keys_in_partition(1, 3)])
    relay = outbox.relay()
    dead, in_flight, _unread = relay.read()
    relay.settle(parked=[park(dead, "DEAD")])
    mark_in_flight(outbox, in_flight.key.id)
    reported: list[str] = []

    with before_statement(outbox.engine, "INSERT INTO pillarbox_hold", lambda: repair(outbox.engine, "discard")):
        count = Redirect("ordres", "orders", **AUDIT).run(Transactions(outbox.engine), reported.append)

    assert (count, reported) == (2, [in_flight.message.event_id])
    assert outbox.rows("SELECT destination FROM pillarbox_event ORDER BY id") == [("ordres",), ("orders",), ("orders",)]


@pytest.mark.parametrize(("action", "state"), [("replay", "RETRY"), ("release", "DEAD")])
def test_a_repeated_settlement_does_not_undo_a_repair(outbox: SqlOutbox, action: Action, state: str) -> None:
    """A relay repeats a settlement if the reply to its commit is lost."""
    outbox.add([event(key="a")])
    relay = outbox.relay()
    (head,) = relay.read()
    relay.settle(parked=[park(head, "RETRY", 0.0)], holds=[hold_on(head, "backoff", 0.0)])
    outbox.advance_time(1)
    settlement = relay.settlement(parked_again=[park(head, "DEAD")], holds=[hold_on(head, "dead")])
    relay.store.settle(settlement)
    assert repair(outbox.engine, action) == 1

    assert relay.store.settle(settlement) == SettleResult(sent=0, parked=1)

    assert (outbox.ordered_states(), relay.hold_modes()) == ([state], {ordering_key_of(head): "drain"})
