"""The relay recovers from a lost log position on its own, and keeps the order of each key."""

import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from pillarbox import faultpoints
from pillarbox.cdc import switching, verification
from pillarbox.cdc.mysql.source import MysqlSource
from pillarbox.cdc.postgres.source import PostgresSource
from pillarbox.cdc.switching import use_polling
from tests.integration.cdc.test_mysql import add_with
from tests.integration.cdc.world import World, findings
from tests.waiting import wait_until

on_postgres = pytest.mark.parametrize("database_name", ["postgres"], indirect=True)


def lose_position(world: World) -> None:
    """Also while a relay is reading."""
    if world.url.startswith("postgresql"):
        world.sql("TRUNCATE outbox_event")
    else:
        add_with(world, "binlog_format = 'STATEMENT'")


def test_running_relays_recover_without_init_and_report_it(world: World) -> None:
    with world.relay().started() as first, world.relay().started() as second:
        wait_until(lambda: first.stats.partitions + second.stats.partitions == 16)
        lose_position(world)
        world.add(3)
        wait_until(lambda: "log-recovered" in findings(world) and world.states() == {"SENT": world.added})
        world.add()
        wait_until(lambda: world.count("outbox_range"))  # only events from the log get one

    world.check_all_arrived_in_order()
    assert "log-lost" not in findings(world)


@pytest.mark.parametrize("database_name", ["mysql"], indirect=True)
def test_events_missing_from_the_log_are_published_oldest_first(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(verification, "_AUDIT_NEWEST_IDS", 20)
    monkeypatch.setattr(verification, "_AUDIT_OLDER_IDS", 50)
    monkeypatch.setattr(switching, "_PAGE_SIZE", 30)
    add_with(world, "sql_log_bin = 0", 200)

    assert world.drain() == [*range(1, 201)]
    assert "log-incomplete" in findings(world)


@pytest.mark.parametrize("database_name", ["mysql"], indirect=True)
def test_queued_events_are_marked_as_sent_although_the_position_is_lost_again_at_once(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepare = MysqlSource.prepare

    def lose_new_position(*arguments: Any) -> str:
        position = prepare(*arguments)
        lose_position(world)
        return position

    lose_position(world)
    monkeypatch.setattr(MysqlSource, "prepare", lose_new_position)
    with world.relay().started():
        wait_until(lambda: world.states().get("SENT", 0) >= 3, 30)


@on_postgres
def test_a_recovery_that_is_interrupted_is_repeated_by_the_next_relay(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(switching, "_PAGE_SIZE", 2)
    world.add(10)
    world.sql(f"SELECT pg_drop_replication_slot('{world.slot}')")
    paused, resume = threading.Event(), threading.Event()

    def pause_once(point: str) -> None:
        if point == "source.after-step" and not paused.is_set() and world.count("outbox_ready"):
            paused.set()
            resume.wait(60)

    before = faultpoints.attach(pause_once)
    try:
        with world.relay().started():
            wait_until(paused.is_set)
            world.add()
        assert world.arrived == []
        assert world.drain() == [*range(1, 12)]
    finally:
        resume.set()
        faultpoints.attach(before)


@on_postgres
def test_a_recovery_leaves_no_slot_behind_after_a_switch_to_polling(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepare, switched = PostgresSource.prepare, threading.Event()

    def switch_first(*arguments: object, **options: object) -> str:
        with ThreadPoolExecutor(1) as pool:
            pool.submit(use_polling, world.engine).result()
        position = prepare(*arguments, **options)
        switched.set()
        return position

    slot = world.slot
    world.add(2)
    world.sql(f"SELECT pg_drop_replication_slot('{slot}')")
    monkeypatch.setattr(PostgresSource, "prepare", switch_first)

    with world.relay().started():
        wait_until(lambda: switched.is_set() and world.arrived == [1, 2])
        wait_until(lambda: not world.sql(f"SELECT 1 FROM pg_replication_slots WHERE slot_name = '{slot}'"))
