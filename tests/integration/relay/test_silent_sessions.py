"""A session that is silent in a transaction, as that of a frozen relay, a lost host or a patient person: the others go
on, say for whom they wait, and get what it has locked in the end."""

import logging

import pytest
from sqlalchemy import create_engine

from pillarbox.brokers.memory.publisher import MemoryPublisher
from pillarbox.db import engines
from pillarbox.db.engines import Timeouts, relay_engine
from pillarbox.events.partitions import hash_of, partition_of
from pillarbox.outbox.sql import insert
from pillarbox_lab.conformance.store_harness import event
from tests.crash.relay_harness import KEYS, Lab
from tests.integration.relay.working import relay, wrong
from tests.waiting import wait_until

pytestmark = pytest.mark.matrix("each_case_and_database")

LOCKED = [key for key in KEYS if partition_of(hash_of(key)) < 8]


@pytest.mark.parametrize("database_name", ["mysql", "mysql57", "postgres"], indirect=True)
def test_partitions_of_a_frozen_relay_are_taken_when_the_server_ends_its_session(
    lab: Lab, broker: MemoryPublisher, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING, "pillarbox.db")
    monkeypatch.setattr(engines, "MYSQL_IDLE_MARGIN", 0)
    frozen = relay_engine(lab.url, timeouts=Timeouts(statement=10))
    assert 0 < len(LOCKED) < len(KEYS)
    with frozen.connect() as connection:
        connection.exec_driver_sql("SELECT * FROM outbox_partition WHERE partition_no < 8 FOR UPDATE").all()
        with relay(lab.url, broker):
            lab.add(*KEYS)
            wait_until(lambda: lab.waiting() <= len(LOCKED), 20, "the others")
            wait_until(lambda: "locked by" in caplog.text, 20, "a word about it")
            wait_until(lambda: lab.waiting() == 0, 30, "the rest")
        connection.invalidate()
    frozen.dispose()
    assert wrong(lab, broker) == []


def test_a_relay_starts_while_the_first_add_of_a_serializable_writer_is_open(lab: Lab, broker: MemoryPublisher) -> None:
    engine = create_engine(lab.url, isolation_level="SERIALIZABLE")
    with engine.connect() as writer:
        # What the first add of a process asks.
        writer.exec_driver_sql("SELECT partitions FROM outbox_meta WHERE singleton = 1").all()
        insert.insert(writer, [insert.build_row(event(key="open", destination="orders"))])
        lab.add("k")
        with relay(lab.url, broker):
            wait_until(lambda: len(broker.arrived) == 1, 8, "the committed event")
            writer.commit()
            wait_until(lambda: lab.waiting() == 0, 8, "the other one")
    engine.dispose()
