"""Discarding or erasing queued events stops the relay that may have read them, and changes no other delivery."""

from collections.abc import Callable, Sequence
from functools import partial

import pytest

from pillarbox.core.relay.sql.repair import unsent
from pillarbox.core.relay.store import EVERY_KEY, Delivery
from pillarbox.db.connections.transactions import Transactions
from pillarbox.events.destination import Destination
from tests.support.outbox.races import before_statement
from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.store.harness import LONGER_THAN_A_LEASE, event, hold_on, keys_in_partition, park

pytestmark = pytest.mark.parametrize("shared_outbox", ["postgres", "mysql"], indirect=True)

Remove = Callable[[SqlOutbox, Sequence[Delivery]], object]


def discard(outbox: SqlOutbox, deliveries: Sequence[Delivery]) -> list[str]:
    event_ids = [delivery.message.event_id for delivery in deliveries]
    discard_waiting = partial(unsent.discard_waiting, event_ids=event_ids, by="ann", reason="")
    return sorted(Transactions(outbox.engine).write(discard_waiting))


def remove_for_erasure(outbox: SqlOutbox, deliveries: Sequence[Delivery]) -> None:
    row_ids = [delivery.key.id for delivery in deliveries]
    Transactions(outbox.engine).write(partial(unsent.remove_queued, row_ids=row_ids))


each_command = pytest.mark.parametrize("remove", [discard, remove_for_erasure])


@each_command
def test_lease_of_each_affected_partition_ends_whatever_the_state_of_its_event(
    outbox: SqlOutbox, remove: Remove
) -> None:
    numbers = [1, 2, 3, 4, 15]
    outbox.add([event(key=keys_in_partition(number, 1)[0]) for number in numbers])
    relay = outbox.relay()
    retry, held, dead, _, pending = relay.read()
    relay.settle(parked=[park(retry, "RETRY", 0.0), park(held, "HELD"), park(dead, "DEAD")])
    outbox.add([pending.message._replace(event_id=event().event_id)])

    remove(outbox, [retry, held, dead, pending])

    assert outbox.ordered_states() == ["DISCARDED"] * 3 + ["PENDING", "DISCARDED", "PENDING"]
    assert [lease.partition_no for lease in relay.store.renew(60.0, relay.leases)] == [1, 2, 3, 15]
    assert [delivery.key.partition_no for delivery in relay.read()] == [4]
    assert len(outbox.rows("SELECT 1 FROM pillarbox_partition WHERE token > 1")) == 4


@each_command
def test_paused_relay_cannot_undo_the_discard_although_its_lease_had_expired(outbox: SqlOutbox, remove: Remove) -> None:
    """A relay can still use an expired lease if no other relay has acquired the partition."""
    outbox.add([event()])
    relay = outbox.relay()
    (in_flight,) = relay.read()
    outbox.advance_time(LONGER_THAN_A_LEASE)

    remove(outbox, [in_flight])

    assert relay.settle(parked=[park(in_flight, "RETRY", 0.0)], holds=[hold_on(in_flight, "backoff", 0.0)]).lost
    assert (outbox.ordered_states(), relay.hold_modes()) == (["DISCARDED"], {})


@pytest.mark.matrix("once")
@each_command
def test_rows_that_a_relay_moves_just_before_its_lease_ends_are_found(outbox: SqlOutbox, remove: Remove) -> None:
    outbox.add([event(key="k") for _ in range(2)])
    relay = outbox.relay()
    sent, due = relay.read()
    relay.settle(parked=[park(due, "RETRY", -1)])

    def move_rows() -> None:
        relay.settle(sent=[sent])
        relay.store.move_due(relay.leases, 10)

    with before_statement(outbox.engine, "UPDATE pillarbox_partition", move_rows):
        remove(outbox, [sent, due])

    assert outbox.ordered_states() == ["SENT", "DISCARDED"]


def test_event_that_is_settled_just_before_the_lease_ends_is_not_reported_as_discarded(outbox: SqlOutbox) -> None:
    outbox.add([event(key="k") for _ in range(2)])
    relay = outbox.relay()
    sent, pending = relay.read()

    with before_statement(outbox.engine, "UPDATE pillarbox_partition", partial(relay.settle, sent=[sent])):
        assert discard(outbox, [sent, pending]) == [pending.message.event_id]

    assert outbox.rows("SELECT id FROM pillarbox_repair") == [(pending.key.id,)]


def test_each_unsent_delivery_is_discarded_and_releases_only_the_hold_that_it_caused(outbox: SqlOutbox) -> None:
    """The second event is discarded. On the last destination, it waits behind the first."""
    outbox.add([event(key="k") for _ in range(3)], [Destination(name) for name in "abcd"])
    relay = outbox.relay()
    deliveries = relay.read()
    other_head = deliveries[4]
    sent, _, dead, retry, held = deliveries[5:10]
    holds = [hold_on(dead, "dead"), hold_on(retry, "outage", 600, EVERY_KEY), hold_on(other_head, "dead")]
    relay.settle(
        sent=[sent],
        parked=[park(dead, "DEAD"), park(retry, "RETRY", 600), park(other_head, "DEAD"), park(held, "HELD")],
        holds=holds,
    )

    discard(outbox, [sent])

    assert outbox.ordered_states() == [*["PENDING"] * 4, "DEAD", "SENT", *["DISCARDED"] * 4, *["PENDING"] * 5]
    assert [relay.hold_modes()[hold.ordering_key] for hold in holds] == ["drain", "drain", "dead"]


def test_event_that_debezium_publishes_is_not_reported_as_discarded(outbox: SqlOutbox) -> None:
    outbox.add([event()])
    deliveries = outbox.relay().read()

    outbox.run("UPDATE pillarbox_meta SET mode = 'debezium'")
    try:
        assert (discard(outbox, deliveries), outbox.ordered_states()) == ([], ["PENDING"])
    finally:
        outbox.run("UPDATE pillarbox_meta SET mode = 'polling'")
