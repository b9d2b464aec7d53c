"""An event that is deleted while it waits for the broker is not published from the relay's memory."""

import threading

import pytest

from pillarbox.db.connections import persistent_connection as connection
from tests.integration.cdc.harness import CdcHarness, findings
from tests.waiting import wait_until


def test_an_event_deleted_during_a_broker_outage_is_not_published(
    harness: CdcHarness, caplog: pytest.LogCaptureFixture
) -> None:
    harness.broker.down = True
    harness.add(3, "a")
    harness.add(2, "b")
    with harness.relay().started() as relay:
        wait_until(lambda: relay.stats.outages and len(relay._store._log_store._reader.buffer) == 5)
        harness.sql("DELETE FROM outbox_event WHERE id IN (2, 4)")
        calls = harness.broker.calls
        wait_until(lambda: harness.broker.calls > calls + 2)  # no batch from before the DELETE is in flight
        harness.broker.down = False
        wait_until(lambda: harness.sql("SELECT seen_id FROM outbox_cdc") == [(5,)])

    assert sorted(harness.arrived) == [1, 3, 5]
    assert "their rows were deleted or rolled back" in caplog.text


@pytest.mark.parametrize("database_name", ["postgres"], indirect=True)
def test_an_event_deleted_while_the_broker_hangs_is_not_published(harness: CdcHarness) -> None:
    thawed = threading.Event()
    harness.broker.answer = lambda _: None if thawed.wait(60) else pytest.fail("the broker was never thawed")
    harness.add()
    with harness.relay().started() as relay:
        try:
            wait_until(lambda: harness.broker.calls)
            harness.add(2)
            wait_until(
                lambda: (
                    len(relay._store._log_store._reader.buffer) == 3 and relay._loop._sender.unanswered_seconds > 1.5
                )
            )
            harness.sql("DELETE FROM outbox_event WHERE id = 2")
        finally:
            thawed.set()
        wait_until(lambda: 3 in harness.arrived)

    assert harness.arrived == [1, 3]


@pytest.mark.parametrize("database_name", ["postgres"], indirect=True)
@pytest.mark.parametrize(("first_deleted", "rewound"), [(3, False), (1, True)])
def test_deleting_the_newest_events_counts_as_a_restore_only_if_one_was_published(
    harness: CdcHarness, monkeypatch: pytest.MonkeyPatch, first_deleted: int, rewound: bool
) -> None:
    monkeypatch.setattr(connection, "MAX_CONNECTION_AGE", 0.2)  # each new connection is checked for lost commits
    harness.add()
    with harness.relay().started() as relay:
        wait_until(lambda: harness.count("outbox_receipt_range"))
        harness.broker.down = True
        harness.add(2)
        detector = relay._store._polling_store.rewind_detector
        wait_until(lambda: detector.newest.row_id == 3)
        harness.sql(f"DELETE FROM outbox_event WHERE id >= {first_deleted}")
        wait_until(lambda: detector.newest.row_id != 3)

        assert (detector.lost is not None) == rewound
        harness.broker.down = False
        harness.add()
        wait_until(lambda: 4 in harness.arrived and ("database-rewound" in findings(harness)) == rewound)
