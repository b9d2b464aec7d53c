"""NATS consumers with server failures, slow handlers and wildcard subjects."""

import signal
import subprocess
import sys
import textwrap
import threading
import time
from collections.abc import Collection, Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext
from pathlib import Path

import pytest
from nats.js import JetStreamManager
from nats.js.errors import ServiceUnavailableError
from sqlalchemy import Engine
from sqlalchemy.orm import Session

from pillarbox import Consumer, Received
from pillarbox.brokers.consuming import Source
from pillarbox.brokers.nats import source as nats_source
from pillarbox.brokers.nats.subscriptions import read_subscriptions
from pillarbox.brokers.nats.url import durable_name
from pillarbox.core.consumer.consumer import runtime_of
from pillarbox.core.consumer.threads.single_fetcher import SingleFetcher
from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox.db.migrations.install import install
from pillarbox.errors import BrokerUnavailableError, InvalidConsumerError, SourceMissingError
from pillarbox.events.destination import Topic
from pillarbox.testing.delivery import may_receive
from pillarbox_lab.brokers import make_source
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness, Thing, make_message, write_effect
from pillarbox_lab.conformance.source_harness import SourceHarness, fetch, ids, receives_nothing
from services.waiting import wait_until
from tests.support.brokers.nats import Nats
from tests.support.servers.nats_server import OwnNats, own_nats

WAIT = 20


@pytest.fixture(scope="module")
def server() -> Iterator[OwnNats]:
    """Start a dedicated server, because some tests kill, freeze or restart it."""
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


# Server failures


def test_consumer_resumes_after_the_server_is_killed_and_restarted(harness: ConsumerHarness, server: OwnNats) -> None:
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
def test_consumer_resumes_after_the_server_freezes(harness: ConsumerHarness, server: OwnNats) -> None:
    consumer = harness.recording_consumer(broker_options={"ack_wait": 1.0, "timeout": 1.0})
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
def test_consumer_can_be_stopped_while_the_server_is_frozen(harness: ConsumerHarness, server: OwnNats) -> None:
    consumer = harness.recording_consumer(broker_options={"timeout": 1.0})
    with consumer.start() as running:
        running.wait_until(lambda: running.alive, WAIT)
        server.send(signal.SIGSTOP)
        try:
            running.stop()
            assert not running.alive
        finally:
            server.send(signal.SIGCONT)


def test_deleted_durable_consumer_is_recreated(harness: ConsumerHarness, nats: Nats) -> None:
    consumer = harness.recording_consumer()
    harness.send(harness.message(1))
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.acknowledged == 1, WAIT)
        nats.streams.api(f"CONSUMER.DELETE.{harness.source}.{durable_name(consumer.name, harness.source)}")
        harness.send(harness.message(2))
        running.wait_until(lambda: consumer.stats.applied == 2, WAIT)
    assert harness.notes() == ["1", "2"]  # the first event was redelivered and skipped as a duplicate


@pytest.mark.parametrize("prefetch", [3, 500], ids=["buffer-full-and-not-notified", "notified"])
def test_acknowledgments_for_a_deleted_stream_do_not_affect_its_replacement(
    nats: Nats, prefetch: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An acknowledgment refers to a sequence number, and the new stream reuses the same numbers."""
    monkeypatch.setattr(nats_source, "DURABLE_CHECK_SECONDS", 0.0)
    harness = SourceHarness(nats)
    harness.send(*[harness.message(n) for n in range(3)])
    with harness.member(prefetch=prefetch) as member:
        old = fetch(member, 3)
        nats.streams.delete(harness.source)
        nats.streams.make(name=harness.source)
        new = harness.send(*[harness.message(n) for n in range(3)])
        with harness.member() if prefetch == 3 else nullcontext(member) as reader:
            assert ids(fetch(reader, 3)) == new
            assert all(member.owns(message) for message in old)  # no other member will receive them
            member.acknowledge(old)
    with harness.member() as successor:
        assert sorted(ids(fetch(successor, 3, within=5))) == sorted(new)


def test_nothing_is_acknowledged_if_a_recreated_stream_cannot_be_ruled_out(
    nats: Nats, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def has_no_leader(*_: object) -> None:
        raise ServiceUnavailableError(503, "JetStream system temporarily unavailable", 10008)

    monkeypatch.setattr(nats_source, "DURABLE_CHECK_SECONDS", 0.0)
    harness = SourceHarness(nats)
    harness.send(harness.message())
    with harness.member() as member, monkeypatch.context() as patch:
        received = fetch(member, 1)
        patch.setattr(JetStreamManager, "consumer_info", has_no_leader)
        with pytest.raises(BrokerUnavailableError, match="temporarily unavailable"):
            member.acknowledge(received)


@pytest.mark.parametrize("offset", ["-05:00", "+08:00"])
def test_a_durable_with_a_local_start_time_is_read_and_listed(nats: Nats, offset: str) -> None:
    harness = SourceHarness(nats)
    stream, name = harness.source, durable_name(harness.consumer, harness.source)
    start = {"deliver_policy": "by_start_time", "opt_start_time": f"2020-01-01T10:00:00.123456789{offset}"}
    config = {"durable_name": name, "ack_policy": "explicit", "filter_subject": stream, **start}
    response = nats.streams.api(f"CONSUMER.CREATE.{stream}.{name}", {"stream_name": stream, "config": config})
    assert "error" not in response
    harness.send(harness.message())
    report = read_subscriptions(nats.broker, [Topic(stream)], set(), timeout=WAIT)
    assert [subscription.consumer for subscription in report.subscriptions] == [harness.consumer]
    with harness.member() as member:
        assert len(fetch(member, 1)) == 1


# Timeouts


def test_handler_may_take_longer_than_the_ack_wait(harness: ConsumerHarness) -> None:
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
def test_messages_of_a_killed_process_are_redelivered_after_the_ack_wait(nats: Nats) -> None:
    source_harness = SourceHarness(nats)
    sent = source_harness.send(*[source_harness.message(n) for n in range(3)])
    script = f"""
        import os, signal
        from pillarbox_lab.brokers import make_source
        arguments = {nats.broker!r}, {source_harness.consumer!r}, [{source_harness.source!r}]
        member = make_source(*arguments, {{"ack_wait": 1.0}})
        member.open()
        received = []
        while len(received) < 3:
            received += member.poll(0.1, 10)
        member.acknowledge(received[:1])
        os.kill(os.getpid(), signal.SIGKILL)
    """
    assert subprocess.run([sys.executable, "-c", textwrap.dedent(script)], timeout=30, check=False).returncode == -9
    with source_harness.member() as member:
        redelivered = fetch(member, 2)
        assert ids(redelivered) == sent[1:]
        assert all(message.redelivered for message in redelivered)
        member.acknowledge(redelivered)
        assert receives_nothing(member, 1.2)


def test_later_messages_wait_for_one_that_went_to_another_client(harness: ConsumerHarness, nats: Nats) -> None:
    """A frozen process's pull request stays open after a takeover, and can still receive messages."""
    consumer = harness.recording_consumer("stock", allow_unknown_members=True)
    with closing(make_source(nats.broker, "stock", [harness.source], {"prefetch": 1, "ack_wait": 0.6})) as other:
        other.open()
        with consumer.start() as running:
            info = f"CONSUMER.INFO.{harness.source}.{durable_name('stock', harness.source)}"
            running.wait_until(lambda: nats.streams.api(info)["num_waiting"] == 2, WAIT)
            harness.send(*map(harness.message, range(10)))
            running.wait_until(lambda: "Another client" in str(consumer.health().errors), WAIT)
            other.close()
            running.wait_until(lambda: consumer.stats.applied == 10 and consumer.health().ready, WAIT)
    assert list(map(int, harness.notes())) == list(range(10))


@contextmanager
def frozen(source: nats_source.NatsSource) -> Iterator[None]:
    """Block the source's event loop, so that its deliveries wait in the socket."""
    barrier = threading.Barrier(2, timeout=3 * WAIT)

    async def block() -> None:
        barrier.wait()
        barrier.wait()

    thread = threading.Thread(target=source.run_in_loop, args=(block(),))
    thread.start()
    barrier.wait()
    try:
        yield
    finally:
        barrier.wait()
        thread.join()


@pytest.mark.matrix("once")
@pytest.mark.parametrize("is_restoring", [False, True], ids=["after-restoring-the-order", "while-restoring-the-order"])
def test_process_that_continues_after_a_freeze_skips_no_message(nats: Nats, is_restoring: bool) -> None:
    """The frozen process gets a message that another one finishes. It must not count in place of an earlier one."""
    harness = SourceHarness(nats)
    earlier, finished, later = map(harness.message, range(3))
    source = nats_source.NatsSource(nats.broker, harness.consumer, [harness.source], prefetch=1, timeout=WAIT)
    info = f"CONSUMER.INFO.{harness.source}.{durable_name(harness.consumer, harness.source)}"

    def wait_for_pull_requests(count: int) -> None:
        wait_until(lambda: nats.streams.api(info)["num_waiting"] == count, WAIT)

    with closing(SingleFetcher(source, harness.consumer, database=None, lease=10)) as fetcher:
        with harness.member(prefetch=1, ack_wait=2.0) as slow_member:
            wait_for_pull_requests(1)
            if is_restoring:
                harness.send(earlier)
                wait_for_pull_requests(0)
            fetcher.open()
            wait_for_pull_requests(1 if is_restoring else 2)

            with frozen(source):
                if not is_restoring:
                    harness.send(earlier)
                harness.send(finished)
                assert ids(fetch(slow_member, 1)) == [earlier.event_id]
                with harness.member() as quick_member:
                    quick_member.acknowledge(fetch(quick_member, 1))

            assert receives_nothing(fetcher, 0.5)
            harness.send(later)
            assert receives_nothing(fetcher, 0.5)

        (first,) = fetch(fetcher, 1)
        fetcher.acknowledge([first])
        assert ids([first, *fetch(fetcher, 1)]) == [earlier.event_id, later.event_id]


class ManualLeases:
    """Implements `FetchLeases`, so that the test decides when a takeover happens."""

    is_ours = True

    def request(self, queues: Collection[str]) -> None:
        pass

    def is_held(self, queue: str) -> bool:
        return self.is_ours

    def is_taken(self, queue: str) -> bool:
        return not self.is_ours


def test_process_that_takes_over_again_after_a_freeze_skips_no_message(nats: Nats) -> None:
    """The deliveries during the freeze have consecutive numbers, so no gap reveals that they have expired."""
    harness = SourceHarness(nats)
    slow, finished, earlier, later = map(harness.message, range(4))
    source = nats_source.NatsSource(
        nats.broker, harness.consumer, [harness.source], prefetch=2, ack_wait=2.0, timeout=WAIT
    )
    leases = ManualLeases()
    source.keep_order(leases)
    info = f"CONSUMER.INFO.{harness.source}.{durable_name(harness.consumer, harness.source)}"

    with closing(source):
        source.open()
        wait_until(lambda: nats.streams.api(info)["num_waiting"], WAIT)

        with ExitStack() as stack:
            with frozen(source):
                harness.send(slow, finished)
                other_member = stack.enter_context(harness.member(prefetch=2))
                other_member.acknowledge(fetch(other_member, 2)[1:])
                harness.send(earlier)
                assert ids(fetch(other_member, 1)) == [earlier.event_id]

            time.sleep(0.3)  # The process reads its socket before it learns about the takeover.
            leases.is_ours = False
            time.sleep(1)
            leases.is_ours = True
            time.sleep(1)

            source.acknowledge(source.poll(0.1, 2)[1:])  # The inbox would skip the finished message.
            harness.send(later)
            assert ids(source.poll(1, 1)) == []

        first_two = fetch(source, 2)
        source.acknowledge(first_two)
        assert ids([*first_two, *fetch(source, 1)]) == [slow.event_id, earlier.event_id, later.event_id]


# Sources


def test_one_consumer_reads_wildcards_and_several_subjects_of_a_stream(nats: Nats, engine: Engine) -> None:
    name = nats.streams.make("{}.>")
    pattern, plain = f"{name}.orders.*", f"{name}.payments"
    seen = list[str]()
    consumer = Consumer(
        f"c.{name}",
        database=engine,
        broker=nats.broker,
        sources=[pattern, plain],
    )

    @consumer.on("thing.happened")
    def handle(event: Received[Thing]) -> None:
        seen.append(f"{event.source} {event.payload.n}")

    assert may_receive(runtime_of(consumer), f"{name}.orders.created")
    assert not may_receive(runtime_of(consumer), f"{name}.other")
    nats.send([make_message(f"{name}.orders.{kind}", n) for n, kind in enumerate(["created", "paid", "sent"])])
    nats.send([make_message(plain, 3), make_message(f"{name}.other", 4)])
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.applied == 4, WAIT)
    assert set(seen) == {f"{pattern} 0", f"{pattern} 1", f"{pattern} 2", f"{plain} 3"}


def test_member_receives_nothing_from_a_source_that_only_another_member_reads(nats: Nats) -> None:
    """During a rolling deployment, the old version must not receive and skip events that only the new one handles."""
    name = nats.streams.make("{}.>")
    old, new = _make_member(nats.broker, f"{name}.a"), make_source(nats.broker, "stock", [f"{name}.a", f"{name}.b"], {})
    old.open()
    new.open()
    nats.send([make_message(f"{name}.b", n) for n in range(20)])
    received = fetch(new, 20)
    new.acknowledge(received)
    assert receives_nothing(old, 0.3)
    old.close()
    new.close()


def test_source_in_two_streams_and_missing_stream_are_reported(nats: Nats) -> None:
    stream, _ = nats.streams.make("split.{}"), nats.streams.make("split.{}")
    with pytest.raises(InvalidConsumerError, match="spread over the streams"):
        _make_member(nats.broker, "split.*").open()
    with pytest.raises(SourceMissingError, match=r"PB-042.*'nowhere'"):
        _make_member(f"{nats.broker}?stream=nowhere", "split.*").open()
    member = _make_member(f"{nats.broker}?stream={stream}", f"split.{stream}")
    member.open()
    member.close()


@pytest.mark.parametrize(
    ("config", "expected_error"),
    [
        ({"deliver_subject": "somewhere", "ack_policy": "explicit"}, "push consumer"),
        ({"ack_policy": "none"}, "ack policy"),
        ({"ack_policy": "explicit", "max_deliver": 3}, "max_deliver"),
        ({"ack_policy": "explicit"}, "it reads all subjects"),
    ],
)
def test_existing_durable_consumer_that_could_lose_events_is_rejected(
    nats: Nats, config: dict[str, object], expected_error: str
) -> None:
    name = nats.streams.make()
    durable = durable_name("stock", name)
    body = {"stream_name": name, "config": {"durable_name": durable, "name": durable, **config}}
    assert "error" not in nats.streams.api(f"CONSUMER.CREATE.{name}.{durable}", body)
    with pytest.raises(InvalidConsumerError, match=expected_error):
        _make_member(nats.broker, name).open()


def test_existing_durable_consumer_may_list_its_one_subject_in_filter_subjects(nats: Nats) -> None:
    name = nats.streams.make()
    durable = durable_name("stock", name)
    config = {"durable_name": durable, "name": durable, "ack_policy": "explicit", "filter_subjects": [name]}
    response = nats.streams.api(f"CONSUMER.CREATE.{name}.{durable}", {"stream_name": name, "config": config})
    if "filter_subjects" not in response["config"]:
        pytest.skip("filter_subjects needs NATS 2.10")
    nats.send([make_message(name, 1)])
    with closing(_make_member(nats.broker, name)) as member:
        member.open()
        assert len(fetch(member, 1)) == 1


def test_unreachable_server_is_reported_at_startup() -> None:
    with pytest.raises(BrokerUnavailableError, match="PB-005"):
        _make_member("nats://127.0.0.1:1", "orders").open()


def _make_member(broker: str, source: str) -> Source:
    return make_source(broker, "stock", [source], {})
