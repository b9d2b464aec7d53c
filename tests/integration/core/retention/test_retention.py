"""Which events the pruner removes and which it keeps, on every database."""

from contextlib import closing
from dataclasses import replace
from unittest import mock

import pytest
from sqlalchemy import Engine
from sqlalchemy import event as sqlalchemy_event

from pillarbox.core.retention.pruner import ARCHIVE_TO_TABLE, Pruner
from pillarbox.core.retention.sql import selection
from pillarbox.core.retention.sql.archive import ArchivedEvent, ArchiveFunction
from pillarbox.core.retention.sql.lock import create_prune_lock
from pillarbox.core.retention.sql.selection import read_scope
from pillarbox.db.connections.engines import Timeouts, create_own_engine
from pillarbox.db.connections.transactions import Transactions
from pillarbox.errors import ArchiveFailedError
from pillarbox.ops.repair.prune_preview import preview
from pillarbox.support import faultpoints
from pillarbox.support.config.models import RetentionConfig
from pillarbox.support.process.clock import SystemClock
from services.waiting import wait_until
from tests.support.outbox.event_specs import (
    DAY,
    EventSpec,
    event_ids,
    insert_events,
    random_events,
    receipt_ids,
    snapshot_tables,
)
from tests.support.outbox.pruning import run
from tests.support.outbox.sql_outbox import SqlOutbox

pytestmark = pytest.mark.matrix("each_case_on_mysql_and_postgres")

WEEK = RetentionConfig(keep=7 * DAY)


@pytest.fixture
def engine(outbox: SqlOutbox):
    engine = create_own_engine(outbox.url, pool_size=2, timeouts=Timeouts(lock=1))
    yield engine
    engine.dispose()


def import_path_of(function: ArchiveFunction) -> str:
    """Make a test's local function importable, as `retention.archive` requires."""
    globals()[function.__name__] = function
    return f"{__name__}:{function.__name__}"


def prune(engine: Engine, settings: RetentionConfig) -> Pruner:
    pruner = Pruner(engine, settings)
    last = run(pruner, pause=lambda seconds: None)
    assert last.finished
    pruner.close()
    return pruner


@pytest.mark.matrix("once")
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("keep_dead", [None, 30], ids=["keep-dead-letters", "prune-dead-letters-after-30-days"])
def test_only_finished_events_past_their_retention_are_pruned(
    outbox: SqlOutbox, engine: Engine, seed: int, keep_dead: int | None
) -> None:
    """Events have up to three deliveries, each in any state or without a row."""
    specs = [*random_events(150, seed), EventSpec(["SENT"], [60])]
    insert_events(outbox, specs)
    before = snapshot_tables(outbox)
    highest = specs[-1].number
    prunable = {spec.number for spec in specs if spec.is_prunable(7, keep_dead)} - {highest}
    assert len(prunable) > 10

    pruner = prune(
        engine, RetentionConfig(keep=7 * DAY, keep_dead=None if keep_dead is None else keep_dead * DAY, batch=7)
    )

    after = snapshot_tables(outbox)
    assert pruner.removed == len(prunable)
    assert event_ids(outbox) == {row[0] for row in before["pillarbox_event"]} - prunable
    assert after["pillarbox_ready"] == before["pillarbox_ready"]
    assert after["pillarbox_parked"] == [row for row in before["pillarbox_parked"] if row[2] not in prunable]
    leftovers = {
        spec.number
        for spec in specs
        if replace(spec, no_event=False, unreadable=False).is_prunable(7, None) and spec.no_event
    }
    assert receipt_ids(outbox) == {row[0] for row in before["pillarbox_receipt"]} - prunable - leftovers


def test_event_with_the_highest_id_is_kept_however_old_it_is(outbox: SqlOutbox, engine: Engine) -> None:
    """After a restart, MySQL 5.7 and old MariaDB versions continue from the highest existing ID and could reuse IDs."""
    specs = [EventSpec(["SENT"], [60]) for _ in range(5)]
    insert_events(outbox, specs)
    prune(engine, RetentionConfig(keep=0, keep_dead=0))
    prune(engine, RetentionConfig(keep=0, keep_dead=0))
    assert event_ids(outbox) == receipt_ids(outbox) == {specs[-1].number}


def test_event_with_the_highest_id_is_kept_when_it_is_a_dead_letter(outbox: SqlOutbox, engine: Engine) -> None:
    specs = [EventSpec(["DEAD"], [60]) for _ in range(3)]
    insert_events(outbox, specs)
    prune(engine, RetentionConfig(keep=0, keep_dead=0))
    assert event_ids(outbox) == {specs[-1].number}


@pytest.mark.parametrize("waiting", ["parked", "fresh", "nothing"])
def test_dead_letter_is_kept_while_events_are_held_behind_it(outbox: SqlOutbox, engine: Engine, waiting: str) -> None:
    """An operator still has to replay, skip or discard the dead letter."""
    specs = [EventSpec(["DEAD"], [60]), EventSpec(["DISCARDED"], [60]), EventSpec(["SENT"], [1])]
    insert_events(outbox, specs)
    with outbox.engine.begin() as connection:
        partition, key_hash = connection.exec_driver_sql(
            f"SELECT partition_no, key_hash FROM pillarbox_parked WHERE id = {specs[0].number}"
        ).one()
        connection.exec_driver_sql(
            "INSERT INTO pillarbox_hold"
            " (partition_no, key_hash, destination_hash, mode, head_id, since, destination, reason)"
            f" VALUES ({partition}, {key_hash}, 5, 'dead', {specs[0].number}, '2020-01-01', 'orders', 'broken')"
        )
        row = f"({partition}, {key_hash}, {specs[2].number}, 0"
        if waiting == "fresh":
            connection.exec_driver_sql(
                f"INSERT INTO pillarbox_ready (partition_no, key_hash, id, destination_no) VALUES {row})"
            )
        elif waiting == "parked":
            connection.exec_driver_sql(
                "INSERT INTO pillarbox_parked"
                " (partition_no, key_hash, id, destination_no, destination_hash, state, attempts, error, error_at)"
                f" VALUES {row}, 5, 'HELD', 0, '', '2020-01-01')"
            )
    prune(engine, RetentionConfig(keep=0, keep_dead=30 * DAY))
    with outbox.engine.begin() as connection:
        mode = connection.exec_driver_sql("SELECT mode FROM pillarbox_hold").scalar_one()
        connection.exec_driver_sql("DELETE FROM pillarbox_hold")
    expected = {specs[0].number, specs[2].number} if waiting != "nothing" else {specs[2].number}
    assert (event_ids(outbox), mode) == (expected, "dead" if waiting != "nothing" else "drain")


@pytest.mark.matrix("once")
@pytest.mark.parametrize("seed", range(2))
def test_dry_run_predicts_the_result_and_changes_nothing(outbox: SqlOutbox, engine: Engine, seed: int) -> None:
    insert_events(outbox, [*random_events(100, seed), EventSpec(["SENT"], [1])])
    retention = RetentionConfig(keep=7 * DAY, keep_dead=30 * DAY, batch=10)
    before = snapshot_tables(outbox)
    prediction = preview(Transactions(engine), retention)
    assert snapshot_tables(outbox) == before
    assert prune(engine, retention).removed == prediction.events
    assert prediction.batches >= prediction.events / 10
    assert prediction.states["SENT"].oldest_age > 0
    assert {"DEAD", "PENDING", "RETRY"} <= set(prediction.states)


@pytest.mark.matrix("once")
def test_archive_table_receives_every_pruned_event_with_its_deliveries(outbox: SqlOutbox, engine: Engine) -> None:
    specs = [*random_events(100, 5), EventSpec(["SENT"], [1])]
    insert_events(outbox, specs)
    prunable = {spec.number: spec for spec in specs if spec.is_prunable(7, 30)}
    with outbox.engine.begin() as connection:
        payloads = dict(connection.exec_driver_sql("SELECT id, payload FROM pillarbox_event").all())
    prune(engine, RetentionConfig(keep=7 * DAY, keep_dead=30 * DAY, batch=9, archive=ARCHIVE_TO_TABLE))
    with outbox.engine.begin() as connection:
        events = connection.exec_driver_sql("SELECT id, event_id, payload FROM pillarbox_archive").all()
        deliveries = connection.exec_driver_sql(
            "SELECT a.id, d.destination_no, d.state FROM pillarbox_archive_delivery d"
            " JOIN pillarbox_archive a ON a.event_id = d.event_id"
        ).all()
        for table in ("pillarbox_archive", "pillarbox_archive_delivery"):
            connection.exec_driver_sql(f"DROP TABLE {table}")
    assert {number: bytes(payload) for number, _, payload in events} == {n: bytes(payloads[n]) for n in prunable}
    assert sorted(map(tuple, deliveries)) == sorted(
        (number, destination_no, state)
        for number, spec in prunable.items()
        for destination_no, state in enumerate(spec.deliveries)
    )


@pytest.mark.matrix("each_case")
def test_archive_function_receives_every_event_before_it_is_pruned(outbox: SqlOutbox, engine: Engine) -> None:
    specs = [*random_events(100, 6), EventSpec(["SENT"], [1])]
    insert_events(outbox, specs)
    prunable = {delivery.number: delivery for delivery in specs if delivery.is_prunable(7, 30)}
    archived: list[ArchivedEvent] = []

    def archive(rows: list[ArchivedEvent]) -> None:
        assert {row.id for row in rows} <= event_ids(outbox)
        assert len(rows) <= 9
        archived.extend(rows)

    prune(engine, RetentionConfig(keep=7 * DAY, keep_dead=30 * DAY, batch=9, archive=import_path_of(archive)))
    assert {row.id: [delivery.state for delivery in row.deliveries] for row in archived} == {
        number: spec.deliveries for number, spec in prunable.items()
    }
    assert all(row.message.key == prunable[row.id].key and row.recorded_at.tzinfo for row in archived)


def test_events_are_kept_when_the_archive_function_fails(outbox: SqlOutbox, engine: Engine) -> None:
    insert_events(outbox, [EventSpec(["SENT"], [60]) for _ in range(10)])
    before = snapshot_tables(outbox)

    def refuse(rows: list[ArchivedEvent]) -> None:
        raise OSError("the bucket is full")

    with pytest.raises(ArchiveFailedError, match="the bucket is full"):
        run(Pruner(engine, RetentionConfig(keep=7 * DAY, archive=import_path_of(refuse))))
    assert snapshot_tables(outbox) == before


def test_event_that_becomes_prunable_during_archiving_is_not_pruned_unarchived(
    outbox: SqlOutbox, engine: Engine
) -> None:
    specs = [EventSpec(["SENT"], [60]), EventSpec(["SENT"], [60], also_ready=True), EventSpec(["SENT"], [1])]
    insert_events(outbox, specs)

    def settle_meanwhile(rows: list[ArchivedEvent]) -> None:
        assert [row.id for row in rows] == [specs[0].number]
        with outbox.engine.begin() as connection:
            connection.exec_driver_sql("DELETE FROM pillarbox_ready")

    pruner = Pruner(engine, RetentionConfig(keep=7 * DAY, archive=import_path_of(settle_meanwhile)))
    assert pruner.step().removed == 1
    pruner.close()
    assert event_ids(outbox) == {specs[1].number, specs[2].number}


def test_only_one_pruner_works_at_a_time_and_the_next_takes_over(outbox: SqlOutbox, engine: Engine) -> None:
    insert_events(outbox, [EventSpec(["SENT"], [60]) for _ in range(10)])
    second_engine = create_own_engine(outbox.url, pool_size=2)
    first, second = (
        Pruner(engine, RetentionConfig(keep=7 * DAY, batch=2)),
        Pruner(second_engine, RetentionConfig(keep=7 * DAY, batch=2)),
    )
    assert first.step().removed == 2
    assert second.step().locked_out
    assert first.step().removed == 2
    first.close()
    assert second.step().removed == 2
    assert first.step().locked_out
    second.close()
    second_engine.dispose()


def test_pruner_continues_after_a_pause_longer_than_the_idle_timeout(outbox: SqlOutbox, engine: Engine) -> None:
    if outbox.dialect != "mysql":
        pytest.skip("only MySQL and MariaDB end a session that is idle outside a transaction")
    insert_events(outbox, [EventSpec(["SENT"], [60]) for _ in range(10)])
    short_timeout_engine = create_own_engine(outbox.url, pool_size=2, timeouts=Timeouts(idle=2))
    other_lock = create_prune_lock(engine)

    with closing(Pruner(short_timeout_engine, RetentionConfig(keep=7 * DAY, batch=2))) as pruner:
        assert pruner.step().removed == 2
        wait_until(other_lock.try_acquire)  # The server has ended the session that held the lock.
        other_lock.release()

        assert pruner.step().removed == 2

    short_timeout_engine.dispose()


def test_large_events_are_pruned_in_small_transactions(
    outbox: SqlOutbox, engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    insert_events(outbox, [EventSpec(["SENT"], [60]) for _ in range(10)])
    monkeypatch.setattr("pillarbox.core.retention.pruner.MAX_BYTES", 1)
    pruner = Pruner(engine, WEEK)
    assert [pruner.step().removed for _ in range(9)] == [1] * 9
    pruner.close()
    assert len(event_ids(outbox)) == 1


@pytest.mark.parametrize("state", ["SENT", "DISCARDED"])
def test_large_events_are_not_read_again_for_each_batch(
    outbox: SqlOutbox, engine: Engine, monkeypatch: pytest.MonkeyPatch, state: str
) -> None:
    insert_events(outbox, [*(EventSpec([state], [60]) for _ in range(10)), EventSpec(["READY"], [0])])
    monkeypatch.setattr("pillarbox.core.retention.pruner.MAX_BYTES", 1)

    with mock.patch.object(selection, "read_events", wraps=selection.read_events) as read_events:
        assert prune(engine, RetentionConfig(keep=7 * DAY, keep_dead=7 * DAY)).removed == 10

    assert sum(len(call.args[1]) for call in read_events.call_args_list) < 20


def test_crash_within_a_batch_removes_none_of_its_events(outbox: SqlOutbox, engine: Engine) -> None:
    insert_events(outbox, [EventSpec(["SENT"], [60]) for _ in range(10)])
    before = snapshot_tables(outbox)

    class Crash(BaseException):
        pass

    def crash(point: str) -> None:
        if point == "prune.before-commit":
            raise Crash

    faultpoints.attach(crash)
    try:
        pruner = Pruner(engine, WEEK)
        with pytest.raises(Crash):
            pruner.step()
    finally:
        faultpoints.attach(None)
    assert snapshot_tables(outbox) == before
    pruner.close()
    assert prune(engine, WEEK).removed == 9


def test_rate_limit_is_respected(outbox: SqlOutbox, engine: Engine) -> None:
    insert_events(outbox, [EventSpec(["SENT"], [60]) for _ in range(12)])
    pruner = Pruner(engine, RetentionConfig(keep=7 * DAY, batch=5, rate=10.0))
    started_at = SystemClock().monotonic()
    step = pruner.step()
    pruner.close()
    elapsed = SystemClock().monotonic() - started_at
    assert step.removed == 5
    assert 0.5 - elapsed <= step.pause <= max(0.5, elapsed)  # A slow batch is followed by an equal pause.


def test_replay_records_are_pruned_with_their_event(outbox: SqlOutbox, engine: Engine) -> None:
    specs = [EventSpec(["SENT"], [60]), EventSpec(["SENT"], [1]), EventSpec(["SENT"], [1])]
    insert_events(outbox, specs)
    with outbox.engine.begin() as connection:
        for spec in specs[:2]:
            connection.exec_driver_sql(
                "INSERT INTO pillarbox_repair (id, destination_no, action, acted_at, acted_by, reason, attempts, error)"
                f" VALUES ({spec.number}, 0, 'replay', '2026-01-01', 'me', 'why', 1, 'broken')"
            )
    prune(engine, WEEK)
    assert [row[1] for row in snapshot_tables(outbox)["pillarbox_repair"]] == [specs[1].number]


@pytest.mark.long
def test_pruner_does_not_scan_recent_events(outbox: SqlOutbox, engine: Engine) -> None:
    """Events misdated by a wrong clock do not stop the scan early."""
    specs = [EventSpec(["SENT"], [60]) for _ in range(300)]
    insert_events(outbox, specs)
    first, misdated = specs[0].number, specs[100].number
    with outbox.engine.begin() as connection:
        connection.exec_driver_sql(
            f"UPDATE pillarbox_event SET recorded_at = '2099-01-01' WHERE id BETWEEN {misdated} AND {misdated + 80}"
        )
        now = {"postgresql": "clock_timestamp()", "mysql": "UTC_TIMESTAMP(6)"}.get(outbox.dialect, "CURRENT_TIMESTAMP")
        connection.exec_driver_sql(f"UPDATE pillarbox_event SET recorded_at = {now} WHERE id >= {first + 250}")
    with outbox.engine.begin() as connection:
        scope = read_scope(connection, WEEK)
    assert (scope.end_id, scope.highest_id) == (first + 250, first + 299)
    assert prune(engine, WEEK).removed == 250


def test_minimal_row_image_is_set_and_restored_only_on_mysql(outbox: SqlOutbox, engine: Engine) -> None:
    insert_events(outbox, [EventSpec(["SENT"], [60]) for _ in range(10)])
    statements: list[str] = []
    sqlalchemy_event.listen(engine, "before_cursor_execute", lambda *arguments: statements.append(arguments[2]))
    assert prune(engine, RetentionConfig(keep=7 * DAY, minimal_row_image=True)).removed == 9
    row_image_statements = [statement for statement in statements if "row_image" in statement]
    assert [statement.split()[-1] for statement in row_image_statements] == (
        ["'MINIMAL'", "DEFAULT"] if outbox.dialect == "mysql" else []
    )
