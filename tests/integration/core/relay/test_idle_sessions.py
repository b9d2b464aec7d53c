"""A session is idle in a transaction, as with a frozen relay, a lost host or an open SQL prompt.

Other relays continue, log which session blocks them, and take over its locked partitions once it ends.
"""

import logging

import pytest
from sqlalchemy import create_engine

from pillarbox.core.outbox.sql import insert
from pillarbox.db.connections.engines import Timeouts, create_own_engine
from pillarbox.events.partitions import hash_of, partition_of
from services.waiting import wait_until
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.deadlines import FOREVER
from tests.support.relay.process_harness import KEYS, RelayHarness
from tests.support.relay.running import find_delivery_problems, running_relay
from tests.support.store.harness import event

pytestmark = pytest.mark.matrix("each_case_and_database")

LOCKED = [key for key in KEYS if partition_of(hash_of(key)) < 8]


@pytest.mark.parametrize("database_name", ["mysql", "mysql57", "postgres"], indirect=True)
@pytest.mark.matrix("each_case")
def test_partitions_of_a_frozen_relay_are_taken_when_the_server_ends_its_session(
    harness: RelayHarness, broker: MemoryPublisher, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING, "pillarbox.db")
    frozen = create_own_engine(harness.url, timeouts=Timeouts(statement=FOREVER).for_lease(10))
    assert 0 < len(LOCKED) < len(KEYS)
    with frozen.connect() as connection:
        connection.exec_driver_sql("SELECT * FROM pillarbox_partition WHERE partition_no < 8 FOR UPDATE").all()
        with running_relay(harness.url, broker):
            harness.add(*KEYS)
            wait_until(lambda: harness.waiting() <= len(LOCKED), 20, "the unlocked partitions")
            wait_until(lambda: "locked by" in caplog.text, 20, "the warning")
            wait_until(lambda: harness.waiting() == 0, 30, "the locked partitions")
        connection.invalidate()
    frozen.dispose()
    assert find_delivery_problems(harness, broker) == []


def test_a_relay_starts_while_the_first_add_of_a_serializable_writer_is_open(
    harness: RelayHarness, broker: MemoryPublisher
) -> None:
    engine = create_engine(harness.url, isolation_level="SERIALIZABLE")
    with engine.connect() as writer:
        # The first add() of a process runs this query.
        writer.exec_driver_sql("SELECT partitions FROM pillarbox_meta WHERE singleton = 1").all()
        insert.insert(writer, [insert.build_row(event(key="open", destination="orders"))])
        harness.add("k")
        with running_relay(harness.url, broker):
            wait_until(lambda: len(broker.arrived) == 1, 8, "the committed event")
            writer.commit()
            wait_until(lambda: harness.waiting() == 0, 8, "the second event")
    engine.dispose()
