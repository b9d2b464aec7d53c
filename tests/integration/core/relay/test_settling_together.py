"""What happens between the broker's confirmation of a small batch and its settlement."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from pillarbox import Event, Outbox
from pillarbox.brokers.memory.publisher import MemoryPublisher
from pillarbox.core.relay import settling
from pillarbox.core.relay.pacing import Pacing
from pillarbox.core.relay.runner import RelayRunner
from pillarbox.db.connections.transactions import Transactions
from pillarbox.ops.repair.redirect import Redirect
from pillarbox.ops.repair.unsent import discard_waiting
from services.waiting import wait_until
from tests.crash.relay_harness import RelayHarness
from tests.deadlines import FOREVER
from tests.integration.core.relay.helpers import find_delivery_problems, running_relay


@contextmanager
def relay_with_unsettled_events(harness: RelayHarness, broker: MemoryPublisher) -> Iterator[RelayRunner]:
    """Publish three events of one key, each in its own batch. The relay settles them only when it has to."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(settling, "SETTLE_DELAY", FOREVER)
        with running_relay(harness.url, broker) as relay:
            for count in (1, 2, 3):
                harness.add("k")
                wait_until(lambda count=count: count_confirmed(relay) == count)  # type: ignore[misc]
            assert harness.sent() == 0
            yield relay


def count_confirmed(relay: RelayRunner) -> int:
    return sum(len(partition.confirmed) for partition in list(relay._loop.partitions))


def test_stopping_relay_settles_its_confirmed_events(harness: RelayHarness, broker: MemoryPublisher) -> None:
    with relay_with_unsettled_events(harness, broker):
        pass
    assert (len(broker.arrived), find_delivery_problems(harness, broker)) == (3, [])


def test_idle_relay_settles_without_waiting_for_its_next_poll(
    harness: RelayHarness, broker: MemoryPublisher, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Pacing, "pause", lambda *_: FOREVER if broker.arrived else 0.01)
    harness.add("k")
    with running_relay(harness.url, broker):
        wait_until(lambda: harness.sent() == 1)


def test_discarding_a_confirmed_event_does_not_lose_the_others(harness: RelayHarness, broker: MemoryPublisher) -> None:
    with relay_with_unsettled_events(harness, broker) as relay:
        first, second, third = broker.arrived
        with harness.database.engine.begin() as connection:
            discard_waiting(connection, [second.event_id], by="ann", reason="a test")
        wait_until(lambda: len(broker.arrived) == 5)
    assert (broker.arrived[3:], harness.sent(), relay.stats.lost) == ([first, third], 2, 3)


def test_redirected_confirmed_events_reach_the_new_destination(harness: RelayHarness, broker: MemoryPublisher) -> None:
    with relay_with_unsettled_events(harness, broker):
        assert Redirect("orders", "sales", "ann", "a test").run(Transactions(harness.database.engine)) == 3
        harness.destination = "sales"
        harness.add("k")
        wait_until(lambda: len(broker.arrived) == 7)
    assert find_delivery_problems(harness, [sent for sent in broker.arrived if sent.destination == "sales"]) == []


def test_reused_row_id_gets_no_receipt_although_the_newest_id_stays_unused(
    harness: RelayHarness, broker: MemoryPublisher
) -> None:
    """After a failover that a proxy hides, rows 2 and 4 have new events. The writer of row 3 has rolled back."""
    with relay_with_unsettled_events(harness, broker):
        with harness.database.engine.begin() as connection:
            Outbox().add(connection, Event({}, type="order.created", key="k"), "orders")
            connection.exec_driver_sql("UPDATE pillarbox_event SET event_id = 'another-event' WHERE id = 2")
            for table in ("pillarbox_ready", "pillarbox_event"):
                connection.exec_driver_sql(f"DELETE FROM {table} WHERE id = 3")
        wait_until(lambda: len(broker.arrived) > 3)
        assert broker.arrived[3] == broker.arrived[0], "the relay did not start again with the first unsettled event"
        wait_until(lambda: len(broker.arrived) == 6)
    assert (broker.arrived[4].event_id, harness.sent()) == ("another-event", 3)
