"""A replay, discard or requeue changes only the deliveries that the operator has seen, and only their own holds."""

from collections.abc import Sequence
from functools import partial
from typing import Literal

import pytest

from pillarbox.core.relay.sql.repair import changes as repair_sql
from pillarbox.core.relay.sql.repair.failures import FailureFilter, FailureRow, iter_failed_rows
from pillarbox.core.relay.store import EVERY_KEY
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.sql.deliveries import DeliveryState, read_deliveries
from pillarbox.db.sql.event_rows import ERASED_CONTENT_TYPE
from pillarbox.db.sql.events import get_by_row_ids
from pillarbox.events.destination import Destination
from tests.support.outbox.races import before_statement, count_locked
from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.relay.dead_letters import repair
from tests.support.store.harness import event, hold_on, keys_in_partition, park

pytestmark = pytest.mark.parametrize("shared_outbox", ["postgres", "mysql"], indirect=True)

AUDIT = {"by": "ann", "reason": "checked"}


def read_failures(outbox: SqlOutbox) -> list[FailureRow]:
    with outbox.engine.connect() as connection:
        return sorted(iter_failed_rows(connection, FailureFilter()), key=lambda row: (row.id, row.destination_no))


def change(outbox: SqlOutbox, action: str, rows: Sequence[FailureRow]) -> int:
    change_rows = getattr(repair_sql, f"{action}_rows")
    return len(Transactions(outbox.engine).write(partial(change_rows, rows=rows, **AUDIT)))


# Failures


@pytest.mark.parametrize("action", ["replay", "discard"])
def test_failure_that_has_changed_since_it_was_listed_is_left_alone(
    outbox: SqlOutbox, monkeypatch: pytest.MonkeyPatch, action: str
) -> None:
    """No row of the first page is unchanged."""
    monkeypatch.setattr(repair_sql, "PAGE_SIZE", 2)
    outbox.add([event(key="k") for _ in range(6)])
    relay = outbox.relay()
    sent, failed_again, *dead = relay.read()
    relay.settle(parked=[park(sent, "RETRY", 600), park(failed_again, "RETRY", 600)])
    relay.settle(parked=[*(park(delivery, "DEAD") for delivery in dead[:3]), park(dead[3], "RETRY", 600)])
    listed = read_failures(outbox)

    relay.settle(sent_parked=[sent], parked_again=[park(failed_again, "RETRY", 600)])
    change(outbox, "discard", [listed[2]])
    change(outbox, "replay", [listed[4]])

    assert change(outbox, action, listed) == 2
    changed = "RETRY" if action == "replay" else "DISCARDED"
    assert outbox.ordered_states() == ["SENT", "RETRY", "DISCARDED", changed, "RETRY", changed]


@pytest.mark.parametrize(("action", "state"), [("replay", "RETRY"), ("discard", "RETRY"), ("release", "DEAD")])
def test_row_that_fails_again_just_before_its_page_is_locked_keeps_its_hold_and_is_not_audited(
    outbox: SqlOutbox, action: str, state: Literal["RETRY", "DEAD"]
) -> None:
    outbox.add([event(key=key) for key in keys_in_partition(1, 2)])
    relay = outbox.relay()
    changed, unchanged = deliveries = relay.read()
    holds = [hold_on(delivery, "dead" if state == "DEAD" else "backoff", 600) for delivery in deliveries]
    relay.settle(parked=[park(delivery, state, 600) for delivery in deliveries], holds=holds)
    listed = read_failures(outbox)

    def fail_again() -> None:
        change(outbox, "replay", listed[:1])
        relay.settle(parked_again=[park(changed, "DEAD")], holds=[hold_on(changed, "dead")])
        outbox.run("DELETE FROM pillarbox_repair")

    with before_statement(outbox.engine, "FOR UPDATE", fail_again):
        assert change(outbox, action, listed) == 1

    assert outbox.ordered_states()[0] == "DEAD"
    assert [relay.hold_modes()[hold.ordering_key] for hold in holds] == ["dead", "drain"]
    assert outbox.rows("SELECT id FROM pillarbox_repair") == [(unchanged.key.id,)]


def test_replay_makes_a_retry_due_and_keeps_its_attempts(outbox: SqlOutbox) -> None:
    outbox.add([event()], [Destination("audit")])
    relay = outbox.relay()
    _, in_audit = deliveries = relay.read()
    relay.settle(parked=[park(delivery, "RETRY", 600) for delivery in deliveries])

    assert repair(outbox.engine, "replay", destination="audit") == 1

    relay.store.move_due(relay.leases, 10)
    assert relay.read() == [in_audit._replace(attempts=1)]


def test_replay_releases_the_hold_of_each_head_and_no_other_one(outbox: SqlOutbox) -> None:
    """In partitions 1 and 2, the first key has a hold for each destination. In 3 and 4, the destination has a hold."""
    keys = [*keys_in_partition(1, 3), *(keys_in_partition(number, 1)[0] for number in (2, 3, 4))]
    outbox.add([event(key=key) for key in keys], [Destination("audit")])
    relay = outbox.relay()
    deliveries = relay.read()
    holds = [hold_on(delivery, "dead") for delivery in deliveries[:8]]
    holds += [hold_on(delivery, "outage", 600, EVERY_KEY) for delivery in deliveries[8:]]
    relay.settle(parked=[park(delivery, "DEAD") for delivery in deliveries], holds=holds)
    replayed = [0, 1, 2, 7, 8]

    change(outbox, "replay", [read_failures(outbox)[index] for index in replayed])

    modes = relay.hold_modes()
    assert [index for index, hold in enumerate(holds) if modes[hold.ordering_key] == "drain"] == replayed


def test_release_applies_only_to_a_dead_letter_that_is_the_head_of_its_hold(outbox: SqlOutbox) -> None:
    outbox.add([event(key=key) for key in "aab"])
    relay = outbox.relay()
    head, behind, retry = sorted(relay.read(), key=lambda delivery: delivery.key.id)
    relay.settle(
        parked=[park(head, "DEAD"), park(behind, "DEAD"), park(retry, "RETRY", 600)],
        holds=[hold_on(head, "dead"), hold_on(retry, "backoff", 600)],
    )

    assert change(outbox, "release", read_failures(outbox)[1:]) == 0
    assert sorted(relay.hold_modes().values()) == ["backoff", "dead"]


def test_relay_cannot_change_a_failure_or_its_hold_while_it_is_replayed(outbox: SqlOutbox) -> None:
    outbox.add([event()])
    relay = outbox.relay()
    (head,) = relay.read()
    relay.settle(parked=[park(head, "RETRY", 600)], holds=[hold_on(head, "backoff", 600)])

    def count_locked_rows() -> list[int]:
        return [count_locked(outbox, table) for table in ("pillarbox_hold", "pillarbox_parked")]

    with before_statement(outbox.engine, "INSERT INTO pillarbox_repair", count_locked_rows) as counts:
        change(outbox, "replay", read_failures(outbox))

    assert counts == [[1, 1]]


def test_replay_by_event_id_does_not_repeat_a_delivery_that_is_sent_or_waiting(outbox: SqlOutbox) -> None:
    messages = [event(key="k") for _ in range(2)]
    outbox.add(messages, [Destination("audit")])
    relay = outbox.relay()
    relay.settle(sent=relay.read()[:1])
    outbox.run("DELETE FROM pillarbox_ready WHERE destination_no = 1")
    event_ids = [message.event_id for message in messages]

    Transactions(outbox.engine).write(partial(repair_sql.replay, event_ids=event_ids, **AUDIT))

    assert [destination_no for _, destination_no in outbox.parked() if destination_no == 0] == []


# Requeuing


def read_delivery_states(outbox: SqlOutbox, row_ids: Sequence[int]) -> list[DeliveryState]:
    with outbox.engine.connect() as connection:
        return read_deliveries(connection, get_by_row_ids(connection, row_ids))


def requeue(outbox: SqlOutbox, deliveries: Sequence[DeliveryState]) -> int:
    return Transactions(outbox.engine).write(partial(repair_sql.requeue_deliveries, deliveries=deliveries, **AUDIT))


def test_requeued_delivery_returns_unchanged_and_only_it_loses_its_receipt(outbox: SqlOutbox) -> None:
    row_ids = outbox.add([event(key="k"), event(key=None), event(key="other")], [Destination("audit")])
    relay = outbox.relay()
    deliveries = sorted(relay.read(), key=lambda delivery: delivery.key[1:])
    relay.settle(sent=deliveries)
    sent = read_delivery_states(outbox, row_ids)

    assert requeue(outbox, [sent[1], sent[2]]) == 2

    assert outbox.ordered_states() == ["SENT", "RETRY", "RETRY", "SENT", "SENT", "SENT"]
    assert len(outbox.receipts()) == 4
    relay.store.move_due(relay.leases, 10)
    assert set(relay.read()) == {deliveries[1], deliveries[2]}


def test_delivery_that_was_published_again_since_it_was_listed_is_not_requeued(outbox: SqlOutbox) -> None:
    row_ids = outbox.add([event()])
    relay = outbox.relay()
    deliveries = relay.read()
    relay.settle(sent=deliveries)
    listed = read_delivery_states(outbox, row_ids)
    requeue(outbox, listed)
    relay.settle(sent_parked=deliveries)

    assert requeue(outbox, listed) == 0


def test_deliveries_that_change_just_before_the_lock_keep_their_hold_and_receipt_and_are_not_audited(
    outbox: SqlOutbox,
) -> None:
    """Another operator requeues two of the three deliveries. One then becomes a dead letter, and one is sent again."""
    row_ids = outbox.add([event(key=key) for key in keys_in_partition(1, 3)])
    relay = outbox.relay()
    dead, sent_again, unchanged = deliveries = relay.read()
    relay.settle(sent=deliveries)
    listed = read_delivery_states(outbox, row_ids)

    def requeue_and_settle() -> None:
        requeue(outbox, listed[:2])
        relay.settle(sent_parked=[sent_again], parked_again=[park(dead, "DEAD")], holds=[hold_on(dead, "dead")])
        outbox.run("DELETE FROM pillarbox_repair")

    with before_statement(outbox.engine, "FOR UPDATE", requeue_and_settle):
        assert requeue(outbox, listed) == 1

    assert outbox.ordered_states() == ["DEAD", "SENT", "RETRY"]
    assert list(relay.hold_modes().values()) == ["dead"]
    assert outbox.rows("SELECT id FROM pillarbox_repair") == [(unchanged.key.id,)]


def test_requeued_delivery_waits_for_the_hold_on_its_own_destination(outbox: SqlOutbox) -> None:
    row_ids = outbox.add([event(key="k"), event(key="k")], [Destination("audit")])
    relay = outbox.relay()
    *sent, head = relay.read()
    relay.settle(sent=sent, parked=[park(head, "DEAD")], holds=[hold_on(head, "dead")])

    requeue(outbox, read_delivery_states(outbox, row_ids[:1]))

    relay.store.move_due(relay.leases, 10)
    assert outbox.ordered_states() == ["PENDING", "RETRY", "SENT", "DEAD"]
    assert list(relay.hold_modes().values()) == ["dead"]


def test_event_cannot_be_pruned_while_it_is_requeued(outbox: SqlOutbox) -> None:
    row_ids = outbox.add([event(), event()])
    relay = outbox.relay()
    relay.settle(sent=relay.read())
    listed = read_delivery_states(outbox, row_ids)

    with before_statement(outbox.engine, "UNION ALL", partial(count_locked, outbox, "pillarbox_event")) as counts:
        requeue(outbox, listed)

    assert counts == [2]


def test_erased_event_is_neither_requeued_nor_replayed(outbox: SqlOutbox) -> None:
    orphan = event(key="k")
    row_ids = outbox.add([event(key="k"), orphan])
    relay = outbox.relay()
    relay.settle(sent=relay.read()[:1])
    outbox.run("DELETE FROM pillarbox_ready", f"UPDATE pillarbox_event SET content_type = '{ERASED_CONTENT_TYPE}'")

    requeue(outbox, read_delivery_states(outbox, row_ids))
    Transactions(outbox.engine).write(partial(repair_sql.replay, event_ids=[orphan.event_id], **AUDIT))

    assert outbox.ordered_states() == ["SENT"]
