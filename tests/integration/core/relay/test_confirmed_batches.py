"""PostgreSQL settles a fully confirmed batch with a statement of its own, which must keep the same rules."""

import pytest

from pillarbox import Topic
from pillarbox.core.relay.store import Progress, Sent, Settlement
from tests.support.outbox.fixtures import outbox, shared_outbox
from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.store.harness import event

__all__ = ["outbox", "shared_outbox"]

pytestmark = pytest.mark.parametrize("shared_outbox", ["postgres"], indirect=True)


def query(outbox: SqlOutbox, sql: str) -> list[tuple[object, ...]]:
    with outbox.engine.begin() as connection:
        return [tuple(row) for row in connection.exec_driver_sql(sql)]


@pytest.mark.parametrize("is_confirmed", [True, False], ids=["confirmed", "nothing-sent"])
def test_settling_stores_what_a_successor_needs_after_a_crash(outbox: SqlOutbox, is_confirmed: bool) -> None:
    outbox.add([event()])
    relay = outbox.relay().enter()
    (delivery,) = relay.read()
    number = delivery.key.partition_no
    state = {"low_watermark": 1, "in_flight_max_id": 4, "recovery_max_id": 3, "crashes": 2}
    sent = [Sent(delivery.key, None, None)] if is_confirmed else []

    relay.store.settle(Settlement([Progress(relay.lease(number), **state)], sent))

    stored = query(outbox, f"SELECT {', '.join(state)} FROM pillarbox_partition WHERE partition_no = {number}")
    assert stored == [tuple(state.values())]


def test_delivery_that_has_left_the_queue_is_reported_and_removes_no_other_one(outbox: SqlOutbox) -> None:
    outbox.add([event()], [Topic("audit")])
    relay = outbox.relay().enter()
    first = [delivery for delivery in relay.read() if delivery.key.destination_no == 0]
    query(outbox, "DELETE FROM pillarbox_ready WHERE destination_no = 0 RETURNING id")

    assert list(relay.settle(sent=first).vanished) == [first[0].key]

    assert query(outbox, "SELECT destination_no FROM pillarbox_ready") == [(1,)]


@pytest.mark.parametrize("is_confirmed", [True, False], ids=["confirmed", "nothing-sent"])
def test_a_higher_fencing_token_alone_ends_a_lease(outbox: SqlOutbox, is_confirmed: bool) -> None:
    outbox.add([event()])
    relay = outbox.relay().enter()
    (delivery,) = relay.read()
    lease = relay.lease(delivery.key.partition_no)
    outbox.edit_partition(lease.partition_no, token=lease.token + 1)
    sent = [Sent(delivery.key, None, None)] if is_confirmed else []

    result = relay.store.settle(Settlement(relay.progress([lease.partition_no]), sent))

    assert (result.sent, list(result.lost)) == (0, [lease])
