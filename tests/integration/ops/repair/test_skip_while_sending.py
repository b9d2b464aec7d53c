"""An operator discards the head of a held key while the relay is retrying it."""

import pytest

from pillarbox.core.relay.store import SettleResult
from pillarbox.events.destination import Destination
from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.relay.dead_letters import repair
from tests.support.store.harness import event, hold_on, ordering_key_of, park

pytestmark = pytest.mark.matrix("each_case_on_mysql_and_postgres")


@pytest.mark.parametrize("state", ["RETRY", "DEAD"])
def test_event_that_fails_after_it_was_skipped_stays_discarded_and_unblocks_its_key(
    outbox: SqlOutbox, state: str
) -> None:
    first, second, third = outbox.add([event(key="a") for _ in range(3)])
    relay = outbox.relay()
    head, *behind = relay.read()
    mode = "backoff" if state == "RETRY" else "dead"
    relay.settle(
        parked=[park(head, "RETRY", 0.0), *(park(delivery, "HELD") for delivery in behind)],
        holds=[hold_on(head, "backoff", 0.0)],
    )
    (retried,) = relay.store.read_parked(ordering_key_of(head), 1, 10**6).deliveries
    assert repair(outbox.engine, "discard", key="a") == 1
    settled = relay.settle(
        parked_again=[park(retried, state, 5.0 if state == "RETRY" else None)],  # type: ignore[arg-type]
        holds=[hold_on(retried, mode, 5.0)],  # type: ignore[arg-type]
    )
    assert settled == SettleResult(0, 0, vanished=(head.key,))
    assert outbox.states() == {(first, 0): "DISCARDED", (second, 0): "HELD", (third, 0): "HELD"}
    assert [hold.mode for hold in relay.store.holds(range(16), drain_only=True)] == ["drain"]


def test_event_that_is_confirmed_after_it_was_skipped_gets_a_receipt(outbox: SqlOutbox) -> None:
    outbox.add([event(key="a")])
    relay = outbox.relay()
    (head,) = relay.read()
    relay.settle(parked=[park(head, "RETRY", 0.0)], holds=[hold_on(head, "backoff", 0.0)])
    assert repair(outbox.engine, "discard", key="a") == 1
    assert relay.settle(sent_parked=[head], freed=[ordering_key_of(head)]) == SettleResult(1, 0)
    assert list(outbox.states().values()) == ["SENT"]


def test_discarding_one_delivery_of_an_event_does_not_unblock_its_other_destination(outbox: SqlOutbox) -> None:
    """With its old hold, the next owner would publish the key's later events although the event is a dead letter."""
    outbox.add([event(key="a")], [Destination("audit")])
    relay = outbox.relay()
    discarded, failed = deliveries = relay.read()
    relay.settle(
        parked=[park(delivery, "RETRY", 0.0) for delivery in deliveries],
        holds=[hold_on(delivery, "backoff", 0.0) for delivery in deliveries],
    )
    assert repair(outbox.engine, "discard", destination="things") == 1

    relay.settle(
        parked_again=[park(delivery, "DEAD") for delivery in deliveries],
        holds=[hold_on(delivery, "dead") for delivery in deliveries],
    )

    assert outbox.ordered_states() == ["DISCARDED", "DEAD"]
    assert relay.hold_modes() == {ordering_key_of(discarded): "drain", ordering_key_of(failed): "dead"}
