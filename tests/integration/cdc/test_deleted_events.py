"""An event that is deleted while it waits for the broker is not published from the relay's memory."""

import threading

import pytest

from pillarbox.relay.polling import connection
from tests.integration.cdc.world import World, findings
from tests.waiting import wait_until


def test_an_event_deleted_during_a_broker_outage_is_not_published(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    world.broker.down = True
    world.add(3, "a")
    world.add(2, "b")
    with world.relay().started() as relay:
        wait_until(lambda: relay.stats.outages and len(relay._store._log_store._reader.buffer) == 5)
        world.sql("DELETE FROM outbox_event WHERE id IN (2, 4)")
        calls = world.broker.calls
        wait_until(lambda: world.broker.calls > calls + 2)  # no batch from before the DELETE is in flight
        world.broker.down = False
        wait_until(lambda: world.sql("SELECT seen_id FROM outbox_log") == [(5,)])

    assert sorted(world.arrived) == [1, 3, 5]
    assert "their rows were deleted or rolled back" in caplog.text


@pytest.mark.parametrize("database_name", ["postgres"], indirect=True)
def test_an_event_deleted_while_the_broker_hangs_is_not_published(world: World) -> None:
    thawed = threading.Event()
    world.broker.answer = lambda _: None if thawed.wait(60) else pytest.fail("the broker was never thawed")
    world.add()
    with world.relay().started() as relay:
        try:
            wait_until(lambda: world.broker.calls)
            world.add(2)
            wait_until(lambda: len(relay._store._log_store._reader.buffer) == 3 and relay._sender.unanswered_for > 1.5)
            world.sql("DELETE FROM outbox_event WHERE id = 2")
        finally:
            thawed.set()
        wait_until(lambda: 3 in world.arrived)

    assert world.arrived == [1, 3]


@pytest.mark.parametrize("database_name", ["postgres"], indirect=True)
@pytest.mark.parametrize(("first_deleted", "went_back"), [(3, False), (1, True)])
def test_deleting_the_newest_events_counts_as_a_restore_only_if_one_was_published(
    world: World, monkeypatch: pytest.MonkeyPatch, first_deleted: int, went_back: bool
) -> None:
    monkeypatch.setattr(connection, "MAX_CONNECTION_AGE", 0.2)  # each new connection is checked for lost commits
    world.add()
    with world.relay().started() as relay:
        wait_until(lambda: world.count("outbox_range"))
        world.broker.down = True
        world.add(2)
        newest = relay._store._tables.rewind_detector
        wait_until(lambda: newest.newest.row_id == 3)
        world.sql(f"DELETE FROM outbox_event WHERE id >= {first_deleted}")
        wait_until(lambda: newest.newest.row_id != 3)

        assert (newest.lost is not None) == went_back
        world.broker.down = False
        world.add()
        wait_until(lambda: 4 in world.arrived and ("database-rewound" in findings(world)) == went_back)
