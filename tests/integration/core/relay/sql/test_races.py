"""Another relay, an operator or an application acts between two statements of the store."""

from functools import partial

import pytest

from pillarbox import Outbox
from pillarbox.core.relay.sql import leases
from pillarbox.core.relay.sql.statements import LeaseTerms
from pillarbox.core.relay.sql.store import statements_for
from pillarbox.core.relay.store import Span
from tests.support.outbox.races import before_statement, count_locked
from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.relay.dead_letters import repair
from tests.support.store.harness import MAX_BYTES, PARTITIONS, event, hold_on, keys_in_partition, park

pytestmark = [
    pytest.mark.services,
    pytest.mark.parametrize("shared_outbox", ["postgres", "mysql"], indirect=True),
]

LOCK_DUE_ROWS = "SELECT partition_no, key_hash, id, destination_no FROM"


def test_without_skip_locked_a_partition_that_had_another_owner_meanwhile_is_not_acquired(outbox: SqlOutbox) -> None:
    """The relay would store the low watermark that it has read, although the other owner may have lowered it."""
    outbox.relay("first").leave()
    request = leases.AcquireRequest.for_partitions([0], LeaseTerms("a", 600.0))

    with (
        before_statement(outbox.engine, "UPDATE pillarbox_partition", lambda: outbox.relay("second").leave()),
        outbox.engine.begin() as connection,
    ):
        assert leases.acquire(connection, statements_for(connection), request, set(), skip_locked=False) == []


def test_partition_cannot_be_taken_over_while_its_due_rows_are_moved(outbox: SqlOutbox) -> None:
    outbox.schedule(event(), -1)
    relay = outbox.relay()
    count_locked_partitions = partial(count_locked, outbox, "pillarbox_partition")

    with before_statement(outbox.relay_engine, "INSERT INTO pillarbox_ready", count_locked_partitions) as counts:
        relay.store.move_due(relay.leases, 10)

    assert counts == [PARTITIONS]


def test_partition_cannot_be_taken_over_while_the_rest_of_a_partly_lost_batch_is_settled(outbox: SqlOutbox) -> None:
    outbox.add([event(key=keys_in_partition(number, 1)[0]) for number in (1, 2, 3)])
    relay = outbox.relay()
    *sent, failed = relay.read()
    relay.store.release(relay.progress([1]))
    count_locked_partitions = partial(count_locked, outbox, "pillarbox_partition")

    with before_statement(outbox.relay_engine, "INSERT INTO pillarbox_receipt", count_locked_partitions) as counts:
        relay.settle(sent=sent, parked=[park(failed, "DEAD")])

    assert counts == [2]


def test_due_rows_cannot_be_canceled_or_discarded_while_they_are_moved(outbox: SqlOutbox) -> None:
    outbox.add([event()])
    outbox.schedule(event(), -1)
    relay = outbox.relay()
    relay.settle(parked=[park(relay.read()[0], "RETRY", -1)])
    count_locked_rows = partial(count_locked, outbox, "pillarbox_parked")

    with before_statement(outbox.relay_engine, "INSERT INTO pillarbox_ready", count_locked_rows) as counts:
        relay.store.move_due(relay.leases, 10)

    assert counts == [2]


def test_scheduled_event_that_is_canceled_just_before_it_is_locked_is_not_moved(outbox: SqlOutbox) -> None:
    messages = [event(), event()]
    canceled, due = (outbox.schedule(message, -1) for message in messages)
    relay = outbox.relay()

    def cancel() -> None:
        with outbox.engine.begin() as connection:
            assert Outbox().cancel(connection, messages[0].event_id)

    with before_statement(outbox.relay_engine, LOCK_DUE_ROWS, cancel):
        relay.store.move_due(relay.leases, 10)

    assert outbox.states() == {(canceled, 0): "CANCELED", (due, 0): "PENDING"}


def test_retry_that_is_discarded_just_before_it_is_locked_is_not_moved(outbox: SqlOutbox) -> None:
    discarded, due = outbox.add([event(key="a"), event(key="b")])
    relay = outbox.relay()
    relay.settle(parked=[park(delivery, "RETRY", -1) for delivery in relay.read()])
    discard = partial(repair, outbox.engine, "discard", key="a")

    with before_statement(outbox.relay_engine, LOCK_DUE_ROWS, discard):
        relay.store.move_due(relay.leases, 10)

    assert outbox.states() == {(discarded, 0): "DISCARDED", (due, 0): "PENDING"}


def test_retry_cannot_be_discarded_between_the_check_for_that_and_its_settlement(outbox: SqlOutbox) -> None:
    outbox.add([event(key="a"), event(key="b")])
    relay = outbox.relay()
    retries = [park(delivery, "RETRY", 0.0) for delivery in relay.read()]
    relay.settle(parked=retries)
    count_locked_rows = partial(count_locked, outbox, "pillarbox_parked")

    with before_statement(outbox.relay_engine, "state IN ('DISCARDED'", count_locked_rows) as counts:
        relay.settle(parked_again=retries)

    assert counts == [2]


def test_hold_is_locked_before_the_check_that_it_is_empty(outbox: SqlOutbox) -> None:
    """Otherwise an operator could replay an event behind the hold, and the relay would still delete the hold."""
    outbox.add([event(key="a")])
    relay = outbox.relay()
    (dead,) = relay.read()
    hold = hold_on(dead, "drain")
    relay.settle(parked=[park(dead, "DEAD")], holds=[hold])
    count_locked_holds = partial(count_locked, outbox, "pillarbox_hold")

    with before_statement(outbox.relay_engine, "p.state IN ('HELD', 'RETRY')", count_locked_holds) as counts:
        relay.settle(freed=[hold.ordering_key])

    assert counts == [1]


def test_large_event_that_is_deleted_before_its_payload_is_fetched_is_dangling(outbox: SqlOutbox) -> None:
    (row_id,) = outbox.add([event(payload=b"x" * 50_000)])
    store = outbox.relay().store

    with before_statement(outbox.relay_engine, "SELECT payload", partial(outbox.delete_event_row, row_id)):
        result = store.read([Span(number, 0) for number in range(PARTITIONS)], 10, MAX_BYTES, ())

    assert (result.deliveries, [delivery.key.id for delivery in result.dangling]) == ([], [row_id])
