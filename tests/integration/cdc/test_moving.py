"""From polling to the log and back, and what operators see. The rounds with kills are in test_order.py."""

import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest
from sqlalchemy import event

from pillarbox import faultpoints
from pillarbox.cdc.switching import use_log, use_polling
from pillarbox.db import modes
from pillarbox.errors import MigrationLockedError
from pillarbox.ops.status import Monitor
from tests.integration.cdc.world import World, check_loss_is_said_and_cured, findings, world_at
from tests.waiting import wait_until


def test_a_running_application_and_relay_follow_there_and_back(database_url: str) -> None:
    def adds_alone() -> bool:
        world.add()
        return world.sql("SELECT log_key_hash FROM outbox_event ORDER BY id DESC LIMIT 1") != [(None,)]

    with world_at(database_url, log=False) as world:
        with world.relay().started():
            assert not adds_alone()
            use_log(world.engine)
            wait_until(adds_alone)
            wait_until(lambda: world.count("outbox_range"))
            world.add(3)
            use_polling(world.engine)
            assert not adds_alone()
            wait_until(lambda: world.states() == {"SENT": world.added})
        world.check_all_arrived_in_order()
        assert findings(world).keys() == {"no-relay"}


def test_the_way_back_waits_for_a_transaction_that_has_events_alone(world: World) -> None:
    with world.app.begin() as connection:
        world.add(on=connection)
        with pytest.raises(MigrationLockedError, match="still open"):
            use_polling(world.engine, deadline=0.1)
        world.add(on=connection)

    use_polling(world.engine)

    assert world.drain(source="polling") == [1, 2]


def test_a_writer_that_slept_through_the_way_back_gives_its_event_a_ready_row(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(modes, "CACHE_SECONDS", 1.0)
    world.add()
    with world.app.begin() as connection:
        connection.exec_driver_sql("SELECT * FROM outbox_meta")  # its snapshot says log for good
        event.listen(connection, "before_cursor_execute", lambda *_: use_polling(world.engine), once=True)
        world.add(on=connection)

    assert world.drain(source="polling") == [1, 2]


@pytest.mark.parametrize("database_name", ["mysql"], indirect=True)
@pytest.mark.parametrize("steps", [3, 6, 99])
def test_a_transaction_whose_first_event_was_taken_back_unseen_loses_no_later_one(world: World, steps: int) -> None:
    """The way back has got so many steps further when the next event is added."""
    passed, there, added = count(1), threading.Event(), threading.Event()

    def pause(point: str) -> None:
        if point == "source.after-step" and next(passed) == steps:
            there.set()
            added.wait(30)

    world.add()
    with world.app.connect() as connection, ThreadPoolExecutor(1) as pool:
        connection.exec_driver_sql("SAVEPOINT own")
        world.add(on=connection)
        connection.exec_driver_sql("ROLLBACK TO SAVEPOINT own")
        before = faultpoints.attach(pause)
        try:
            moving = pool.submit(use_polling, world.engine)
            wait_until(lambda: there.is_set() or moving.done())
            world.add(on=connection)
            connection.commit()
        finally:
            added.set()
            faultpoints.attach(before)
        moving.result()

    assert world.drain(source="polling") == [1, 3]


def test_ids_that_begin_again_are_not_taken_for_sent(world: World) -> None:
    world.add(3)
    world.drain()
    world.sql("TRUNCATE outbox_event" + " RESTART IDENTITY" * world.url.startswith("postgresql"))
    world.add(5)

    check_loss_is_said_and_cured(world, "truncated")


def test_status_counts_what_waits_in_the_log_and_calls_only_orphans_orphans(world: World) -> None:
    world.add(3)
    world.drain()
    world.add(2, to="audit")

    status = Monitor(world.engine).status()

    assert (status.counts["SENT"], status.counts["PENDING"]) == (3, 2)
    assert [(one.cause, one.severity, one.events) for one in status.findings] == [("no-relay", "critical", 2)]
    assert [(one.name, one.waiting) for one in status.facts.backlog.destinations] == [("audit", 2)]
    world.sql("UPDATE outbox_event SET log_key_hash = NULL WHERE id = 5")
    assert Monitor(world.engine).status().facts.orphans[:3] == (1, 5, 5)


def test_a_relay_that_refuses_the_source_leaves_all_partitions_to_the_others_until_it_is_back(world: World) -> None:
    only_log, only_polling = world.relay(source="log"), world.relay(source="polling", lease=3, broker_deadline=1)
    with only_log.started(), only_polling.started():
        wait_until(lambda: only_log.stats.partitions == 16 and "PB-103" in str(only_polling.health().details))

        use_polling(world.engine)

        for key in "abcdefghijklmnop":
            world.add(1, key)
        wait_until(lambda: only_polling.stats.sent == 16 and only_polling.stats.partitions == 16)
