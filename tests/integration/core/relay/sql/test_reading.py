"""Reading takes few statements, and damaged rows are reported instead of skipped."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import pytest
from sqlalchemy import event as sqlalchemy_event

from pillarbox.core.relay.store import Span
from pillarbox.events.destination import Destination
from pillarbox.events.partitions import hash_of, partition_of
from tests.support.databases.listeners import show_direct_statements
from tests.support.outbox.races import replacing_sql
from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.store.harness import PARTITIONS, event

ALL_PARTITIONS = [Span(number, 0) for number in range(PARTITIONS)]


def test_a_large_payload_for_several_destinations_is_the_same_for_all(outbox: SqlOutbox) -> None:
    large = event(payload=b"\0\xff" * 50_000)
    outbox.add([large], [Destination("audit"), Destination("mail")])
    assert [delivery.message.payload for delivery in outbox.relay().read()] == [large.payload] * 3


@pytest.mark.parametrize("more", ["'not json'", "'[]'", "'[[1]]'", "NULL"])
def test_a_delivery_to_a_destination_that_the_event_does_not_name_is_dangling(outbox: SqlOutbox, more: str) -> None:
    outbox.add([event(destination="orders")], [Destination("audit")])
    outbox.run(f"UPDATE pillarbox_event SET more_destinations = {more}")
    result = outbox.relay().store.read(ALL_PARTITIONS, 10, 10**6, ())
    assert [delivery.message.destination for delivery in result.deliveries] == ["orders"]
    assert [delivery.key.destination_no for delivery in result.dangling] == [1]


@pytest.mark.parametrize("shared_outbox", ["mysql"], indirect=True)
def test_rows_are_read_one_by_one_if_mysql_cannot_pack_them(outbox: SqlOutbox) -> None:
    """The server returns NULL for a packed row that exceeds max_allowed_packet."""
    row_ids = outbox.add([event(key=key) for key in ("held", "k", "k")], [Destination("audit", "all")])
    outbox.delete_event_row(row_ids[-1])
    read = partial(outbox.relay().store.read, ALL_PARTITIONS, 10, 10**6, [hash_of("held")])
    expected = read()

    with replacing_sql(outbox.relay_engine, r"CONCAT_WS\(X'FF'", "CONCAT_WS(NULL") as changed_statements:
        assert read() == expected
    assert changed_statements


def test_scheduled_events_with_the_same_time_become_ready_in_the_order_of_their_ids(outbox: SqlOutbox) -> None:
    row_ids = [outbox.schedule(event(key="k"), 600) for _ in range(3)]
    for row_id in reversed(row_ids):
        outbox.run(f"UPDATE pillarbox_parked SET due_at = '2020-01-01' WHERE id = {row_id}")
    relay = outbox.relay()

    relay.store.move_due(relay.leases, 2)

    assert [delivery.key.id for delivery in relay.read()] == row_ids[:2]


@contextmanager
def statements(outbox: SqlOutbox) -> Iterator[list[str]]:
    """Collect the statements that the relay's store runs inside the block, except BEGIN and COMMIT."""
    executed: list[str] = []

    def listen(conn: object, cursor: object, statement: str, *rest: object) -> None:
        if not statement.startswith(("BEGIN", "COMMIT")):
            executed.append(statement)

    engine = outbox.relay_engine
    sqlalchemy_event.listen(engine, "before_cursor_execute", listen)
    yield executed
    sqlalchemy_event.remove(engine, "before_cursor_execute", listen)


def test_a_batch_costs_a_handful_of_statements_however_many_events_it_has(
    outbox: SqlOutbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    show_direct_statements(monkeypatch)
    outbox.add([event(key="one") for _ in range(1_000)])
    relay = outbox.relay()
    with statements(outbox) as executed:
        deliveries = relay.store.read([Span(partition_of(hash_of("one")), 0)], 1_000, 10**8, ()).deliveries
        assert relay.settle(sent=deliveries).sent == 1_000
    assert len(executed) <= 8, executed


def test_idle_relay_needs_one_statement_per_poll(outbox: SqlOutbox) -> None:
    relay = outbox.relay()
    relay.store.has_work(ALL_PARTITIONS)
    with statements(outbox) as executed:
        assert not relay.store.has_work(ALL_PARTITIONS).ready
    assert len(executed) == 1, executed
