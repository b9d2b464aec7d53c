"""What a relay reads costs few statements, and damage is reported instead of skipped."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from sqlalchemy import event as sqlalchemy_event

from pillarbox.events.destination import Destination
from pillarbox.events.partitions import hash_of, partition_of
from pillarbox.relay.store import Span
from pillarbox_lab.conformance.store_harness import PARTITIONS, Owner, event
from tests.sql_outbox import SqlOutbox

EVERYTHING = [Span(number, 0) for number in range(PARTITIONS)]


def test_a_large_payload_for_several_destinations_is_the_same_for_all(outbox: SqlOutbox) -> None:
    large = event(payload=b"\0\xff" * 50_000)
    outbox.add([large], [Destination("audit"), Destination("mail")])
    assert [one.message.payload for one in outbox.relay().read()] == [large.payload] * 3


@pytest.mark.parametrize("more", ["'not json'", "'[]'", "'[[1]]'", "NULL"])
def test_a_delivery_to_a_destination_that_the_event_does_not_name_is_an_orphan(outbox: SqlOutbox, more: str) -> None:
    outbox.add([event(destination="orders")], [Destination("audit")])
    outbox.run(f"UPDATE outbox_event SET more_destinations = {more}")
    found = outbox.relay().store.read(EVERYTHING, 10, 10**6, ())
    assert [one.message.destination for one in found.deliveries] == ["orders"]
    assert [one.key.destination_no for one in found.orphans] == [1]


@contextmanager
def statements(relay: Owner) -> Iterator[list[str]]:
    """What the relay's store runs inside the block, but for BEGIN and COMMIT."""
    heard: list[str] = []

    def listen(conn: object, cursor: object, statement: str, *rest: object) -> None:
        if not statement.startswith(("BEGIN", "COMMIT")):
            heard.append(statement)

    engine = relay.store._engine  # type: ignore[attr-defined]
    sqlalchemy_event.listen(engine, "before_cursor_execute", listen)
    yield heard
    sqlalchemy_event.remove(engine, "before_cursor_execute", listen)


def test_a_batch_costs_a_handful_of_statements_however_many_events_it_has(outbox: SqlOutbox) -> None:
    """C048: no statement for each row, no look-up for each event."""
    outbox.add([event(key="one") for _ in range(1_000)])
    relay = outbox.relay()
    with statements(relay) as heard:
        found = relay.store.read([Span(partition_of(hash_of("one")), 0)], 1_000, 10**8, ()).deliveries
        assert relay.settle(sent=found).sent == 1_000
    assert len(heard) <= 8, heard


def test_an_idle_relay_costs_one_statement_a_look(outbox: SqlOutbox) -> None:
    relay = outbox.relay()
    relay.store.has_work(EVERYTHING)
    with statements(relay) as heard:
        assert not relay.store.has_work(EVERYTHING).ready
    assert len(heard) == 1, heard
