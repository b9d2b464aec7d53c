"""When transactions commit out of row ID order or roll back, every committed event is published in order."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

import pytest

from pillarbox.core.relay import Relay, housekeeping
from pillarbox.core.relay.watermark import TRANSACTION_LIST_DELAY, WatermarkTracker
from pillarbox.events.partitions import hash_of, partition_of
from services.waiting import wait_until
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.relay.prepared_transactions import add, prepared_transaction
from tests.support.relay.process_harness import RelayHarness
from tests.support.relay.running import find_delivery_problems, out_of_order, running_relay


@pytest.fixture
def wait_for_watermark_round(monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Return a function that waits until a watermark has had the chance to pass a transaction that is open now."""
    checks = list[float]()
    take_safe = WatermarkTracker.take_safe

    def record_check(tracker: WatermarkTracker, now: float) -> Mapping[int, int]:
        had_candidates = tracker.has_candidates
        safe = take_safe(tracker, now)
        if had_candidates:
            checks.append(now)
        return safe

    def wait() -> None:
        # The first two checks may concern watermarks that were proposed before the transaction added its events.
        target = len(checks) + 3
        wait_until(lambda: len(checks) >= target, what="a round of the watermark")

    monkeypatch.setattr(WatermarkTracker, "take_safe", record_check)
    monkeypatch.setattr(housekeeping, "WATERMARK_INTERVAL", 1.2 * TRANSACTION_LIST_DELAY)
    return wait


@contextmanager
def background_load(harness: RelayHarness) -> Iterator[None]:
    """Keep adding events of other keys, so that the watermarks advance."""
    with harness.load(0.02):
        yield


def watermarks_advance(harness: RelayHarness) -> Callable[[], bool]:
    """Return a function that checks whether the watermarks have advanced since this call."""
    before = int(harness.scalar("SELECT SUM(low_watermark) FROM pillarbox_partition"))
    return lambda: int(harness.scalar("SELECT SUM(low_watermark) FROM pillarbox_partition")) > before


def assert_all_published_in_order(harness: RelayHarness, active_relay: Relay, broker: MemoryPublisher) -> None:
    """Assert that all events were published in order, and that none was found below a watermark."""
    wait_until(lambda: harness.waiting() == 0, 20, "all events to be published")
    assert find_delivery_problems(harness, broker) == []
    assert active_relay.stats.stragglers == 0


def test_event_that_commits_after_a_higher_row_id_was_published_keeps_its_order(
    harness: RelayHarness, broker: MemoryPublisher
) -> None:
    """Row 5 is inserted, row 7 of another key is published, and then row 5 commits, followed by row 8 of its key."""
    with running_relay(harness.url, broker) as active_relay:
        for _ in range(5):
            sent = len(broker.arrived)
            with harness.database.engine.begin() as connection:
                add(connection, "k")
                harness.add("other")
                wait_until(lambda sent=sent: len(broker.arrived) > sent)
            harness.add("k")
        assert_all_published_in_order(harness, active_relay, broker)


def test_long_open_transactions_do_not_block_other_keys_and_lose_no_events(
    harness: RelayHarness, broker: MemoryPublisher, wait_for_watermark_round: Callable[[], None]
) -> None:
    """One transaction commits and the other rolls back. Other events are published in the meantime."""
    with running_relay(harness.url, broker) as active_relay:
        with (
            background_load(harness),
            harness.database.engine.connect() as late,
            harness.database.engine.connect() as rolled_back,
        ):
            wait_until(lambda: active_relay.stats.sent > 20)
            wait_for_watermark_round()  # A later round must not reuse this one's list of transactions.
            add(late, "late", 3)
            add(rolled_back, "late", 3)
            sent = active_relay.stats.sent
            wait_for_watermark_round()
            wait_until(lambda: active_relay.stats.sent > sent + 20)
            rolled_back.rollback()
            late.commit()
            harness.add("late")
            if harness.database.is_postgres:  # on MySQL, transactions of other tests delay the watermark
                wait_until(watermarks_advance(harness), what="the watermark to advance")
        assert_all_published_in_order(harness, active_relay, broker)
    assert sum(message.key == "late" for message in broker.arrived) == 4


@pytest.mark.expects_event_below_watermark
@pytest.mark.parametrize("database_name", ["postgres"], indirect=True)
def test_sequence_that_caches_fifty_ids_loses_no_events(
    harness: RelayHarness, broker: MemoryPublisher, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Until a running relay notices the altered sequence and stops, order may be lost, but no event is."""
    monkeypatch.setattr(housekeeping, "SWEEP_INTERVAL", 2.0)  # the sweep finds events below the watermark
    # Prevent the relay from reconnecting and checking the sequence again.
    monkeypatch.setattr("pillarbox.db.connections.persistent_connection.MAX_CONNECTION_AGE", 3600.0)
    with running_relay(harness.url, broker) as active_relay:
        wait_until(lambda: active_relay.stats.acquired)
        harness.execute("ALTER SEQUENCE pillarbox_event_id_seq CACHE 50")
        with harness.database.writers.connect() as first, harness.database.writers.connect() as second:
            for _ in range(60):
                for connection in (second, first):
                    add(connection, "k")
                    connection.commit()
            add(first, "k")  # a low row ID that commits after the watermark has passed it
            wait_until(lambda: active_relay.stats.sent >= 120)
            first.commit()
        wait_until(lambda: harness.waiting() == 0, 20, "all events to be published")
        ids = {message.event_id for message in broker.arrived}
        assert len(ids) == 121 == harness.sent()
    print("out of order, as documented:", bool(out_of_order(harness, broker.arrived)))


def test_long_open_transaction_on_another_table_does_not_block_the_relay(
    harness: RelayHarness, broker: MemoryPublisher
) -> None:
    """The transaction writes to another table of the same database and stays open for the whole test."""
    harness.execute("CREATE TABLE business (id INT PRIMARY KEY, note VARCHAR(20))")
    with harness.database.engine.connect() as unrelated:
        unrelated.exec_driver_sql("INSERT INTO business VALUES (1, 'open')")
        with running_relay(harness.url, broker) as active_relay:
            with background_load(harness):
                for _ in range(5):
                    sent = active_relay.stats.sent
                    wait_until(lambda sent=sent: active_relay.stats.sent > sent + 20, 30, "delivery")
                if harness.database.is_postgres:
                    wait_until(watermarks_advance(harness), what="the watermark to advance")
            assert_all_published_in_order(harness, active_relay, broker)
        unrelated.rollback()


def test_a_prepared_transaction_is_found_when_it_is_committed(
    harness: RelayHarness, broker: MemoryPublisher, wait_for_watermark_round: Callable[[], None]
) -> None:
    """The transaction's session has ended, so only the coordinator can commit it."""
    if harness.database.is_postgres and int(harness.scalar("SHOW max_prepared_transactions")) == 0:
        pytest.skip("max_prepared_transactions is 0")
    with running_relay(harness.url, broker) as active_relay:
        with background_load(harness):
            wait_until(lambda: active_relay.stats.sent > 20)
            wait_for_watermark_round()
            with prepared_transaction(harness):
                sent = active_relay.stats.sent
                wait_for_watermark_round()
                wait_until(lambda: active_relay.stats.sent > sent + 20)
            harness.add("late")
        assert_all_published_in_order(harness, active_relay, broker)
    assert sum(message.key == "late" for message in broker.arrived) == 2


@pytest.mark.expects_event_below_watermark
def test_restarted_row_ids_are_published_promptly_and_in_order(harness: RelayHarness, broker: MemoryPublisher) -> None:
    """The tables are truncated while the relay runs, so its watermarks are far above the new row IDs."""
    partition_no = partition_of(hash_of("k"))
    restart = "ALTER SEQUENCE pillarbox_event_id_seq RESTART WITH {}" if harness.database.is_postgres else None
    harness.execute((restart or "ALTER TABLE pillarbox_event AUTO_INCREMENT = {}").format(2_000))
    with running_relay(harness.url, broker):
        with harness.load(0.02):
            wait_until(
                lambda: (
                    harness.scalar(f"SELECT low_watermark FROM pillarbox_partition WHERE partition_no = {partition_no}")
                    > 2_000
                ),
                30,
                "the watermark to advance",
            )
        wait_until(lambda: harness.waiting() == 0, 20, "the first events")
        for table in ("pillarbox_ready", "pillarbox_receipt", "pillarbox_event"):
            harness.execute(f"TRUNCATE TABLE {table}")
        if restart:
            harness.execute(restart.format(1))
        broker.arrived.clear()
        for _ in range(40):
            harness.add("k", "k", "k")
        wait_until(lambda: harness.waiting() == 0, 10, "the events with restarted IDs")
        assert find_delivery_problems(harness, broker) == []
