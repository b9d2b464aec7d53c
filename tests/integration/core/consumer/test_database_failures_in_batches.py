"""Database failures with batches and several workers. Outages do not count as attempts, and events apply once."""

import threading

import pytest
from sqlalchemy import text
from sqlalchemy.orm import Session

from pillarbox import Received, RetryPolicy
from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox.db.migrations.install import install
from pillarbox_lab.conformance.consumer_harness import WAIT, ConsumerHarness, Thing, crash_at, write_effect
from tests.support.consumer.proxied_database import ProxiedDatabase, insert_effect_row
from tests.support.consumer.proxied_database import database_name as database_name
from tests.support.consumer.proxied_database import direct as direct
from tests.support.consumer.proxied_database import proxied as proxied
from tests.support.consumer.proxied_database import short_outage_backoff as short_outage_backoff


def test_connection_that_broke_while_it_was_idle_counts_no_attempt(proxied: ProxiedDatabase) -> None:
    consumer = proxied.consumer(retry=RetryPolicy(max_attempts=1))
    with consumer.start() as running:
        proxied.harness.send(proxied.harness.message(1))
        proxied.harness.wait_until_finished(running, consumer, 1)
        proxied.proxy.cut()
        proxied.harness.send(proxied.harness.message(2))
        proxied.harness.wait_until_finished(running, consumer, 2)
    assert (proxied.harness.notes(), consumer.stats.dead) == (["1", "2"], 0)


def test_outage_during_a_batch_counts_no_attempt_and_applies_each_event_once(proxied: ProxiedDatabase) -> None:
    consumer, calls = (
        proxied.harness.consumer(database=proxied.engine, batch=20, retry=RetryPolicy(max_attempts=1)),
        [0],
    )

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        calls[0] += 1
        if calls[0] == 5:
            proxied.proxy.cut()
        write_effect(session, event.id, str(event.payload.n))

    proxied.harness.send(*[proxied.harness.message(n, key=f"k{n % 3}") for n in range(12)])
    with consumer.start() as running:
        proxied.harness.wait_until_finished(running, consumer, 12)
    assert sorted(map(int, proxied.harness.notes())) == list(range(12))
    assert (proxied.harness.inbox_count(consumer), consumer.stats.dead, consumer.stats.applied) == (12, 0, 12)


def test_failure_of_another_event_in_the_batch_does_not_count_as_an_attempt(proxied: ProxiedDatabase) -> None:
    harness = proxied.harness
    consumer = harness.consumer(batch=5, retry=RetryPolicy(max_attempts=1))

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        write_effect(session, event.id, str(event.payload.n))
        if event.payload.n == 2:
            session.execute(text("SELECT nothing FROM no_such_table"))

    harness.send(*[harness.message(n, key=f"k{n}") for n in range(5)])
    with consumer.start() as running:
        harness.wait_until_finished(running, consumer, 5)
    assert (sorted(harness.notes()), consumer.stats.batches_split, consumer.stats.dead) == ([*"0134"], 1, 1)


def test_batch_commit_with_a_lost_reply_is_detected_through_the_inbox_records(proxied: ProxiedDatabase) -> None:
    consumer = proxied.consumer(retry=RetryPolicy(max_attempts=1), batch=20)
    proxied.harness.send(*[proxied.harness.message(n) for n in range(6)])

    def drop_commit_reply() -> bool:
        proxied.proxy.drop_responses()
        threading.Timer(0.3, proxied.proxy.heal).start()
        return False

    with crash_at("consumer.after-handler", when=drop_commit_reply), consumer.start() as running:
        proxied.harness.wait_until_finished(running, consumer, 6)
    assert (consumer.stats.applied, consumer.stats.duplicates, consumer.stats.dead) == (0, 6, 0)
    assert proxied.harness.notes() == [str(n) for n in range(6)]


def test_hundred_deliveries_of_one_event_have_one_effect(proxied: ProxiedDatabase) -> None:
    """Two members with four workers each compete for the same inbox record."""
    members = [proxied.harness.recording_consumer("one-name", workers=4, batch=size) for size in (1, 5)]
    message = proxied.harness.message(key=None)
    proxied.harness.send(*[message] * 100)
    with members[0].start() as running, members[1].start():
        running.wait_until(lambda: sum(member.stats.acknowledged for member in members) == 100, 60)
        running.wait_until(lambda: not proxied.harness.parked(members[0]), WAIT)
    assert proxied.harness.effects() == [message.event_id]
    assert sum(member.stats.applied for member in members) == 1
    assert sum(member.stats.dead for member in members) == 0


def test_consumers_with_one_name_and_different_databases_split_the_events(
    proxied: ProxiedDatabase, sqlite_url: str
) -> None:
    """The broker treats them as one group. As documented, an event redelivered after a crash may apply in both."""
    other = consumer_engine(sqlite_url)
    install(other, ["inbox"])
    harnesses = proxied.harness, ConsumerHarness(proxied.harness.under_test, other)
    harnesses[1].source = proxied.harness.source
    members = [harness.recording_consumer("one-name") for harness in harnesses]
    sent = [proxied.harness.message(n, key=f"k{n}") for n in range(20)]
    proxied.harness.send(*sent)
    with members[0].start() as running, members[1].start():
        running.wait_until(lambda: sum(member.stats.acknowledged for member in members) == 20, WAIT)
    assert sorted(harnesses[0].effects() + harnesses[1].effects()) == sorted(message.event_id for message in sent)
    other.dispose()


@pytest.mark.parametrize("batch", [1, 10])
@pytest.mark.matrix("each_case_and_database")
def test_deadlock_between_workers_retries_the_whole_transaction(proxied: ProxiedDatabase, batch: int) -> None:
    harness, runs = proxied.harness, list[str]()
    consumer, barrier, first_try = (
        harness.consumer(workers=2, batch=batch),
        threading.Barrier(2),
        {"a": True, "b": True},
    )
    with harness.database.begin() as connection:
        insert_effect_row(connection, "row-a")
        insert_effect_row(connection, "row-b")

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        runs.append(key := str(event.key))
        order = ["row-a", "row-b"] if key == "a" else ["row-b", "row-a"]
        write_effect(session, event.id, key)
        update = text("UPDATE conformance_effect SET note = :key WHERE event_id = :row")
        for number, row in enumerate(order):
            session.execute(update, {"key": key, "row": row})
            if number == 0 and first_try[key]:
                first_try[key] = False
                barrier.wait(10)

    with consumer.start() as running:
        harness.send(harness.message(1, key="a"))
        running.wait_until(lambda: not first_try["a"], WAIT)
        harness.send(harness.message(2, key="b"))
        proxied.harness.wait_until_finished(running, consumer, 2)
    assert sorted(note for note in harness.notes() if note in ("a", "b")) != []
    assert (len(harness.effects()), harness.inbox_count(consumer)) == (4, 2)
    assert len(runs) > 2
    assert (consumer.stats.retried, consumer.stats.dead) == (0, 0)
