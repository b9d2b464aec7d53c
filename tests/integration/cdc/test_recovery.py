"""The relay recovers from a lost log position on its own, and keeps the order of each key."""

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest
from sqlalchemy import Engine

from pillarbox import faultpoints
from pillarbox.cdc import reader, switching, verification
from pillarbox.cdc.mysql.source import MysqlSource
from pillarbox.cdc.postgres import source, stream
from pillarbox.cdc.postgres.source import PostgresSource
from pillarbox.cdc.switching import use_log, use_polling
from pillarbox.db.connections.engines import relay_engine
from pillarbox.errors import MigrationLockedError
from tests.integration.cdc.harness import CdcHarness, findings
from tests.integration.cdc.test_mysql import add_with_session_setting
from tests.integration.relay.helpers import running
from tests.waiting import wait_until

on_postgres = pytest.mark.parametrize("database_name", ["postgres"], indirect=True)


def lose_position(harness: CdcHarness) -> None:
    """Invalidate the log position in a way that also works while a relay is reading."""
    if harness.url.startswith("postgresql"):
        harness.sql("TRUNCATE outbox_event")
    else:
        add_with_session_setting(harness, "binlog_format = 'STATEMENT'")


def test_running_relays_recover_without_init_and_report_it(harness: CdcHarness) -> None:
    with running(harness.relay(), "a") as first, running(harness.relay(), "b") as second:
        wait_until(lambda: first.stats.partitions + second.stats.partitions == 16)
        lose_position(harness)
        harness.add(3)
        wait_until(lambda: "log-recovered" in findings(harness) and harness.states() == {"SENT": harness.added})
        harness.add()
        wait_until(lambda: harness.count("outbox_receipt_range"))  # only events read from the log get a range

    harness.assert_all_arrived_in_order()
    assert "log-lost" not in findings(harness)


@pytest.mark.parametrize("database_name", ["mysql"], indirect=True)
def test_events_missing_from_the_log_are_published_oldest_first(
    harness: CdcHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(verification, "_AUDIT_NEWEST_IDS", 20)
    monkeypatch.setattr(verification, "_AUDIT_OLDER_IDS", 50)
    monkeypatch.setattr(switching, "_PAGE_SIZE", 30)
    add_with_session_setting(harness, "sql_log_bin = 0", 200)

    assert harness.drain() == [*range(1, 201)]
    assert "log-incomplete" in findings(harness)


@pytest.mark.parametrize("database_name", ["mysql"], indirect=True)
def test_queued_events_are_marked_as_sent_although_the_position_is_lost_again_at_once(
    harness: CdcHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepare = MysqlSource.prepare

    def lose_new_position(*arguments: Any) -> str:
        position = prepare(*arguments)
        lose_position(harness)
        return position

    lose_position(harness)
    monkeypatch.setattr(MysqlSource, "prepare", lose_new_position)
    with harness.relay().started():
        wait_until(lambda: harness.states().get("SENT", 0) >= 3, 30)


@on_postgres
def test_a_recovery_that_is_interrupted_is_repeated_by_the_next_relay(
    harness: CdcHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(switching, "_PAGE_SIZE", 2)
    harness.add(10)
    harness.sql(f"SELECT pg_drop_replication_slot('{harness.slot}')")
    paused, resume = threading.Event(), threading.Event()

    def pause_once(point: str) -> None:
        if point == "source.after-step" and not paused.is_set() and harness.count("outbox_ready"):
            paused.set()
            resume.wait(60)

    previous_hook = faultpoints.attach(pause_once)
    try:
        with harness.relay().started():
            wait_until(paused.is_set)
            harness.add()
        assert harness.arrived == []
        assert harness.drain() == [*range(1, 12)]
    finally:
        resume.set()
        faultpoints.attach(previous_hook)


@on_postgres
def test_a_recovery_leaves_no_slot_behind_after_a_switch_to_polling(
    harness: CdcHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepare, switched = PostgresSource.prepare, threading.Event()

    def switch_first(*arguments: object, **options: object) -> str | None:
        with ThreadPoolExecutor(1) as pool:
            pool.submit(use_polling, harness.engine).result()
        position = prepare(*arguments, **options)
        slots.extend(harness.sql(f"SELECT 1 FROM pg_replication_slots WHERE slot_name = '{slot}'"))
        switched.set()
        return position

    slot, slots = harness.slot, list[object]()
    harness.add(2)
    harness.sql(f"SELECT pg_drop_replication_slot('{slot}')")
    monkeypatch.setattr(PostgresSource, "prepare", switch_first)

    with harness.relay().started():
        wait_until(lambda: switched.is_set() and harness.arrived == [1, 2])
    assert not slots, "the slot would remain if the relay stopped before it could clean up"


@on_postgres
def test_init_creates_no_slot_after_a_later_switch_to_polling(
    harness: CdcHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    slot, prepare = harness.slot, PostgresSource.prepare

    def switch_first(*arguments: Any) -> str | None:
        use_polling(relay_engine(harness.url))
        return prepare(*arguments)

    use_polling(relay_engine(harness.url))
    monkeypatch.setattr(PostgresSource, "prepare", switch_first)
    with pytest.raises(MigrationLockedError, match="has taken over"):
        use_log(relay_engine(harness.url))
    assert not harness.sql(f"SELECT 1 FROM pg_replication_slots WHERE slot_name = '{slot}'")


@on_postgres
@pytest.mark.parametrize("superseded", [use_log, use_polling])
def test_superseded_switch_keeps_the_slot_and_the_publication_of_the_later_one(
    harness: CdcHarness, superseded: Callable[[Engine], object]
) -> None:
    harness.sql(f"SELECT pg_drop_replication_slot('{harness.slot}')")
    with pytest.MonkeyPatch.context() as patch:

        def switch_first(*arguments: Any) -> None:
            patch.undo()
            use_log(relay_engine(harness.url))
            PostgresSource.drop_slot(*arguments)

        patch.setattr(PostgresSource, "drop_slot", switch_first)
        with pytest.raises(MigrationLockedError, match="has taken over"):
            superseded(relay_engine(harness.url))

    assert "log-lost" not in findings(harness)


@on_postgres
@pytest.mark.parametrize("advances_slot_first", [False, True])
def test_order_is_kept_if_the_slot_is_replaced_just_before_streaming_starts(
    harness: CdcHarness, monkeypatch: pytest.MonkeyPatch, advances_slot_first: bool
) -> None:
    slot, start_streaming = harness.slot, stream.PostgresStream._start_streaming

    def replace_slot_once(self: stream.PostgresStream) -> None:
        if harness.added == 3:
            harness.sql(f"SELECT pg_drop_replication_slot('{slot}')")
            harness.sql(f"SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput')")
            harness.add(2)
        start_streaming(self)

    harness.add(3)
    monkeypatch.setattr(stream, "can_be_synchronous", lambda *_: advances_slot_first)
    monkeypatch.setattr(stream.PostgresStream, "_start_streaming", replace_slot_once)
    monkeypatch.setattr(reader, "HEARTBEAT_SECONDS", 60)  # A heartbeat could find the new slot first.
    with harness.relay().started():
        wait_until(lambda: 5 in harness.arrived)
    assert harness.arrived == [1, 2, 3, 4, 5]


class SlotCreation:
    """Creates the outbox's slot, as a relay's recovery does. An open transaction delays it until `finish` is called."""

    def __init__(self, harness: CdcHarness, writer: psycopg.Connection[Any], pool: ThreadPoolExecutor) -> None:
        self._harness, self._slot, self._writer, self._pool = harness, harness.slot, writer, pool
        self._result: Future[Any] | None = None

    def start(self) -> None:
        self._writer.execute("SELECT pg_current_xact_id()")
        create = f"SELECT pg_create_logical_replication_slot('{self._slot}', 'pgoutput')"
        self._result = self._pool.submit(self._harness.sql, create)
        wait_until(self.slot_exists)

    def finish(self) -> None:
        if self._result:
            self._writer.commit()
            self._result.result()

    def cancel(self) -> None:
        query = "SELECT pg_cancel_backend(active_pid) FROM pg_replication_slots WHERE slot_name = %s"
        self._writer.execute(query, [self._slot])
        wait_until(lambda: not self.slot_exists())
        self._writer.commit()

    def slot_exists(self) -> bool:
        query = "SELECT 1 FROM pg_replication_slots WHERE slot_name = %s"
        return bool(self._writer.execute(query, [self._slot]).rowcount)


@pytest.fixture
def creation(harness: CdcHarness) -> Iterator[SlotCreation]:
    harness.add(2)
    harness.sql(f"SELECT pg_drop_replication_slot('{harness.slot}')")
    with ThreadPoolExecutor(1) as pool, psycopg.connect(harness.url.replace("+psycopg", "")) as writer:
        yield SlotCreation(harness, writer, pool)


def finish_after_waiting(creation: SlotCreation, patch: pytest.MonkeyPatch, seconds: float) -> None:
    """Finish the slot once the source has waited this long. Each of its pauses counts as one second."""
    skipped = 0

    def sleep(pause: float) -> None:
        nonlocal skipped
        if skipped >= seconds:
            creation.finish()
        elif creation.slot_exists():
            skipped += 1
        time.sleep(pause)

    patch.setattr(source, "time", SimpleNamespace(sleep=sleep, monotonic=lambda: time.monotonic() + skipped))


@on_postgres
@pytest.mark.parametrize(
    ("owner", "next_step", "seconds"),
    [(PostgresSource, "drop_slot", 9), (source, "_has_usable_publication", 9), (source, "_has_usable_publication", 0)],
    ids=["unfinished-before-the-drop", "unfinished-after-the-drop", "finished-after-the-drop"],
)
def test_init_recovers_while_a_relay_is_creating_the_same_slot(
    harness: CdcHarness, creation: SlotCreation, owner: object, next_step: str, seconds: int
) -> None:
    run_step = getattr(owner, next_step)

    def create_slot_first(*arguments: object) -> object:
        creation.start()
        if not seconds:
            creation.finish()
        return run_step(*arguments)

    with pytest.MonkeyPatch.context() as patch:
        finish_after_waiting(creation, patch, seconds)
        patch.setattr(owner, next_step, create_slot_first)
        use_log(relay_engine(harness.url))

    harness.add(2)
    assert harness.drain() == [1, 2, 3, 4]
    assert "log-recovered" not in findings(harness), "the position was wrong, so the relay had to recover again"


@on_postgres
def test_switch_to_polling_drops_the_slot_that_a_relay_is_creating(harness: CdcHarness, creation: SlotCreation) -> None:
    creation.start()
    with pytest.MonkeyPatch.context() as patch:
        finish_after_waiting(creation, patch, 9)
        use_polling(relay_engine(harness.url))

    assert not creation.slot_exists()
    assert harness.drain() == [1, 2]


@on_postgres
def test_init_that_cannot_drop_an_unfinished_slot_reports_the_open_transaction(
    harness: CdcHarness, creation: SlotCreation
) -> None:
    creation.start()
    with pytest.raises(MigrationLockedError, match=r"still creating or using the slot .* for: .*open for"):
        use_polling(relay_engine(harness.url), timeout=0.2)
    with pytest.raises(MigrationLockedError):  # This failure must not delete the stored name of the slot.
        use_log(relay_engine(harness.url), timeout=0.2)

    creation.finish()
    use_polling(relay_engine(harness.url))
    assert not creation.slot_exists()
    assert harness.drain() == [1, 2]


@on_postgres
def test_init_creates_the_slot_if_the_relay_fails_to(harness: CdcHarness, creation: SlotCreation) -> None:
    with pytest.MonkeyPatch.context() as patch:

        def create_slot_first(*_: object) -> bool:
            creation.start()
            patch.setattr(source, "time", SimpleNamespace(sleep=lambda _: creation.cancel(), monotonic=time.monotonic))
            return True

        patch.setattr(source, "_has_usable_publication", create_slot_first)
        use_log(relay_engine(harness.url))

    assert harness.drain() == [1, 2]
    assert "log-recovered" not in findings(harness)


@on_postgres
def test_slot_is_dropped_although_its_reader_connected_during_the_transaction(harness: CdcHarness) -> None:
    ((slot, position),) = harness.sql("SELECT slot, log_position FROM outbox_cdc")
    with harness.engine.begin() as connection:
        connection.exec_driver_sql("SELECT 1 FROM pg_stat_activity")
        with closing(PostgresSource().open(connection, slot, position)):
            PostgresSource().remove(connection, slot)
    assert not harness.sql(f"SELECT 1 FROM pg_replication_slots WHERE slot_name = '{slot}'")


@on_postgres
def test_failed_init_cleans_up_after_an_earlier_unfinished_switch(harness: CdcHarness, creation: SlotCreation) -> None:
    creation.start()
    with pytest.raises(MigrationLockedError):
        use_polling(relay_engine(harness.url), timeout=0.2)
    creation.finish()

    with harness.engine.begin() as writer:
        writer.exec_driver_sql("SELECT pg_current_xact_id()")
        with pytest.raises(MigrationLockedError):
            use_log(relay_engine(harness.url), timeout=0.2)

    assert not creation.slot_exists()
    assert "log-lost" not in findings(harness)
