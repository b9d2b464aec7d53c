"""Each way to read and settle notices a rewind (lost commits). The tests edit the tables to simulate one."""

import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace

import pytest

from pillarbox.brokers.database.connection import OutboxDatabase
from pillarbox.brokers.database.publisher import DatabasePublisher
from pillarbox.brokers.publishing import Confirmed
from pillarbox.core.relay.sql.lost_commits import RewindDetector, SeenEvent, message_exists, report_rewind
from pillarbox.core.relay.sql.repair.changes import requeue_deliveries
from pillarbox.core.relay.sql.settling import is_true
from pillarbox.core.relay.sql.store import SqlStore
from pillarbox.core.relay.store import Delivery, PublishedMessage, ReadResult
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.dialects import dialect_of
from pillarbox.db.sql.deliveries import read_deliveries
from pillarbox.db.sql.events import get_by_row_ids
from pillarbox.errors import DatabaseUnavailableError
from pillarbox.events.destination import Destination
from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.store.harness import PARTITIONS, ManualRelay, event, keys_in_partition, park

on_sqlite = pytest.mark.parametrize("shared_outbox", ["sqlite"], indirect=True)
on_each_dialect = pytest.mark.parametrize("shared_outbox", ["sqlite", "postgres", "mysql"], indirect=True)


def reuse_row_id(outbox: SqlOutbox, row_id: int) -> None:
    outbox.run(f"UPDATE pillarbox_event SET event_id = 'another-event-{row_id}' WHERE id = {row_id}")


def count_leases(outbox: SqlOutbox, owner: str = "a") -> int:
    return len(outbox.rows(f"SELECT 1 FROM pillarbox_partition WHERE owner = '{owner}'"))


# Reading and settling


@on_each_dialect
@pytest.mark.matrix("each_combination")
@pytest.mark.parametrize("outcomes", [["sent"], ["sent", "parked"], ["sent_parked"]], ids="+".join)
def test_no_batch_with_a_confirmed_delivery_is_settled_after_a_rewind(outbox: SqlOutbox, outcomes: list[str]) -> None:
    outbox.add([event(key="k") for _ in range(3)])
    relay = outbox.relay()
    retry, ready, newest = relay.read()
    relay.settle(parked=[park(retry, "RETRY", 0.0)])
    reuse_row_id(outbox, newest.key.id)
    rows = {"sent": [ready], "parked": [park(newest, "DEAD")], "sent_parked": [retry]}

    assert relay.read() == []
    settled = relay.settle(**{name: rows[name] for name in outcomes})

    assert list(settled.lost) == [relay.lease(ready.key.partition_no)]
    assert outbox.ordered_states() == ["RETRY", "PENDING", "PENDING"]
    assert count_leases(outbox) == 0


@on_sqlite
@pytest.mark.parametrize("loss", ["reused", "deleted"])
@pytest.mark.parametrize("call", ["has_work", "refresh_members"])
def test_idle_relay_notices_a_rewind_and_ends_only_its_own_leases(outbox: SqlOutbox, loss: str, call: str) -> None:
    """The newest event is neither the first nor the last of its read, and the next read returns only an older one."""
    *_, newest = outbox.add([event(key=keys_in_partition(number, 1)[0]) for number in (1, 3, 2)])
    relay = outbox.relay("a")
    relay.store.release(relay.progress([0]))
    outbox.relay("b")
    relay.settle(sent=relay.read()[1:])
    assert len(relay.read()) == 1

    if loss == "reused":
        reuse_row_id(outbox, newest)
    else:
        outbox.delete_event_row(newest)

    with pytest.raises(DatabaseUnavailableError, match="has lost commits"):
        relay.store.has_work([]) if call == "has_work" else relay.store.refresh_members()
    assert (count_leases(outbox, "a"), count_leases(outbox, "b")) == (0, 1)

    assert len(relay.acquire()) == PARTITIONS - 1
    assert len(relay.read()) == 1


@on_sqlite
def test_rewind_is_noticed_although_another_program_wrote_an_event_id_with_a_quote(outbox: SqlOutbox) -> None:
    (row_id,) = outbox.add([event(event_id="it's")])
    relay = outbox.relay()
    assert relay.settle(sent=relay.read()).sent == 1

    reuse_row_id(outbox, row_id)

    with pytest.raises(DatabaseUnavailableError, match="has lost commits"):
        relay.store.refresh_members()


@on_sqlite
def test_nothing_is_read_while_the_highest_row_id_is_below_an_event_that_was_settled(outbox: SqlOutbox) -> None:
    outbox.add([event(), event()])
    relay = outbox.relay()
    _, newest = relay.read()
    relay.settle(sent=[newest])

    outbox.delete_event_row(newest.key.id)

    assert relay.read() == []


@on_sqlite
@pytest.mark.parametrize("outcome", ["in flight", "sent", "dead"])
def test_newest_event_may_be_missing_only_after_its_own_settlement(outbox: SqlOutbox, outcome: str) -> None:
    outbox.add([event()])
    relay = outbox.relay()
    relay.settle(sent=relay.read())
    outbox.add([event(), event()])
    older, newest = relay.read()
    relay.settle(sent=[older])
    if outcome == "sent":
        relay.settle(sent=[newest])
    elif outcome == "dead":
        relay.settle(parked=[park(newest, "DEAD")])

    outbox.add([event()])
    outbox.delete_event_row(newest.key.id)

    assert len(relay.read()) == (0 if outcome == "in flight" else 1)


@on_sqlite
def test_reading_parked_rows_does_not_excuse_a_missing_event_in_flight(outbox: SqlOutbox) -> None:
    outbox.add([event(), event()])
    relay = outbox.relay()
    retry, in_flight = relay.read()
    relay.settle(parked=[park(retry, "RETRY", 0.0)])
    relay.store.read_parked(retry.ordering_key, 10, 1_000)

    outbox.add([event()])
    outbox.delete_event_row(in_flight.key.id)

    assert relay.settle(sent=[in_flight]).lost


# Checks after a connection error


@pytest.mark.parametrize("shared_outbox", ["postgres"], indirect=True)
@pytest.mark.parametrize("was_parked", [False, True], ids=["ready", "parked"])
def test_new_connection_looks_for_the_receipt_of_the_latest_batch(outbox: SqlOutbox, was_parked: bool) -> None:
    outbox.add([event(), event()])
    relay = outbox.relay()
    earlier, latest = relay.read()
    relay.settle(sent=[earlier])
    if was_parked:
        relay.settle(parked=[park(latest, "RETRY", 0.0)])
        relay.settle(sent_parked=[latest])
    else:
        relay.settle(sent=[latest])

    outbox.run(f"DELETE FROM pillarbox_receipt WHERE id = {latest.key.id}")
    outbox.restore_ready_row(latest)

    outbox.relay_engine.dispose()  # The engine does this after a connection error.

    assert (relay.read(), count_leases(outbox)) == ([], 0)


def detector_after_sending(relay: ManualRelay, delivery: Delivery) -> RewindDetector:
    detector = RewindDetector("a")
    detector.note_read(ReadResult([delivery], dangling=(), more=False))
    relay.settle(sent=[delivery])
    detector.note_settled(relay.settlement(sent=[delivery]))
    detector.last_receipt = delivery.key
    return detector


@on_sqlite
@pytest.mark.parametrize("after_error", [False, True], ids=["routine", "after-error"])
def test_missing_event_that_may_have_been_pruned_ends_the_leases_only_after_an_error(
    outbox: SqlOutbox, after_error: bool
) -> None:
    outbox.add([event(), event()])
    relay = outbox.relay()
    sent, _ = relay.read()
    detector = detector_after_sending(relay, sent)
    outbox.delete_event_row(sent.key.id)

    assert detector.check(Transactions(outbox.engine).write, after_error) == after_error

    assert (count_leases(outbox), detector.lost) == (0 if after_error else PARTITIONS, None)


@on_sqlite
@pytest.mark.parametrize("state", ["PENDING", "RETRY", "HELD"])
def test_lost_receipt_is_a_rewind_wherever_its_delivery_waits(outbox: SqlOutbox, state: str) -> None:
    """The event's other delivery still has its receipt."""
    outbox.add([event()], [Destination("audit")])
    relay = outbox.relay()
    other, sent = relay.read()
    relay.settle(sent=[other])
    detector = detector_after_sending(relay, sent)
    run = Transactions(outbox.engine).write
    assert not detector.check(run, after_error=True)

    outbox.run("DELETE FROM pillarbox_receipt WHERE destination_no = 1")
    outbox.restore_ready_row(sent)
    if state != "PENDING":
        relay.settle(parked=[park(sent, state)])  # type: ignore[arg-type]

    assert detector.check(run, after_error=True)
    assert detector.lost is not None
    assert count_leases(outbox) == 0


@on_sqlite
def test_requeued_delivery_is_not_mistaken_for_a_rewind(outbox: SqlOutbox) -> None:
    row_ids = outbox.add([event()])
    relay = outbox.relay()
    detector = detector_after_sending(relay, relay.read()[0])
    with outbox.engine.begin() as connection:
        sent = read_deliveries(connection, get_by_row_ids(connection, row_ids))
        assert requeue_deliveries(connection, sent, by="ann", reason="lost") == 1

    assert not detector.check(Transactions(outbox.engine).write, after_error=True)


@on_sqlite
@pytest.mark.parametrize("is_settled", [True, False], ids=["settled-before-an-error", "in-flight"])
def test_missing_event_is_reported_as_a_rewind_if_an_older_sent_event_was_not_pruned(
    outbox: SqlOutbox, is_settled: bool
) -> None:
    outbox.add([event(), event(), event()])
    relay = outbox.relay()
    older, missing, _ = relay.read()
    relay.settle(sent=[older])
    outbox.run(
        "UPDATE pillarbox_event SET recorded_at = '2020-01-01 00:00:00'",
        "UPDATE pillarbox_receipt SET sent_at = '2020-01-01 00:00:00'",
    )
    detector = RewindDetector("a")
    detector.note_read(ReadResult([missing], dangling=(), more=False))
    if is_settled:
        detector.note_settled(relay.settlement(sent=[missing]))
    outbox.delete_event_row(missing.key.id)

    assert detector.check(Transactions(outbox.engine).write, after_error=is_settled)
    assert detector.lost is not None


@on_sqlite
def test_report_counts_the_row_ids_that_new_events_have_reused_as_lost(outbox: SqlOutbox) -> None:
    survivor, reused, last = outbox.add([event(), event(), event()])
    outbox.run(f"UPDATE pillarbox_event SET recorded_at = '2020-01-01 00:00:00' WHERE id = {survivor}")
    lost = SeenEvent(last, "lost-event", seen_at=time.monotonic() - 3_600)

    with outbox.engine.begin() as connection:
        report_rewind(connection, lost, "a")

    ((first_id, last_id, since),) = outbox.rows("SELECT first_id, last_id, affected_since FROM pillarbox_incident")
    assert (first_id, last_id, str(since)[:10]) == (reused, last, "2020-01-01")


# The database broker


@pytest.fixture
def relay_with_topics(outbox: SqlOutbox) -> Iterator[ManualRelay]:
    with closing(SqlStore(create_own_engine(outbox.url), relay_id="a", lease=60.0, has_topics=True)) as store:
        yield ManualRelay(store).enter()


def publish(outbox: SqlOutbox, relay: ManualRelay, delivery: Delivery) -> PublishedMessage:
    with closing(DatabasePublisher(OutboxDatabase(outbox.url, ""))) as publisher:
        (confirmed,) = publisher.publish([delivery.message])

    assert isinstance(confirmed, Confirmed)
    lease = relay.lease(delivery.key.partition_no)
    return PublishedMessage(lease, delivery.message, confirmed.partition, confirmed.offset)


@on_sqlite
def test_sample_needs_its_own_position_and_lease(outbox: SqlOutbox, relay_with_topics: ManualRelay) -> None:
    """An earlier copy of the event, or its message in another topic, proves nothing about the rest of the batch."""
    outbox.add([event()])
    sample = publish(outbox, relay_with_topics, relay_with_topics.read()[0])
    others = [
        sample._replace(offset=sample.offset + 1),
        sample._replace(offset=sample.offset - 1),
        sample._replace(partition=sample.partition + 1),
        sample._replace(message=sample.message._replace(destination="audit")),
        sample._replace(lease=sample.lease._replace(token=sample.lease.token - 1)),
        sample._replace(lease=sample.lease._replace(nonce=sample.lease.nonce - 1)),
    ]

    with outbox.engine.connect() as connection:
        placeholder = dialect_of(connection).placeholder
        assert is_true(connection, message_exists(sample, placeholder))
        assert [other for other in others if is_true(connection, message_exists(other, placeholder))] == []


@on_sqlite
def test_existing_sample_does_not_replace_the_check_for_a_rewind(
    outbox: SqlOutbox, relay_with_topics: ManualRelay
) -> None:
    (row_id,) = outbox.add([event()])
    (delivery,) = relay_with_topics.read()
    sample = publish(outbox, relay_with_topics, delivery)
    reuse_row_id(outbox, row_id)

    relay_with_topics.store.settle(replace(relay_with_topics.settlement(sent=[delivery]), sample=sample))

    assert outbox.states() == {(row_id, 0): "PENDING"}


@on_sqlite
def test_batch_with_lost_messages_is_read_again_from_the_stored_low_watermarks(
    outbox: SqlOutbox, relay_with_topics: ManualRelay
) -> None:
    """Another relay has taken over partition 2 in the meantime, and keeps it."""
    relay = relay_with_topics
    *_, last = outbox.add([event(key=keys_in_partition(number, 1)[0]) for number in (1, 2, 3)])
    deliveries = relay.read()
    sample = publish(outbox, relay, deliveries[0])
    outbox.run("DELETE FROM pillarbox_broker_message")
    relay.store.release(relay.progress([2]))
    outbox.relay("b")

    progress = relay.progress([1, 2, 3], low_watermark=last)
    relay.store.settle(replace(relay.settlement(sent=deliveries), progress=progress, sample=sample))

    assert [(partition.lease.partition_no, partition.low_watermark) for partition in relay.acquire()] == [
        (1, 0),
        (3, 0),
    ]
    assert outbox.receipts() == {}
