"""Rare states in which the pruners must keep a row, although it is old enough."""

from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime

import pytest
from sqlalchemy import Engine, insert, select

from pillarbox import install
from pillarbox.core.inbox.failures import Failure
from pillarbox.core.inbox.sql import parking
from pillarbox.core.relay.store import EVERY_KEY
from pillarbox.core.retention.pruner import Pruner
from pillarbox.core.retention.sql.archive import ArchivedEvent
from pillarbox.core.retention.sql.inbox_selection import delete_history
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.schema import inbox_event, inbox_repair
from pillarbox.errors import ArchiveFailedError
from pillarbox.support.config.models import RetentionConfig
from tests.support.outbox.event_specs import DAY, EventSpec, event_ids, insert_events, receipt_ids, snapshot_tables
from tests.support.outbox.pruning import run
from tests.support.outbox.sql_outbox import SqlOutbox

pytestmark = pytest.mark.matrix("each_case")

archive = None
"""The archive function of the current test. `retention.archive` takes only an import path."""


@pytest.fixture
def engine(outbox: SqlOutbox) -> Iterator[Engine]:
    engine = create_own_engine(outbox.url, pool_size=2)
    yield engine
    engine.dispose()


def add_old_events(outbox: SqlOutbox, *deliveries: list[str | None]) -> list[int]:
    """Return the events' row IDs. One more event follows them, because the last one is never pruned."""
    specs = [EventSpec(states, [60] * len(states)) for states in deliveries]
    insert_events(outbox, [*specs, EventSpec(["SENT"], [1])])
    return [spec.number for spec in specs]


def execute(outbox: SqlOutbox, sql: str) -> None:
    with outbox.engine.begin() as connection:
        connection.exec_driver_sql(sql)


def hold_dead_letters(outbox: SqlOutbox, key_hash: object = "key_hash") -> None:
    execute(
        outbox,
        "INSERT INTO pillarbox_hold (partition_no, key_hash, destination_hash, mode, head_id, since, destination,"
        f" reason) SELECT partition_no, {key_hash}, destination_no, 'dead', id, error_at, 'orders', 'broken'"
        " FROM pillarbox_parked WHERE state = 'DEAD'",
    )


def read_hold_modes(outbox: SqlOutbox) -> list[str]:
    with outbox.engine.begin() as connection:
        return list(connection.exec_driver_sql("SELECT mode FROM pillarbox_hold ORDER BY head_id").scalars())


def open_pruner(engine: Engine) -> closing[Pruner]:
    path = f"{__name__}:archive" if archive else None
    return closing(Pruner(engine, RetentionConfig(keep=7 * DAY, keep_dead=30 * DAY, archive=path)))


def prune(engine: Engine) -> None:
    with open_pruner(engine) as pruner:
        run(pruner, pause=lambda seconds: None)


def assert_nothing_is_pruned(outbox: SqlOutbox, engine: Engine) -> None:
    before = snapshot_tables(outbox)
    prune(engine)
    assert snapshot_tables(outbox) == before


# Holds


def test_dead_letter_that_holds_a_whole_destination_is_kept(outbox: SqlOutbox, engine: Engine) -> None:
    add_old_events(outbox, ["DEAD"])
    hold_dead_letters(outbox, EVERY_KEY)
    assert_nothing_is_pruned(outbox, engine)


@pytest.mark.parametrize("state", ["RETRY", "SCHEDULED"])
def test_dead_letter_is_kept_while_a_later_event_of_its_key_is_parked(
    outbox: SqlOutbox, engine: Engine, state: str
) -> None:
    add_old_events(outbox, ["DEAD"], [state])
    execute(outbox, "UPDATE pillarbox_parked SET partition_no = 1, key_hash = 1, destination_hash = 0")
    hold_dead_letters(outbox)
    assert_nothing_is_pruned(outbox, engine)


def test_dead_letter_keeps_its_hold_while_its_other_delivery_waits(outbox: SqlOutbox, engine: Engine) -> None:
    add_old_events(outbox, ["DEAD", "RETRY"])
    hold_dead_letters(outbox)
    assert_nothing_is_pruned(outbox, engine)


def test_pruning_dead_letters_releases_no_hold_of_another_destination_or_key(outbox: SqlOutbox, engine: Engine) -> None:
    expired = [EventSpec(["DEAD"], [60]), EventSpec(["DEAD"], [60])]
    same_key, other_key = EventSpec(["SENT", "DEAD"], [1, 1]), EventSpec(["DEAD"], [1])
    insert_events(outbox, [*expired, same_key, other_key, EventSpec(["SENT"], [1])])
    execute(outbox, "UPDATE pillarbox_parked SET partition_no = 1")
    execute(outbox, f"UPDATE pillarbox_parked SET key_hash = 1 WHERE id IN ({expired[0].number}, {same_key.number})")
    hold_dead_letters(outbox)

    prune(engine)

    assert read_hold_modes(outbox) == ["drain", "drain", "dead", "dead"]
    assert outbox.rows("SELECT mode FROM pillarbox_hold WHERE due_at IS NOT NULL") == [("drain",)] * 2


# Events that are in use


@pytest.mark.parametrize("state", ["RETRY", "HELD", "SCHEDULED"])
def test_event_with_an_old_receipt_is_kept_while_it_waits_to_be_published_again(
    outbox: SqlOutbox, engine: Engine, state: str
) -> None:
    add_old_events(outbox, [state], [state, "DEAD"])
    execute(
        outbox,
        "INSERT INTO pillarbox_receipt (id, destination_no, sent_at, relay, token)"
        " SELECT id, 0, error_at, 'relay', 1 FROM pillarbox_parked WHERE destination_no = 0",
    )
    assert_nothing_is_pruned(outbox, engine)


@pytest.mark.parametrize("shared_outbox", ["postgres"], indirect=True)
def test_locked_event_is_not_mistaken_for_a_deleted_one(outbox: SqlOutbox, engine: Engine) -> None:
    """Without its receipt, a published event would look lost, and an operator would publish it again."""
    add_old_events(outbox, ["SENT"], ["DEAD"])
    with outbox.engine.begin() as operator:
        operator.exec_driver_sql("SELECT 1 FROM pillarbox_event FOR UPDATE")
        assert_nothing_is_pruned(outbox, engine)


@pytest.mark.parametrize("deliveries", [["SENT"], ["SENT", "DEAD"]], ids=["sent", "dead"])
def test_event_that_does_not_fit_into_a_batch_keeps_all_its_rows(
    outbox: SqlOutbox, engine: Engine, deliveries: list[str | None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pillarbox.core.retention.pruner.MAX_BYTES", 1)
    _, second = add_old_events(outbox, deliveries, deliveries)
    hold_dead_letters(outbox)

    with open_pruner(engine) as pruner:
        while not pruner.removed:
            pruner.step()

    tables = snapshot_tables(outbox)
    assert second in event_ids(outbox) & receipt_ids(outbox)
    assert len(tables["pillarbox_parked"]) == read_hold_modes(outbox).count("dead") == deliveries.count("DEAD")


# Archiving


def test_dead_letter_is_kept_when_the_archive_function_fails(
    outbox: SqlOutbox, engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(events: list[ArchivedEvent]) -> None:
        raise OSError("the bucket is full")

    monkeypatch.setitem(globals(), "archive", refuse)
    (row_id,) = add_old_events(outbox, ["DEAD"])

    with pytest.raises(ArchiveFailedError):
        prune(engine)
    assert row_id in event_ids(outbox)


def test_only_dead_letters_that_were_archived_and_are_still_dead_are_pruned(
    outbox: SqlOutbox, engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    unchanged, replayed, unarchived = add_old_events(outbox, ["DEAD"], ["DEAD"], ["DEAD", "RETRY"])

    def change_states_meanwhile(events: list[ArchivedEvent]) -> None:
        execute(outbox, f"UPDATE pillarbox_parked SET state = 'RETRY', due_at = error_at WHERE id = {replayed}")
        execute(outbox, f"UPDATE pillarbox_parked SET state = 'DEAD', due_at = NULL WHERE id = {unarchived}")

    monkeypatch.setitem(globals(), "archive", change_states_meanwhile)
    prune(engine)

    assert event_ids(outbox) & {unchanged, replayed, unarchived} == {replayed, unarchived}


# The inbox


def test_repair_is_kept_while_its_event_is_parked_or_would_look_handled(sqlite_url: str) -> None:
    engine = create_own_engine(sqlite_url)
    install(engine, ["inbox"])
    long_ago = datetime(2020, 1, 1, tzinfo=UTC)
    repair = {"consumer": "stock", "acted_at": long_ago, "acted_by": "ann", "reason": "", "attempts": 1, "error": ""}
    actions = {"parked": "replay", "handled": "replay", "discarded": "discard", "pruned": "discard"}

    with engine.begin() as connection:
        for event_id, action in actions.items():
            connection.execute(insert(inbox_repair).values(event_id=event_id, action=action, **repair))
        for event_id in ("handled", "discarded"):
            connection.execute(insert(inbox_event).values(consumer="stock", event_id=event_id, applied_at=long_ago))
        event = parking.NewEvent(1, "parked", "orders", "0/1", "k", {}, b"{}", Failure("KeyError", 1, None))
        parking.park(connection, consumer="stock", events=[event])

        delete_history(connection, keep=30 * DAY, limit=10)

        assert set(connection.scalars(select(inbox_repair.c.event_id))) == {"parked", "discarded"}
    engine.dispose()
