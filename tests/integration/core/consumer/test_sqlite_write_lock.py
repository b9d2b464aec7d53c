"""A consumer that cannot get SQLite's write lock, because the application has it."""

import sqlite3
from contextlib import closing

import pytest

from pillarbox import Received, RetryPolicy, install
from pillarbox.db.connections.sqlite import sqlite_engine
from pillarbox_lab.conformance.consumer_harness import WAIT, ConsumerHarness, Thing
from tests.support.brokers.memory import InMemory


def test_a_failure_counts_as_an_attempt_although_the_consumer_had_to_wait_for_the_write_lock(
    sqlite_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    engine = sqlite_engine(sqlite_url, busy_timeout=0.05)
    install(engine, parts=("inbox",))
    harness = ConsumerHarness(InMemory(), engine)
    consumer = harness.consumer(retry=RetryPolicy(base=0.01, cap=0.01, max_attempts=2))
    writer = sqlite3.connect(engine.url.database or "", timeout=WAIT, check_same_thread=False)
    attempts = list[int]()

    @consumer.on("thing.happened")
    def fail(event: Received[Thing]) -> None:
        if not attempts:
            writer.execute("BEGIN IMMEDIATE")
        attempts.append(event.attempt)
        raise KeyError

    harness.send(harness.message())
    with closing(writer), consumer.start() as running:
        running.wait_until(lambda: attempts and "database is locked" in caplog.text, WAIT)
        writer.rollback()
        running.wait_until(lambda: consumer.stats.dead, WAIT)
    engine.dispose()
    assert attempts == [1, 2]
