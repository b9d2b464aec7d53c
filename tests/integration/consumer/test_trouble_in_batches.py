"""The consumer's database breaks under batches and workers: charged to nobody, applied once, it goes on by itself."""

import threading

import pytest
from sqlalchemy import text
from sqlalchemy.orm import Session

from pillarbox import Received, RetryPolicy
from pillarbox.db.consumer_engine import consumer_engine
from pillarbox.db.migrations.install import install
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness, Thing, crash_at, write_effect
from tests.integration.consumer import test_database_trouble
from tests.integration.consumer.test_database_trouble import BehindProxy, write_effect_row

# Shared fixtures
database_name = test_database_trouble.database_name
direct = test_database_trouble.direct
behind = test_database_trouble.behind
_no_long_pauses = test_database_trouble._no_long_pauses


def test_a_pooled_connection_that_broke_before_its_first_use_is_an_outage_and_no_crash(behind: BehindProxy) -> None:
    consumer = behind.consumer(retry=RetryPolicy(max_attempts=1))
    with consumer.start() as running:
        behind.proxy.cut()  # the one that looked at the tables is back in the pool
        behind.harness.send(behind.harness.message(1))
        running.wait_until(lambda: consumer.stats.acknowledged == 1, 20)
    assert (behind.harness.notes(), consumer.stats.dead) == (["1"], 0)


def test_the_database_away_in_the_middle_of_a_batch_charges_nobody_and_applies_all_once(behind: BehindProxy) -> None:
    consumer, tries = behind.harness.consumer(database=behind.engine, batch=20, retry=RetryPolicy(max_attempts=1)), [0]

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        tries[0] += 1
        if tries[0] == 5:
            behind.proxy.cut()
        write_effect(session, event.id, str(event.payload.n))

    behind.harness.send(*[behind.harness.message(n, key=f"k{n % 3}") for n in range(12)])
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.acknowledged == 12, 20)
    assert sorted(map(int, behind.harness.notes())) == list(range(12))
    assert (behind.harness.inbox_count(consumer), consumer.stats.dead, consumer.stats.applied) == (12, 0, 12)


def test_a_batch_whose_commit_had_no_answer_is_found_done_by_its_marks(behind: BehindProxy) -> None:
    consumer = behind.consumer(retry=RetryPolicy(max_attempts=1), batch=20)
    behind.harness.send(*[behind.harness.message(n) for n in range(6)])

    def lose_it() -> bool:
        behind.proxy.drop_responses()
        threading.Timer(0.3, behind.proxy.heal).start()
        return False

    with crash_at("consumer.after-handler", when=lose_it), consumer.start() as running:
        running.wait_until(lambda: consumer.stats.acknowledged == 6, 20)
    assert (consumer.stats.applied, consumer.stats.duplicates, consumer.stats.database_unavailable) == (0, 6, 1)
    assert behind.harness.notes() == [str(n) for n in range(6)]


def test_a_hundred_deliveries_of_one_event_have_one_effect_whoever_gets_them(behind: BehindProxy) -> None:
    """Two members with several workers each, all of them after the same mark."""
    members = [behind.harness.recording_consumer("one-name", workers=4, batch=size) for size in (1, 5)]
    message = behind.harness.message(key=None)
    behind.harness.send(*[message] * 100)
    with members[0].start() as running, members[1].start():
        running.wait_until(lambda: sum(member.stats.acknowledged for member in members) == 100, 60)
    assert behind.harness.effects() == [message.event_id]
    assert sum(member.stats.applied for member in members) == 1
    assert sum(member.stats.duplicates for member in members) == 99
    assert sum(member.stats.dead for member in members) == 0


def test_two_consumers_of_one_name_on_different_databases_share_the_events_and_each_effect_is_in_one(
    behind: BehindProxy, sqlite_url: str
) -> None:
    """They are one group for the broker. What moves between them after a crash may be applied in both: documented."""
    other = consumer_engine(sqlite_url)
    install(other, ["inbox"])
    worlds = behind.harness, ConsumerHarness(behind.harness.under_test, other)
    worlds[1].source = behind.harness.source
    members = [harness.recording_consumer("one-name") for harness in worlds]
    sent = [behind.harness.message(n, key=f"k{n}") for n in range(20)]
    behind.harness.send(*sent)
    with members[0].start() as running, members[1].start():
        running.wait_until(lambda: sum(member.stats.acknowledged for member in members) == 20)
    assert sorted(worlds[0].effects() + worlds[1].effects()) == sorted(message.event_id for message in sent)
    other.dispose()


@pytest.mark.parametrize("batch", [1, 10])
@pytest.mark.matrix("each_case_and_database")
def test_a_deadlock_in_handlers_of_workers_is_tried_again_as_a_whole(behind: BehindProxy, batch: int) -> None:
    harness = behind.harness
    consumer, meet, first_try = harness.consumer(workers=2, batch=batch), threading.Barrier(2), {"a": True, "b": True}
    with harness.database.begin() as connection:
        write_effect_row(connection, "row-a")
        write_effect_row(connection, "row-b")

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        mine = str(event.key)
        order = ["row-a", "row-b"] if mine == "a" else ["row-b", "row-a"]
        write_effect(session, event.id, mine)
        update = text("UPDATE conformance_effect SET note = :mine WHERE event_id = :row")
        for number, row in enumerate(order):
            session.execute(update, {"mine": mine, "row": row})
            if number == 0 and first_try[mine]:
                first_try[mine] = False
                meet.wait(10)

    with consumer.start() as running:
        harness.send(harness.message(1, key="a"))
        running.wait_until(lambda: not first_try["a"])
        harness.send(harness.message(2, key="b"))
        running.wait_until(lambda: consumer.stats.acknowledged == 2, 30)
    assert sorted(note for note in harness.notes() if note in ("a", "b")) != []
    assert (len(harness.effects()), harness.inbox_count(consumer)) == (4, 2)
    assert consumer.stats.retried >= 1
    assert consumer.stats.dead == 0
