"""The events of a misspelled destination are redirected in order."""

from functools import partial
from typing import Any

import pytest

from pillarbox.core.relay.sql.repair import redirect
from pillarbox.core.relay.sql.repair.redirect import Redirect
from pillarbox.core.relay.store import EVERY_KEY
from pillarbox.db.connections.transactions import Transactions
from pillarbox.errors import UnsupportedWithDebeziumError
from pillarbox.events.destination import Destination
from pillarbox.ops.sql import audit
from pillarbox.ops.status.monitor import Monitor
from services.waiting import wait_until
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.ops.repairs import TOMORROW, add, arrived, reject_misspelled, relay, statuses
from tests.support.outbox.races import before_statement
from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.relay.dead_letters import repair
from tests.support.store.harness import (
    LONGER_THAN_A_LEASE,
    MAX_BYTES,
    event,
    hold_on,
    keys_in_partition,
    park,
)

pytestmark = pytest.mark.matrix("each_case_on_mysql_and_postgres")

FIX = Redirect("ordres", "orders", "ann", "typo")

on_servers = pytest.mark.parametrize("shared_outbox", ["postgres", "mysql"], indirect=True)


@pytest.mark.matrix("once")
def test_status_mentions_redirect_although_it_knows_no_similar_name(outbox: SqlOutbox) -> None:
    add(outbox, "1", to="ordres")
    relay(outbox, MemoryPublisher(reject_misspelled)).run(until_empty=True)
    (finding,) = (f for f in Monitor(outbox.engine).status().findings if f.cause == "destination-missing")
    assert "`pillarbox redirect WRONG RIGHT" in finding.advice


@pytest.mark.matrix("once")
def test_status_suggests_the_name_and_the_events_arrive_in_order_before_newer_ones(
    outbox: SqlOutbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(redirect, "BATCH_SIZE", 2)
    broker, transactions = MemoryPublisher(reject_misspelled), Transactions(outbox.engine)
    add(outbox, "0")
    add(outbox, "1", "2", to="ordres")
    add(outbox, "3", to=["audit", "ordres"])
    relay(outbox, broker).run(until_empty=True)
    add(outbox, "4", to="ordres")
    add(outbox, "5")
    add(outbox, "6", to="ordres", available_at=TOMORROW)
    (finding,) = (f for f in Monitor(outbox.engine).status().findings if f.cause == "destination-missing")
    assert "Did you mean 'orders'?" in finding.advice
    assert finding.commands[0] == "pillarbox redirect ordres orders --reason TEXT"

    assert (FIX.count(transactions), FIX.run(transactions), FIX.run(transactions)) == (5, 5, 0)
    relay(outbox, broker).run(until_empty=True)
    assert statuses(outbox)[-1] == "SCHEDULED"
    outbox.advance_time(2 * 86_400)
    relay(outbox, broker).run(until_empty=True)

    assert (arrived(broker), arrived(broker, "audit")) == ([*"0123456"], ["3"])
    assert outbox.rows("SELECT * FROM pillarbox_hold") == []
    (entry,) = audit.merge_entries(transactions.read(audit.read_outbox_entries))
    assert (entry.action, entry.subject, entry.by, entry.count) == ("redirect", "ordres → orders", "ann", 5)


@pytest.mark.long
def test_a_running_relay_publishes_the_redirected_events(outbox: SqlOutbox) -> None:
    broker = MemoryPublisher(reject_misspelled)
    for user in range(4):
        add(outbox, *(f"{user}.{number}" for number in range(5)), user=user, to="ordres")
    with relay(outbox, broker).running():
        wait_until(lambda: set(statuses(outbox)) <= {"RETRY", "HELD"})
        assert FIX.run(Transactions(outbox.engine)) == 20
        for user in range(4):
            add(outbox, f"{user}.5", user=user)
        wait_until(lambda: set(statuses(outbox)) == {"SENT"})
    for user in range(4):
        assert [text for text in arrived(broker) if text[0] == str(user)] == [f"{user}.{n}" for n in range(6)]


def test_a_failure_that_was_in_flight_cannot_undo_the_redirect(outbox: SqlOutbox) -> None:
    add(outbox, "1", "2", to="ordres")
    manual = outbox.relay()
    first, second = manual.read()
    manual.settle(parked=[park(first, "DEAD"), park(second, "HELD")], holds=[hold_on(first, "dead")])
    assert FIX.run(Transactions(outbox.engine)) == 2
    assert manual.settle(parked_again=[park(first, "DEAD")], holds=[hold_on(first, "dead")]).lost
    manual.leave()
    relay(outbox, broker := MemoryPublisher()).run(until_empty=True)
    assert arrived(broker) == ["1", "2"]


def test_paused_relay_cannot_record_the_old_destination_as_sent_although_its_lease_had_expired(
    outbox: SqlOutbox,
) -> None:
    add(outbox, "1", to="ordres")
    manual = outbox.relay()
    in_flight = manual.read()
    outbox.advance_time(LONGER_THAN_A_LEASE)

    assert FIX.run(Transactions(outbox.engine)) == 1

    assert manual.settle(sent=in_flight).lost
    assert outbox.ordered_states() == ["PENDING"]


def test_only_unsent_deliveries_to_the_old_name_are_redirected(
    outbox: SqlOutbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first event has the old name only as a routing key, and its rows fill more than a page."""
    monkeypatch.setattr(redirect, "BATCH_SIZE", 2)
    outbox.add([event()], [Destination(name, "ordres") for name in "abc"])
    outbox.add([event()], [Destination("audit"), Destination("ordres", "x"), Destination("ordres", "y")])
    finished = outbox.add([event(key=key, destination="ordres") for key in ("sent", "discarded")])
    manual = outbox.relay()
    by_key = {delivery.message.key: delivery for delivery in manual.read()}
    manual.settle(sent=[by_key["sent"]], parked=[park(by_key["discarded"], "DEAD")])
    repair(outbox.engine, "discard", key="discarded")

    assert FIX.run(Transactions(outbox.engine)) == 2

    manual.acquire()
    assert [(delivery.message.destination, delivery.message.routing_key) for delivery in manual.read()] == [
        *[("things", None), ("a", "ordres"), ("b", "ordres"), ("c", "ordres")],
        *[("things", None), ("audit", None), ("orders", "x"), ("orders", "y")],
    ]
    assert outbox.rows(f"SELECT destination FROM pillarbox_event WHERE id >= {finished[0]}") == [("ordres",)] * 2


def test_redirected_events_of_each_partition_wait_behind_a_hold_and_other_holds_stay(outbox: SqlOutbox) -> None:
    """In partition 15, the new destination already has a hold, because it is unavailable."""
    first_key, last_key = (keys_in_partition(number, 1)[0] for number in (0, 15))
    outbox.add([event(key=key, destination="ordres") for key in (first_key, last_key)], [Destination("audit")])
    outbox.add([event(key=last_key, destination="orders")])
    outbox.schedule(event(key=first_key, destination="ordres"), -1)
    manual = outbox.relay()
    *dead, unavailable = manual.read()
    holds = [*(hold_on(delivery, "dead") for delivery in dead), hold_on(unavailable, "outage", 600, EVERY_KEY)]
    manual.settle(parked=[*(park(delivery, "DEAD") for delivery in dead), park(unavailable, "RETRY", 600)], holds=holds)

    assert FIX.run(Transactions(outbox.engine)) == 3

    manual.acquire()
    modes = manual.hold_modes()
    assert [modes.pop(hold.ordering_key) for hold in holds] == ["drain", "dead", "drain", "dead", "outage"]
    new_hold = holds[-1].ordering_key._replace(partition_no=0)
    assert modes == {new_hold: "drain"}
    (redirected,) = manual.store.read_parked(new_hold, 10, MAX_BYTES).deliveries
    assert (redirected.key, redirected.attempts) == (dead[0].key, 0)

    manual.settle(freed=[holds[0].ordering_key])
    manual.store.move_due(manual.leases, 10)
    assert outbox.ordered_states() == ["HELD", "DEAD", "HELD", "DEAD", "RETRY", "SCHEDULED"]


def test_each_batch_takes_the_oldest_events_and_only_the_last_releases_the_old_hold(
    outbox: SqlOutbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(redirect, "BATCH_SIZE", 1)
    other_key = keys_in_partition(15, 1)[0]
    outbox.add([event(key=key, destination="ordres") for key in (*keys_in_partition(0, 1) * 3, other_key)])
    manual = outbox.relay()
    head, held, _, other_head = manual.read()
    holds = [hold_on(head, "dead"), hold_on(other_head, "dead")]
    manual.settle(parked=[park(head, "DEAD"), park(held, "HELD"), park(other_head, "DEAD")], holds=holds)
    transactions = Transactions(outbox.engine)
    steps = []

    def write_and_observe(_: Transactions, work: Any) -> Any:
        result = write(transactions, work)
        names = [name for (name,) in outbox.rows("SELECT destination FROM pillarbox_event ORDER BY id")]
        steps.append((names[:3], [manual.hold_modes()[hold.ordering_key] for hold in holds]))
        return result

    write = Transactions.write
    monkeypatch.setattr(Transactions, "write", write_and_observe)
    FIX.run(transactions)

    assert steps == [
        (["orders", "ordres", "ordres"], ["dead", "dead"]),
        (["orders", "orders", "ordres"], ["dead", "dead"]),
        (["orders", "orders", "orders"], ["drain", "dead"]),
        (["orders", "orders", "orders"], ["drain", "drain"]),
    ]


@pytest.mark.matrix("once")
@on_servers
def test_outcomes_that_a_relay_settles_just_before_the_redirect_are_respected(outbox: SqlOutbox) -> None:
    add(outbox, "1", "2", "3", to="ordres")
    manual = outbox.relay()
    sent, failed, pending = manual.read()
    settle = partial(manual.settle, sent=[sent], parked=[park(failed, "DEAD")], holds=[hold_on(failed, "dead")])

    with before_statement(outbox.engine, "UPDATE pillarbox_partition", settle):
        assert FIX.run(Transactions(outbox.engine)) == 2

    assert outbox.ordered_states() == ["SENT", "HELD", "PENDING"]
    assert outbox.rows("SELECT destination FROM pillarbox_event ORDER BY id") == [("ordres",), ("orders",), ("orders",)]
    assert outbox.rows("SELECT id FROM pillarbox_repair ORDER BY id") == [(failed.key.id,), (pending.key.id,)]
    assert outbox.rows("SELECT affected FROM pillarbox_audit") == [(2,)]


@on_servers
def test_dead_letter_that_is_discarded_during_the_redirect_stays_discarded(outbox: SqlOutbox) -> None:
    outbox.add([event(destination="ordres")])
    manual = outbox.relay()
    manual.settle(parked=[park(manual.read()[0], "DEAD")])

    with before_statement(outbox.engine, "UPDATE pillarbox_hold", partial(repair, outbox.engine, "discard")):
        FIX.run(Transactions(outbox.engine))

    assert outbox.ordered_states() == ["DISCARDED"]


@pytest.mark.parametrize("shared_outbox", ["sqlite"], indirect=True)
def test_debezium_events_cannot_be_redirected(outbox: SqlOutbox) -> None:
    add(outbox, "1", to="ordres")

    outbox.run("UPDATE pillarbox_meta SET mode = 'debezium'")
    try:
        with pytest.raises(UnsupportedWithDebeziumError):
            FIX.run(Transactions(outbox.engine))
    finally:
        outbox.run("UPDATE pillarbox_meta SET mode = 'polling'")
