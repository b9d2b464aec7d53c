"""Consumers of NATS in trouble: servers that die, handlers that take long, sources that are patterns."""

import signal
import subprocess
import sys
import textwrap
import time
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path

import pytest
from sqlalchemy import Engine
from sqlalchemy.orm import Session

from pillarbox import Consumer, FailurePolicy, Received
from pillarbox.brokers.consuming import Source
from pillarbox.brokers.dead_letters import DeadLetterFilter, replay, select_dead_letters
from pillarbox.brokers.nats.url import durable_name
from pillarbox.brokers.registry import make_source, open_dead_letters
from pillarbox.consumer.consumer import runtime_of
from pillarbox.db.consumer_engine import consumer_engine
from pillarbox.db.migrations.install import install
from pillarbox.errors import BrokerUnavailableError, InvalidConsumerError, SourceMissingError
from pillarbox_lab.conformance.consumer_dead_letters import REQUEST
from pillarbox_lab.conformance.consumer_harness import QUICK_RETRY, ConsumerHarness, Thing, make_message, write_effect
from pillarbox_lab.conformance.source_harness import SourceHarness, fetch, ids, receives_nothing
from tests.conformance.test_consumer_nats import Nats
from tests.nats_server import OwnNats, own_nats

WAIT = 20


@pytest.fixture(scope="module")
def server() -> Iterator[OwnNats]:
    """Of this module: some of its tests kill or freeze it, and start it again."""
    with own_nats() as server:
        yield server


@pytest.fixture
def nats(server: OwnNats) -> Iterator[Nats]:
    under_test = Nats(server.url)
    yield under_test
    under_test.streams.close()


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    engine = consumer_engine(f"sqlite:///{tmp_path / 'inbox.db'}")
    install(engine, ["inbox"])
    yield engine
    engine.dispose()


@pytest.fixture
def harness(nats: Nats, engine: Engine) -> ConsumerHarness:
    return ConsumerHarness(nats, engine)


# The server -----------------------------------------------------------------------------------------------------------


def test_a_server_that_is_killed_costs_a_pause_and_nothing_else(harness: ConsumerHarness, server: OwnNats) -> None:
    consumer = harness.recording_consumer(broker_options={"ack_wait": 2.0})
    harness.send(*[harness.message(n) for n in range(20)])
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.applied >= 20, WAIT)
        server.kill()
        server.start()
        harness.send(*[harness.message(n) for n in range(20, 40)])
        running.wait_until(lambda: consumer.stats.applied >= 40, WAIT)
    assert sorted(map(int, harness.notes())) == list(range(40))


@pytest.mark.long
def test_a_server_that_freezes_is_waited_for(harness: ConsumerHarness, server: OwnNats) -> None:
    consumer = harness.recording_consumer(broker_options={"ack_wait": 1.0, "deadline": 1.0})
    harness.send(harness.message(1))
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.acknowledged == 1, WAIT)
        server.send(signal.SIGSTOP)
        try:
            with pytest.raises(TimeoutError):
                running.wait_until(lambda: consumer.stats.applied == 2, 2.5)
            assert running.alive
        finally:
            server.send(signal.SIGCONT)
        harness.send(harness.message(2))
        running.wait_until(lambda: consumer.stats.applied == 2, WAIT)
    assert harness.notes() == ["1", "2"]


@pytest.mark.long
def test_a_consumer_that_is_stopped_while_the_server_is_frozen_ends(harness: ConsumerHarness, server: OwnNats) -> None:
    consumer = harness.recording_consumer(broker_options={"deadline": 1.0})
    with consumer.start() as running:
        running.wait_until(lambda: running.alive, WAIT)
        server.send(signal.SIGSTOP)
        try:
            running.stop()
            assert not running._thread.is_alive()
        finally:
            server.send(signal.SIGCONT)


def test_a_consumer_deleted_at_the_server_is_made_again(harness: ConsumerHarness, nats: Nats) -> None:
    consumer = harness.recording_consumer()
    harness.send(harness.message(1))
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.acknowledged == 1, WAIT)
        nats.streams.api(f"CONSUMER.DELETE.{harness.source}.{durable_name(consumer.name, harness.source)}")
        harness.send(harness.message(2))
        running.wait_until(lambda: consumer.stats.applied == 2, WAIT)
    assert harness.notes() == ["1", "2"]  # the first came again, and its mark was found


@pytest.mark.parametrize("prefetch", [3, 500], ids=["full-and-not-told", "told"])
def test_what_was_in_hand_of_a_deleted_stream_acknowledges_nothing_of_the_new_one(
    nats: Nats, prefetch: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An acknowledgement names a sequence, and those begin again."""
    monkeypatch.setattr("pillarbox.brokers.nats.source.DURABLE_CHECK_SECONDS", 0.0)
    harness = SourceHarness(nats)
    harness.send(*[harness.message(n) for n in range(3)])
    with harness.member(prefetch=prefetch) as member:
        old = fetch(member, 3)
        nats.streams.delete(harness.source)
        nats.streams.make(name=harness.source)
        new = harness.send(*[harness.message(n) for n in range(3)])
        with harness.member() if prefetch == 3 else nullcontext(member) as reader:
            assert ids(fetch(reader, 3)) == new
            assert all(member.owns(one) for one in old)  # nobody else will get them
            member.acknowledge(old)
    with harness.member() as successor:
        assert sorted(ids(fetch(successor, 3, within=5))) == sorted(new)


# Time -----------------------------------------------------------------------------------------------------------------


def test_a_handler_may_take_longer_than_the_server_waits(harness: ConsumerHarness) -> None:
    consumer, calls = harness.consumer(broker_options={"ack_wait": 0.6}, prefetch=5), list[int]()

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        calls.append(event.payload.n)
        if event.payload.n == 0:
            time.sleep(2.0)
        write_effect(session, event.id, str(event.payload.n))

    harness.send(harness.message(0), harness.message(1))
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.acknowledged == 2, WAIT)
    assert (calls, consumer.stats.received) == ([0, 1], 2)


@pytest.mark.long
def test_what_a_killed_process_held_comes_to_another_after_the_ack_wait(nats: Nats) -> None:
    source_harness = SourceHarness(nats)
    sent = source_harness.send(*[source_harness.message(n) for n in range(3)])
    script = f"""
        import os, signal
        from pillarbox.brokers.registry import make_source
        member = make_source({nats.broker!r}, {source_harness.consumer!r}, [{source_harness.source!r}], {{"ack_wait": 1.0}})
        member.open()
        found = []
        while len(found) < 3:
            found += member.poll(0.1, 10)
        member.acknowledge(found[:1])
        os.kill(os.getpid(), signal.SIGKILL)
    """
    assert subprocess.run([sys.executable, "-c", textwrap.dedent(script)], timeout=30, check=False).returncode == -9
    with source_harness.member() as member:
        again = fetch(member, 2)
        assert ids(again) == sent[1:]
        assert all(one.redelivered for one in again)
        member.acknowledge(again)
        assert receives_nothing(member, 1.2)


@pytest.mark.long
def test_many_retries_that_wait_do_not_hold_up_others(nats: Nats) -> None:
    """The server counts what waits as delivered and not acknowledged, which is bounded by default."""
    source_harness = SourceHarness(nats)
    source_harness.send(*[source_harness.message(n) for n in range(300)])
    with source_harness.member(prefetch=50) as member:
        for _ in range(6):
            for incoming in fetch(member, 50):
                member.retry_later(incoming, 60.0, "later", 1)
                member.acknowledge([incoming])
        (more,) = source_harness.send(source_harness.message(9))
        assert ids(fetch(member, 1)) == [more]


# Sources --------------------------------------------------------------------------------------------------------------


def test_patterns_and_several_sources_of_one_stream_come_by_one_consumer(nats: Nats, engine: Engine) -> None:
    name = nats.streams.make("{}.>")
    pattern, plain = f"{name}.orders.*", f"{name}.payments"
    seen = list[str]()
    consumer = Consumer(
        f"c.{name}",
        database=engine,
        broker=nats.broker,
        sources=[pattern, plain],
        failures=FailurePolicy(retry=QUICK_RETRY),
    )

    @consumer.on("thing.happened")
    def handle(event: Received[Thing]) -> None:
        seen.append(f"{event.source} {event.payload.n}")
        if event.payload.n == 2:
            raise ValueError("never")

    assert runtime_of(consumer).may_receive(f"{name}.orders.created")
    assert not runtime_of(consumer).may_receive(f"{name}.other")
    nats.send([make_message(f"{name}.orders.{kind}", n) for n, kind in enumerate(["created", "paid", "sent"])])
    nats.send([make_message(plain, 3), make_message(f"{name}.other", 4)])
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.acknowledged == 4, WAIT)
    assert set(seen) == {f"{pattern} 0", f"{pattern} 1", f"{pattern} 2", f"{plain} 3"}
    with open_dead_letters(nats.broker, consumer.name, pattern) as queue:
        (dead,) = select_dead_letters(queue, DeadLetterFilter())
        assert (dead.reason, dead.key) == ("ValueError: never", "7")
        assert replay(queue, DeadLetterFilter(), REQUEST).replayed == 1
        assert list(queue.messages()) == []
    with open_dead_letters(nats.broker, consumer.name, plain) as queue:
        assert list(queue.messages()) == []


def test_a_process_that_does_not_know_a_source_yet_gets_nothing_of_it(nats: Nats) -> None:
    """As while a new version is rolled out: what the old one has no handler for, it would skip."""
    name = nats.streams.make("{}.>")
    old, new = _member(nats.broker, f"{name}.a"), make_source(nats.broker, "stock", [f"{name}.a", f"{name}.b"], {})
    old.open()
    new.open()
    nats.send([make_message(f"{name}.b", n) for n in range(20)])
    got = fetch(new, 20)
    new.retry_later(got[0], 0.0, "again", 1)
    new.acknowledge(got)
    assert receives_nothing(old, 0.3)
    assert fetch(new, 1)[0].source == f"{name}.b"
    old.close()
    new.close()


def test_a_source_in_two_streams_and_a_stream_that_is_missing_are_named(nats: Nats) -> None:
    one, _ = nats.streams.make("twin.{}"), nats.streams.make("twin.{}")
    with pytest.raises(InvalidConsumerError, match="spread over the streams"):
        _member(nats.broker, "twin.*").open()
    with pytest.raises(SourceMissingError, match=r"PB-042.*'nowhere'"):
        _member(f"{nats.broker}?stream=nowhere", "twin.*").open()
    chosen_one = _member(f"{nats.broker}?stream={one}", f"twin.{one}")
    chosen_one.open()
    chosen_one.close()


@pytest.mark.parametrize(
    ("config", "why"),
    [
        ({"deliver_subject": "somewhere", "ack_policy": "explicit"}, "push consumer"),
        ({"ack_policy": "none"}, "ack policy"),
        ({"ack_policy": "explicit", "max_deliver": 3}, "max_deliver"),
        ({"ack_policy": "explicit"}, "it reads all subjects"),
    ],
)
def test_a_consumer_made_by_somebody_else_that_would_lose_events_is_refused(
    nats: Nats, config: dict[str, object], why: str
) -> None:
    name = nats.streams.make()
    durable = durable_name("stock", name)
    body = {"stream_name": name, "config": {"durable_name": durable, "name": durable, **config}}
    assert "error" not in nats.streams.api(f"CONSUMER.CREATE.{name}.{durable}", body)
    with pytest.raises(InvalidConsumerError, match=why):
        _member(nats.broker, name).open()


def test_nobody_there_is_said_at_the_start() -> None:
    with pytest.raises(BrokerUnavailableError, match="PB-005"):
        _member("nats://127.0.0.1:1", "orders").open()


def test_a_dead_letter_near_the_limit_keeps_the_original_headers(nats: Nats) -> None:
    source_harness = SourceHarness(nats)
    headers = '{"small":"s","large":"%s"}' % ("y" * 2_000)
    source_harness.send(source_harness.message(payload=b"x" * (1024 * 1024 - 2_400), headers=headers))
    with source_harness.member() as member:
        (incoming,) = fetch(member, 1)
        member.dead_letter(incoming, "ValueError: no", 1)
        member.acknowledge([incoming])
    with open_dead_letters(nats.broker, source_harness.consumer, source_harness.source) as queue:
        (dead,) = queue.messages()
    assert dead.headers["large"] == "y" * 2_000
    assert (dead.headers["small"], dead.size) == ("s", 1024 * 1024 - 2_400)


def test_a_dead_letter_without_room_for_its_reason_stays_an_event(nats: Nats) -> None:
    harness = SourceHarness(nats)
    sent = harness.send(harness.message(payload=b"x" * (1024 * 1024 - 350)))
    with harness.member() as member:
        (incoming,) = fetch(member, 1)
        member.dead_letter(incoming, "ValueError: " + "no " * 300, 1)
        member.acknowledge([incoming])
        with open_dead_letters(nats.broker, harness.consumer, harness.source) as queue:
            assert replay(queue, DeadLetterFilter(), REQUEST).replayed == 1
        assert ids(fetch(member, 1)) == sent


def test_two_consumers_that_fail_at_one_event_have_a_retry_and_a_dead_letter_each(nats: Nats) -> None:
    """Their copies share a stream, which drops what it takes for a repetition."""
    harness = SourceHarness(nats)
    sent = harness.send(harness.message())
    for consumer in ("stock", "billing"):
        with harness.member(consumer) as member:
            (incoming,) = fetch(member, 1)
            for _ in range(2):  # as after a crash before the acknowledgement
                member.dead_letter(incoming, "ValueError: no", 1)
            member.retry_later(incoming, 0.0, "again", 1)
            assert ids(fetch(member, 1, within=5)) == sent
        with open_dead_letters(nats.broker, consumer, harness.source) as queue:
            assert len(list(queue.messages())) == 1


def _member(broker: str, source: str) -> Source:
    return make_source(broker, "stock", [source], {})
