"""An administrator partitions Pillarbox's tables on PostgreSQL, where a row's ctid is then no longer unique."""

from collections.abc import Callable, Iterator
from contextlib import closing

import pytest
from sqlalchemy.orm import Session

from pillarbox import Consumer, Event, Received, install, relay_for
from pillarbox.brokers import Rejected
from pillarbox.core.inbox.sql import heartbeats
from pillarbox.core.relay.sql.postgres import PostgresStatements
from pillarbox.core.relay.sql.statements import READY
from pillarbox.core.retention.pruner import Pruner
from pillarbox.db.sql.event_rows import delete_rows
from pillarbox.events.message import Message
from pillarbox.support.config.models import RetentionConfig
from services.waiting import wait_until
from tests.support.relay.outbox_harness import OutboxHarness, open_outbox_harness
from tests.support.relay.running import running

KEYS = 40


@pytest.fixture
def outbox(postgres_url: str) -> Iterator[OutboxHarness]:
    with open_outbox_harness(postgres_url) as harness:
        yield harness


def partition(outbox: OutboxHarness, table: str, column: str) -> None:
    """Replace an empty table with one that has the same columns and keys, and four partitions."""
    outbox.sql(
        f"ALTER TABLE {table} RENAME TO old",
        f"CREATE TABLE {table} (LIKE old INCLUDING ALL) PARTITION BY HASH ({column})",
        *(
            f"CREATE TABLE {table}_{n} PARTITION OF {table} FOR VALUES WITH (MODULUS 4, REMAINDER {n})"
            for n in range(4)
        ),
        "DROP TABLE old",
    )


def add_events(outbox: OutboxHarness, per_key: int) -> None:
    with outbox.app.begin() as connection:
        for number in range(KEYS):
            outbox.add(per_key, key=f"order-{number}", on=connection)


def test_each_event_in_a_partitioned_queue_is_published_once(outbox: OutboxHarness) -> None:
    partition(outbox, "pillarbox_ready", "partition_no")
    add_events(outbox, per_key=10)

    arrived = outbox.drain(batch=30)

    assert len(arrived) == outbox.count("pillarbox_receipt") == outbox.added
    outbox.assert_all_arrived_in_order()


def test_events_that_wait_behind_partitioned_holds_are_published(outbox: OutboxHarness) -> None:
    for table in ("pillarbox_ready", "pillarbox_parked", "pillarbox_hold"):
        partition(outbox, table, "partition_no")
    add_events(outbox, per_key=5)
    rejected = set()

    def reject_each_keys_first_attempt(message: Message) -> Rejected | None:
        if message.key in rejected:
            return None
        rejected.add(message.key)
        return Rejected("try again")

    outbox.broker.answer = reject_each_keys_first_attempt

    with running(outbox.relay(batch=30), "relay"):
        wait_until(lambda: outbox.count("pillarbox_receipt") == outbox.added, 30)

    outbox.assert_all_arrived_in_order()
    assert outbox.states() == {"SENT": outbox.added}


@pytest.mark.parametrize("delete", [PostgresStatements().delete_rows, delete_rows], ids=["relay", "pruner"])
def test_a_key_selects_no_row_of_another_partition(outbox: OutboxHarness, delete: Callable[..., int]) -> None:
    partition(outbox, "pillarbox_ready", "partition_no")
    add_events(outbox, per_key=1)
    first, *others = map(tuple, outbox.sql("SELECT partition_no, id, destination_no FROM pillarbox_ready ORDER BY id"))

    with outbox.engine.begin() as connection:
        assert PostgresStatements().lock_rows(connection, READY, [first]) == {first}
        assert delete(connection, READY, [first]) == 1

    assert outbox.count("pillarbox_ready") == len(others)


def test_partitioned_receipts_broker_messages_and_inbox_records_work(outbox: OutboxHarness) -> None:
    install(outbox.url, ["inbox"])
    partition(outbox, "pillarbox_receipt", "id")
    partition(outbox, "pillarbox_broker_message", "partition_id")
    partition(outbox, "pillarbox_inbox_event", "event_id")
    with outbox.app.begin() as connection:
        events = [Event({}, type="order.placed", key=f"order-{number}") for number in range(KEYS)]
        outbox.outbox.add_all(connection, events, "orders")

    consumer = Consumer("stock", database=outbox.url, broker="database", sources=["orders"])

    @consumer.on("order.placed")
    def handle(event: Received, session: Session) -> None:
        pass

    relay_for(outbox.url, "database", retention=None).run(until_empty=True)
    with consumer.start() as running:
        running.wait_until(lambda: outbox.count("pillarbox_inbox_event") == KEYS, 30)
    assert outbox.count("pillarbox_receipt") == KEYS

    with outbox.engine.begin() as connection:
        heartbeats.remove(connection, "stock")  # Otherwise pruning keeps events for the lag in the last heartbeat.
    with closing(Pruner(outbox.engine, RetentionConfig(keep=0))) as pruner:
        while not pruner.step().finished:
            pass
    assert outbox.count("pillarbox_receipt") == outbox.count("pillarbox_event") == 1  # The newest event always stays.
