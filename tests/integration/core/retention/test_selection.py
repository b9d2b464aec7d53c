"""The checks that the pruner makes directly before it deletes an event."""

from functools import partial
from typing import Any

import pytest
from sqlalchemy import Connection

from pillarbox.core.retention.sql import selection
from pillarbox.support.config.models import RetentionConfig
from tests.support.outbox.event_specs import DAY, EventSpec, insert_events
from tests.support.outbox.races import before_statement
from tests.support.outbox.sql_outbox import SqlOutbox

KEEP = RetentionConfig(keep=7 * DAY, keep_dead=30 * DAY)


def insert(outbox: SqlOutbox, *specs: EventSpec) -> list[int]:
    """Insert the events and return their row IDs. One more event follows, because the last one is never pruned."""
    insert_events(outbox, [*specs, EventSpec(["SENT"], [1])])
    return [spec.number for spec in specs]


def hold_parked_keys(outbox: SqlOutbox) -> None:
    with outbox.engine.begin() as connection:
        connection.exec_driver_sql(
            "INSERT INTO pillarbox_hold (partition_no, key_hash, destination_hash, mode, head_id, since, destination,"
            " reason) SELECT partition_no, key_hash, 5, 'dead', id, error_at, 'orders', 'broken' FROM pillarbox_parked"
            " WHERE state = 'DEAD' AND destination_no = 0"
        )


def find_prunable(outbox: SqlOutbox, ids: list[int], *, lock: bool = True) -> list[int]:
    with outbox.engine.begin() as connection:
        scope = selection.read_scope(connection, KEEP)
        receipts = selection.scan_receipts(connection, 0, scope, 100)
        sent = selection.find_prunable_sent(connection, receipts, scope, lock=lock)
        dead = selection.find_prunable_dead(connection, ids, scope, lock=lock)

    dead_ids = {*(row.id for row in dead.events), *dead.dangling}
    assert {key.id for key in dead.parked} == dead_ids
    assert {*dead.receipts, *dead.holds.values()} <= dead_ids, "an event that is kept also keeps its receipts and holds"
    return sorted([*(row.id for row in sent.events), *sent.dangling, *dead_ids])


@pytest.mark.parametrize(
    "states",
    [["SENT", "SENT"], ["SENT", "DEAD"], ["SENT", "CANCELED"], ["DEAD", "DEAD"], ["DISCARDED", "DEAD"]],
    ids="-".join,
)
def test_event_is_kept_until_its_last_delivery_has_expired(outbox: SqlOutbox, states: list[str | None]) -> None:
    ids = insert(outbox, *(EventSpec(states, days) for days in ([60, 60], [60, 1], [1, 60])))
    assert find_prunable(outbox, ids) == ids[:1]


def test_each_state_expires_after_its_own_retention_period(outbox: SqlOutbox) -> None:
    states = (["DEAD", "SENT"], ["CANCELED", "SENT"], ["DISCARDED", "SENT"])
    ids = insert(outbox, *(EventSpec([*deliveries], [20, 20]) for deliveries in states))
    assert find_prunable(outbox, ids) == [ids[1]]


@pytest.mark.parametrize("state", ["SENT", "DEAD"])
def test_event_is_kept_if_a_delivery_is_an_orphan(outbox: SqlOutbox, state: str) -> None:
    """An operator still has to requeue the orphan. In the last event, a stray row takes its place."""
    specs = [EventSpec([state, None], [60, 60]), EventSpec([None, state], [60, 60]), EventSpec([state], [60])]
    ids = insert(outbox, *specs)
    for table in ("pillarbox_receipt", "pillarbox_parked"):
        outbox.run(f"UPDATE {table} SET destination_no = 1 WHERE id = {ids[-1]}")

    assert find_prunable(outbox, ids) == []


@pytest.mark.parametrize("behind", ["READY", "HELD"])
def test_each_of_several_dead_letters_is_kept_only_for_the_events_behind_it(
    outbox: SqlOutbox, monkeypatch: pytest.MonkeyPatch, behind: str
) -> None:
    """The dead letters are in partitions 1, 2, 2 and 3. Nothing waits for the third."""
    monkeypatch.setattr(selection, "_KEYS_PER_STATEMENT", 1)
    monkeypatch.setattr(selection, "IDS_PER_STATEMENT", 1)
    ids = insert(outbox, *(EventSpec([state], [60]) for state in ["DEAD"] * 4 + [behind] * 3))
    for row_id, key_hash in zip(ids, (1, 2, 18, 3, 1, 2, 3), strict=True):
        for table in ("pillarbox_ready", "pillarbox_parked"):
            outbox.run(f"UPDATE {table} SET partition_no = {key_hash % 16}, key_hash = {key_hash} WHERE id = {row_id}")
    outbox.run("UPDATE pillarbox_parked SET destination_hash = 5")
    hold_parked_keys(outbox)

    assert find_prunable(outbox, ids) == [ids[2]]


@pytest.mark.parametrize("state", ["SENT", "DEAD"])
def test_rows_of_a_deleted_event_are_kept_while_one_of_its_deliveries_waits(outbox: SqlOutbox, state: str) -> None:
    ids = insert(outbox, EventSpec([state, "READY"], [60, 60], no_event=True), EventSpec([state], [60], no_event=True))
    with outbox.engine.begin() as connection:
        scope = selection.read_scope(connection, KEEP)
        receipts = selection.scan_receipts(connection, 0, scope._replace(end_id=scope.highest_id), 100)
        sent = selection.find_prunable_sent(connection, receipts, scope, lock=True)
        dead = selection.find_prunable_dead(connection, ids, scope, lock=True)

    assert [*sent.dangling, *dead.dangling] == ids[1:]


def test_dead_letter_without_a_retention_period_is_kept_although_its_other_delivery_was_canceled(
    outbox: SqlOutbox,
) -> None:
    ids = insert(outbox, EventSpec(["CANCELED", "DEAD"], [60, 60]))
    with outbox.engine.begin() as connection:
        scope = selection.read_scope(connection, RetentionConfig(keep=DAY, keep_dead=None))
        assert selection.find_prunable_dead(connection, ids, scope, lock=True).events == []


def test_dead_letter_may_expire_sooner_than_a_published_event(outbox: SqlOutbox) -> None:
    (row_id,) = insert(outbox, EventSpec(["DEAD"], [60]))
    with outbox.engine.begin() as connection:
        scope = selection.read_scope(connection, RetentionConfig(keep=365 * DAY, keep_dead=DAY))
        assert selection.scan_dead_letters(connection, "DEAD", 0, scope, 10) == [(row_id, True)]


def test_dead_letter_is_kept_if_the_backlog_is_too_long_to_search_for_its_key(
    outbox: SqlOutbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    ids = insert(outbox, EventSpec(["DEAD"], [60]))
    hold_parked_keys(outbox)
    with outbox.engine.begin() as connection:  # An event with another key, in the same partition.
        connection.exec_driver_sql(
            "INSERT INTO pillarbox_ready (partition_no, key_hash, id, destination_no)"
            " SELECT partition_no, key_hash + 16, id + 1, 0 FROM pillarbox_parked"
        )
    assert find_prunable(outbox, ids) == ids
    monkeypatch.setattr(selection, "_MAX_READY_ROWS", 1)
    assert find_prunable(outbox, ids) == []


@pytest.mark.parametrize("shared_outbox", ["postgres"], indirect=True)
@pytest.mark.parametrize(
    ("state", "table"),
    [
        ("SENT", "pillarbox_event"),
        ("DEAD", "pillarbox_event"),
        ("DEAD", "pillarbox_parked"),
        ("DEAD", "pillarbox_hold"),
    ],
)
def test_event_is_kept_while_an_operator_has_locked_one_of_its_rows(outbox: SqlOutbox, state: str, table: str) -> None:
    """The operator may be requeuing or replaying the first event. The second event is not locked."""
    ids = insert(outbox, *(EventSpec([state, "SENT"], [60, 60]) for _ in range(2)))
    hold_parked_keys(outbox)
    id_column = "head_id" if table == "pillarbox_hold" else "id"

    with outbox.engine.begin() as operator:
        operator.exec_driver_sql(f"SELECT 1 FROM {table} WHERE {id_column} = {ids[0]} FOR UPDATE")
        assert find_prunable(outbox, ids) == ids[1:]
        assert find_prunable(outbox, ids, lock=False) == ids  # A dry run takes no locks.
    assert find_prunable(outbox, ids) == ids


@pytest.mark.parametrize("shared_outbox", ["postgres"], indirect=True)
def test_event_is_kept_while_an_operator_has_locked_one_of_its_dead_letters(outbox: SqlOutbox) -> None:
    ids = insert(outbox, EventSpec(["DEAD", "DEAD"], [60, 60]))
    outbox.run(  # With this receipt, the event would look finished without its second dead letter.
        "INSERT INTO pillarbox_receipt (id, destination_no, sent_at, relay, token)"
        f" VALUES ({ids[0]}, 1, '2020-01-01', 'relay', 1)"
    )
    with outbox.engine.begin() as operator:
        operator.exec_driver_sql("SELECT 1 FROM pillarbox_parked WHERE destination_no = 1 FOR UPDATE")
        assert find_prunable(outbox, ids) == []


@pytest.mark.parametrize("shared_outbox", ["postgres", "mysql"], indirect=True)
@pytest.mark.parametrize("state", ["SENT", "DEAD"])
def test_event_that_is_queued_again_just_before_it_is_locked_is_kept(outbox: SqlOutbox, state: str) -> None:
    ids = insert(outbox, *(EventSpec([state, "SENT"], [60, 60]) for _ in range(2)))
    hold_parked_keys(outbox)
    queue = f"INSERT INTO pillarbox_ready (partition_no, id, destination_no, key_hash) VALUES (1, {ids[0]}, 0, 1)"

    with before_statement(outbox.engine, "more_destinations", partial(outbox.run, queue)):
        assert find_prunable(outbox, ids) == ids[1:]


@pytest.mark.matrix("each_combination")
@pytest.mark.parametrize(
    "change", ["state = 'RETRY', due_at = error_at", "error_at = CURRENT_TIMESTAMP"], ids=["waiting", "failed_again"]
)
def test_dead_letter_that_is_replayed_just_before_it_is_locked_is_kept(
    outbox: SqlOutbox, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    ids = insert(outbox, *(EventSpec(["DEAD", "SENT"], [60, 60]) for _ in range(2)))
    hold_parked_keys(outbox)
    lock_parked = selection.lock_parked

    def replay_and_lock(connection: Connection, *arguments: Any) -> Any:
        connection.exec_driver_sql(f"UPDATE pillarbox_parked SET {change} WHERE id = {ids[0]}")
        return lock_parked(connection, *arguments)

    monkeypatch.setattr(selection, "lock_parked", replay_and_lock)
    assert find_prunable(outbox, ids) == ids[1:]
