"""A scheduled event is either canceled or published, never both."""

from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest
from sqlalchemy import create_engine

from pillarbox import CancelResult, Outbox
from pillarbox.core.retention.pruner import Pruner
from pillarbox.errors import InvalidEventIdError, UnsupportedWithDebeziumError
from pillarbox.ops.status.monitor import Monitor
from pillarbox.support.config.models import RetentionConfig
from services.waiting import wait_until
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.ops.repairs import TOMORROW, add, arrived, relay, statuses
from tests.support.outbox.sql_outbox import SqlOutbox

pytestmark = pytest.mark.matrix("each_case_on_mysql_and_postgres")

TWO_DAYS = 2 * 86_400


def cancel(outbox: SqlOutbox, event_id: str) -> CancelResult:
    with outbox.engine.begin() as connection:
        return Outbox().cancel(connection, event_id)


@pytest.mark.matrix("once")
def test_a_cancellation_commits_and_rolls_back_with_its_transaction(outbox: SqlOutbox) -> None:
    canceled, kept = add(outbox, "canceled", "kept", to=["orders", "audit"], available_at=TOMORROW)
    assert cancel(outbox, canceled) is cancel(outbox, canceled) is CancelResult.CANCELED
    with outbox.engine.connect() as connection:
        assert Outbox().cancel(connection, kept)
        connection.rollback()
    outbox.advance_time(TWO_DAYS)
    relay(outbox, broker := MemoryPublisher()).run(until_empty=True)

    assert arrived(broker) == arrived(broker, "audit") == ["kept"]
    assert statuses(outbox) == ["CANCELED", "CANCELED", "SENT", "SENT"]
    status = Monitor(outbox.engine).status()
    assert (status.facts.total_counts.waiting, status.facts.orphans) == (0, None)
    results = cancel(outbox, kept), cancel(outbox, str(uuid4()))
    assert results == (CancelResult.TOO_LATE, CancelResult.NOT_FOUND)
    assert not any(results)
    with pytest.raises(InvalidEventIdError):
        cancel(outbox, "7")


def test_nothing_is_canceled_if_one_destination_is_already_queued(outbox: SqlOutbox) -> None:
    (event_id,) = add(outbox, "due", to=["orders", "audit"], available_at=TOMORROW)
    outbox.advance_time(TWO_DAYS)
    manual = outbox.relay()
    manual.store.move_due(manual.leases, 1)
    assert cancel(outbox, event_id) is CancelResult.TOO_LATE
    assert sorted(outbox.states().values()) == ["PENDING", "SCHEDULED"]


def test_an_uncommitted_cancellation_does_not_block_the_relay(outbox: SqlOutbox) -> None:
    if not outbox.capabilities.skips_locked:
        pytest.skip("the server has no SKIP LOCKED")
    first, _ = add(outbox, "first", "second", available_at=TOMORROW)
    outbox.advance_time(TWO_DAYS)
    manual = outbox.relay()
    with outbox.engine.begin() as connection:
        assert Outbox().cancel(connection, first)
        manual.store.move_due(manual.leases, 10)
    assert statuses(outbox) == ["CANCELED", "PENDING"]


def test_each_event_that_races_with_a_relay_is_either_canceled_or_published(outbox: SqlOutbox) -> None:
    texts = [str(number) for number in range(40)]
    event_ids = add(outbox, *texts, available_at=TOMORROW)
    outbox.advance_time(TWO_DAYS)
    application, writer = create_engine(outbox.url), Outbox()  # with the server's default isolation level

    def cancel_in_application(event_id: str) -> CancelResult:
        with application.begin() as connection:
            return writer.cancel(connection, event_id)

    with relay(outbox, broker := MemoryPublisher()).running(), ThreadPoolExecutor(2) as pool:
        results = [*pool.map(cancel_in_application, event_ids)]
        wait_until(lambda: set(statuses(outbox)) <= {"SENT", "CANCELED"})
    application.dispose()
    assert set(arrived(broker)) == {text for text, result in zip(texts, results, strict=True) if not result}


def test_canceled_events_are_pruned_like_published_ones_but_discarded_ones_stay(outbox: SqlOutbox) -> None:
    event_ids = add(outbox, "canceled", "discarded", "scheduled", "newest", available_at=TOMORROW)
    cancel(outbox, event_ids[0])
    second = outbox.rows("SELECT id FROM pillarbox_event ORDER BY id")[1][0]
    outbox.run(f"UPDATE pillarbox_parked SET state = 'DISCARDED' WHERE id = {second}")
    for keep, first_status in ((3_600, "CANCELED"), (0, "DISCARDED")):
        pruner = Pruner(outbox.engine, RetentionConfig(keep=keep))
        wait_until(lambda: pruner.step().finished)  # noqa: B023
        assert statuses(outbox)[0] == first_status
    assert statuses(outbox) == ["DISCARDED", "SCHEDULED", "SCHEDULED"]


@pytest.mark.parametrize("shared_outbox", ["sqlite"], indirect=True)
def test_debezium_events_cannot_be_canceled(outbox: SqlOutbox) -> None:
    (event_id,) = add(outbox, "later", available_at=TOMORROW)
    outbox.run("UPDATE pillarbox_meta SET mode = 'debezium'")
    with pytest.raises(UnsupportedWithDebeziumError):
        cancel(outbox, event_id)
    outbox.run("UPDATE pillarbox_meta SET mode = 'polling'")
