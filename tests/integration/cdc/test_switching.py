"""Switching between polling and CDC, and the status that operators see. test_order.py adds crashes."""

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
from tests.integration.cdc.harness import CdcHarness, assert_loss_is_reported_and_recovered, findings, open_cdc_harness
from tests.integration.relay.helpers import running
from tests.waiting import wait_until


def test_running_application_and_relay_follow_a_switch_to_cdc_and_back(database_url: str) -> None:
    def adds_log_only_event() -> bool:
        harness.add()
        return harness.sql("SELECT log_key_hash FROM outbox_event ORDER BY id DESC LIMIT 1") != [(None,)]

    with open_cdc_harness(database_url, log=False) as harness:
        with harness.relay().started():
            assert not adds_log_only_event()
            use_log(harness.engine)
            wait_until(adds_log_only_event)
            wait_until(lambda: harness.count("outbox_receipt_range"))
            harness.add(3)
            use_polling(harness.engine)
            assert not adds_log_only_event()
            wait_until(lambda: harness.states() == {"SENT": harness.added})
        harness.assert_all_arrived_in_order()
        assert findings(harness).keys() == {"no-relay"}


def test_switch_to_polling_waits_for_a_transaction_with_log_only_events(harness: CdcHarness) -> None:
    with harness.app.begin() as connection:
        harness.add(on=connection)
        with pytest.raises(MigrationLockedError, match="still open"):
            use_polling(harness.engine, timeout=0.1)
        harness.add(on=connection)

    use_polling(harness.engine)

    assert harness.drain(source="polling") == [1, 2]


@pytest.mark.matrix("each_case")
@pytest.mark.parametrize("database_name", ["postgres", "mysql", "mariadb"], indirect=True)
def test_writer_that_missed_the_switch_to_polling_still_creates_a_ready_row(
    harness: CdcHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(modes, "CACHE_SECONDS", 1.0)
    harness.add()
    with harness.app.begin() as connection:
        connection.exec_driver_sql("SELECT * FROM outbox_meta")  # this snapshot will always show CDC mode
        event.listen(connection, "before_cursor_execute", lambda *_: use_polling(harness.engine), once=True)
        harness.add(on=connection)

    assert harness.drain(source="polling") == [1, 2]


@pytest.mark.parametrize("database_name", ["mysql"], indirect=True)
@pytest.mark.parametrize("steps", [3, 6, 99])
def test_later_event_is_kept_after_a_raw_savepoint_rolled_back_the_first(harness: CdcHarness, steps: int) -> None:
    """The switch to polling has completed ``steps`` steps when the second event is added."""
    steps_done, paused, added = count(1), threading.Event(), threading.Event()

    def pause(point: str) -> None:
        if point == "source.after-step" and next(steps_done) == steps:
            paused.set()
            added.wait(30)

    harness.add()
    with harness.app.connect() as connection, ThreadPoolExecutor(1) as pool:
        connection.exec_driver_sql("SAVEPOINT own")
        harness.add(on=connection)
        connection.exec_driver_sql("ROLLBACK TO SAVEPOINT own")
        previous_hook = faultpoints.attach(pause)
        try:
            switch = pool.submit(use_polling, harness.engine)
            wait_until(lambda: paused.is_set() or switch.done())
            harness.add(on=connection)
            connection.commit()
        finally:
            added.set()
            faultpoints.attach(previous_hook)
        switch.result()

    assert harness.drain(source="polling") == [1, 3]


def test_reused_row_ids_are_not_mistaken_for_published_events(harness: CdcHarness) -> None:
    harness.add(3)
    harness.drain()
    harness.sql("TRUNCATE outbox_event" + " RESTART IDENTITY" * harness.url.startswith("postgresql"))
    harness.add(5)

    assert_loss_is_reported_and_recovered(harness, "truncated")


def test_status_counts_events_waiting_in_the_log_as_pending_and_not_as_orphans(harness: CdcHarness) -> None:
    harness.add(3)
    harness.drain()
    harness.add(2, to="audit")

    status = Monitor(harness.engine).status()

    assert (status.counts["SENT"], status.counts["PENDING"]) == (3, 2)
    assert [(finding.cause, finding.severity, finding.events) for finding in status.findings] == [
        ("no-relay", "critical", 2)
    ]
    assert [(destination.name, destination.waiting) for destination in status.facts.backlog.destinations] == [
        ("audit", 2)
    ]
    harness.sql("UPDATE outbox_event SET log_key_hash = NULL WHERE id = 5")
    assert Monitor(harness.engine).status().facts.orphans[:3] == (1, 5, 5)


@pytest.mark.matrix("each_case")
def test_relay_configured_for_the_other_source_owns_no_partitions_until_the_source_matches(harness: CdcHarness) -> None:
    only_log, only_polling = harness.relay(source="log"), harness.relay(source="polling", lease=3, broker_timeout=1)
    with running(only_log, "log"), running(only_polling, "polling"):
        wait_until(lambda: only_log.stats.partitions == 16 and "PB-103" in str(only_polling.health().details))

        use_polling(harness.engine)

        for key in "abcdefghijklmnop":
            harness.add(1, key)
        wait_until(lambda: only_polling.stats.sent == 16 and only_polling.stats.partitions == 16)
