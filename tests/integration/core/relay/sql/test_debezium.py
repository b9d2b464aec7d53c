"""Switching between relays and Debezium, and the receipts for the records that Debezium has written."""

from collections.abc import Iterator
from functools import partial

import pytest

from pillarbox.brokers.consuming import StoredRecord
from pillarbox.core.relay.sql.debezium import insert_receipts, use_connector, use_relays
from pillarbox.db.connections.transactions import Transactions
from pillarbox.errors import PublisherMismatchError
from pillarbox.events.destination import Destination
from pillarbox.events.message import Message
from tests.support.outbox.races import before_statement, count_locked
from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.store.harness import (
    LONGER_THAN_A_LEASE,
    PARTITIONS,
    StoredReceipt,
    event,
    keys_in_partition,
    park,
)

pytestmark = [
    pytest.mark.services,
    pytest.mark.parametrize("shared_outbox", ["postgres", "mysql"], indirect=True),
]


@pytest.fixture(autouse=True)
def restore_mode(outbox: SqlOutbox) -> Iterator[None]:
    yield
    outbox.run("UPDATE pillarbox_meta SET mode = 'polling'")


def switch_to_debezium(outbox: SqlOutbox) -> None:
    Transactions(outbox.engine).write(partial(use_connector, name="shop"))


def switch_to_relays(outbox: SqlOutbox) -> None:
    Transactions(outbox.engine).write(use_relays)


def confirm(outbox: SqlOutbox, *messages: Message) -> int:
    """Record that the topic "things" has these messages, in partition 7 and from offset 0."""
    records = [StoredRecord(message.event_id, 7, offset, at=None) for offset, message in enumerate(messages)]
    return Transactions(outbox.engine).write(partial(insert_receipts, topic="things", records=records))


def test_switch_ends_the_leases_of_idle_and_busy_partitions_and_resets_their_low_watermarks(outbox: SqlOutbox) -> None:
    (row_id,) = outbox.add([event()])
    relay = outbox.relay()
    (in_flight,) = relay.read()
    outbox.edit_partition(in_flight.key.partition_no, low_watermark=row_id, in_flight_max_id=row_id)
    switch_to_relays(outbox)
    assert relay.read() == [in_flight], "the mode has not changed"

    switch_to_debezium(outbox)

    assert relay.read() == []
    assert relay.settle(sent=[in_flight]).lost
    assert len(relay.store.renew(60.0, relay.leases)) == PARTITIONS

    switch_to_relays(outbox)

    assert [partition.low_watermark for partition in relay.acquire()] == [0] * PARTITIONS


def test_switch_also_ends_leases_that_have_expired(outbox: SqlOutbox) -> None:
    """A paused relay can still renew an expired lease if no other relay has acquired the partition."""
    outbox.add([event()])
    relay = outbox.relay()
    in_flight = relay.read()
    outbox.advance_time(LONGER_THAN_A_LEASE)

    switch_to_debezium(outbox)

    assert relay.settle(sent=in_flight).lost
    assert len(relay.store.renew(60.0, relay.leases)) == PARTITIONS


def test_relay_keeps_no_partition_if_the_switch_commits_just_before_it_acquires_them(outbox: SqlOutbox) -> None:
    relay = outbox.relay()
    relay.leave()

    with (
        before_statement(outbox.relay_engine, "SKIP LOCKED", partial(switch_to_debezium, outbox)),
        pytest.raises(PublisherMismatchError),
    ):
        relay.acquire()

    assert outbox.rows("SELECT DISTINCT owner FROM pillarbox_partition") == [("",)]


def test_record_confirms_only_the_first_delivery_of_its_own_event(outbox: SqlOutbox) -> None:
    first, missing, last = (event(key=keys_in_partition(number, 1)[0]) for number in (0, 0, PARTITIONS - 1))
    of_other_topic = event(destination="others")
    row_ids = outbox.add([first, missing, of_other_topic])
    row_ids += outbox.add([last], [Destination("audit")])
    switch_to_debezium(outbox)

    assert confirm(outbox, of_other_topic, last, first, last) == 2
    assert confirm(outbox, first, last) == 0

    assert outbox.receipts() == {
        (row_ids[0], 0): StoredReceipt("debezium", 0, 7, 2),
        (row_ids[3], 0): StoredReceipt("debezium", 0, 7, 1),
    }
    assert outbox.ordered_states() == ["SENT", "PENDING", "PENDING", "SENT", "PENDING"]


def test_event_that_another_command_confirms_just_before_the_lock_keeps_its_receipt(outbox: SqlOutbox) -> None:
    first, second = event(), event()
    row_ids = outbox.add([first, second])
    switch_to_debezium(outbox)

    with before_statement(outbox.engine, "FOR UPDATE", partial(confirm, outbox, second)):
        assert confirm(outbox, first, second) == 1

    assert [outbox.receipts()[row_id, 0].offset for row_id in row_ids] == [0, 0]


def test_parked_event_gets_no_receipt(outbox: SqlOutbox) -> None:
    states = ("RETRY", "DEAD", "SCHEDULED", "HELD", "DISCARDED", "CANCELED")
    messages = [event() for _ in states]
    row_ids = outbox.add(messages)
    relay = outbox.relay()
    relay.settle(parked=[park(delivery, "HELD") for delivery in relay.read()])
    for row_id, state in zip(row_ids, states, strict=True):
        outbox.run(f"UPDATE pillarbox_parked SET state = '{state}' WHERE id = {row_id}")
    switch_to_debezium(outbox)

    assert confirm(outbox, *messages) == 0


def test_receipts_are_written_only_before_the_switch_back(outbox: SqlOutbox) -> None:
    before, after = event(), event()
    outbox.add([before, after])
    switch_to_debezium(outbox)
    count_locked_states = partial(count_locked, outbox, "pillarbox_state")

    with before_statement(outbox.engine, "INSERT INTO pillarbox_receipt", count_locked_states) as counts:
        confirm(outbox, before)
    assert counts == [1], "the switch has to wait"

    switch_to_relays(outbox)
    with pytest.raises(PublisherMismatchError):
        confirm(outbox, after)
    assert sorted(outbox.states().values()) == ["PENDING", "SENT"]
