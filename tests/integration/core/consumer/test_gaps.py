"""A consumer reports the messages that its broker deleted before it read them, and nothing else."""

import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from typing import Any

import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import NewPartitions, NewTopic
from sqlalchemy import Engine, text

from pillarbox import install
from pillarbox.brokers import HistorySource, Source
from pillarbox.brokers.gaps import GapDetectingSource, GapLog
from pillarbox.brokers.nats.gaps import GapDetector, Progress
from pillarbox.brokers.nats.source import NatsSource
from pillarbox.core.inbox.sql import gaps
from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox.db.schema import inbox_audit
from pillarbox.db.sql.audit_log import delete_old_entries
from pillarbox.errors import DatabaseBusyError
from pillarbox.ops.status.monitor import Monitor, acknowledge
from pillarbox_lab.brokers import make_source
from pillarbox_lab.conformance.consumer_harness import WAIT, ConsumerHarness
from pillarbox_lab.conformance.source_harness import SourceHarness, fetch, ids, receives_nothing
from services.access import bootstrap_of, unique
from services.waiting import wait_until
from tests.support.brokers.any_broker import open_broker
from tests.support.brokers.retention import delete_stored_messages
from tests.support.servers.nats_server import Streams, own_nats
from tests.support.servers.rabbitmq_management import with_api

CAUSE = "consumer-missed-events"


def on(*brokers: str, long: tuple[str, ...] = ()) -> pytest.MarkDecorator:
    slow = [pytest.param(name, marks=pytest.mark.long) for name in long]
    return pytest.mark.parametrize("broker", [*brokers, *slow], indirect=True)


class RecordedGaps(GapLog):
    def __init__(self) -> None:
        super().__init__("stock")
        self.descriptions: list[str] = []
        self.is_available = True

    def report(self, source: str, description: str) -> None:
        if not self.is_available:
            raise DatabaseBusyError("The gap cannot be recorded.")
        self.descriptions.append(description)


class Topic:
    """A new topic, and the processes of one consumer. All messages have the same key."""

    def __init__(self, broker: Any) -> None:
        self.harness, self.gaps = SourceHarness(broker), RecordedGaps()
        self.name, self.url = self.harness.source, broker.broker

    def send(self, count: int, **changes: Any) -> list[str]:
        return self.harness.send(*[self.harness.message(n, **changes) for n in range(count)])

    def delete_messages(self) -> None:
        delete_stored_messages(self.url, self.name)

    @contextmanager
    def member(self, *, at_latest: bool = False, **options: Any) -> Iterator[Source]:
        with closing(make_source(self.url, self.harness.consumer, [self.name], options)) as member:
            assert isinstance(member, GapDetectingSource)
            assert isinstance(member, HistorySource)
            member.gaps = self.gaps
            member.start_at_latest([self.name] if at_latest else [])
            member.open()
            yield member

    def consume(self, count: int) -> None:
        with self.member() as member:
            member.acknowledge(fetch(member, count))


@pytest.fixture
def broker(request: pytest.FixtureRequest) -> Iterator[Any]:
    with open_broker(request, request.param) as broker:
        yield broker


@pytest.fixture
def topic(broker: Any) -> Topic:
    return Topic(broker)


@pytest.fixture
def inbox(database_url: str) -> Iterator[Engine]:
    engine = consumer_engine(database_url)
    install(engine, ["inbox"])
    yield engine
    engine.dispose()


def list_evidence(inbox: Engine) -> Mapping[str, list[str]]:
    """Return the evidence for each consumer, in the findings from which the alert's metric is made."""
    findings = Monitor(inbox).diagnose().findings
    return {item.subject: [*item.evidence] for item in findings if (item.cause, item.severity) == (CAUSE, "critical")}


# Recording and resolving


@pytest.mark.matrix("once")
@on("nats")
def test_a_gap_is_logged_and_reported_until_it_is_resolved(
    broker: Any, inbox: Engine, caplog: pytest.LogCaptureFixture
) -> None:
    harness, name = ConsumerHarness(broker, inbox), unique("stock")

    def consume(number: int) -> None:
        harness.send(harness.message(number))
        with harness.recording_consumer(name).start() as running:
            running.wait_until(lambda: running.stats.acknowledged, WAIT)

    def lose(*numbers: int) -> None:
        harness.send(*map(harness.message, numbers))
        delete_stored_messages(broker.broker, harness.source)

    consume(1)
    lose(2, 3)
    consume(4)
    assert f"may have missed events of {harness.source!r}: NATS has deleted the messages 2 to 3" in caplog.text
    with inbox.begin() as connection:
        acknowledge(connection, CAUSE, by="ann", reason="looking")
    assert list_evidence(inbox) == {name: ["NATS has deleted the messages 2 to 3"]}

    with inbox.begin() as connection:
        acknowledge(connection, CAUSE, by="ann", reason="requeued", resolved=True)
    consume(5)
    assert list_evidence(inbox) == {}

    lose(6)
    consume(7)
    assert list_evidence(inbox)[name][0] == "NATS has deleted the messages 6 to 6"
    assert harness.notes() == ["1", "4", "5", "7"]


@pytest.mark.matrix("once")
def test_many_gaps_share_an_entry_that_is_not_pruned_while_it_is_open(inbox: Engine) -> None:
    with inbox.begin() as connection:
        for number in range(100):
            gaps.record(connection, "stock", "orders", f"gap {number}")
        gaps.record(connection, "mail", "orders", "another gap")
    assert list_evidence(inbox)["stock"][0] == "gap 99"
    with inbox.begin() as connection:
        assert (
            connection.execute(text("UPDATE pillarbox_inbox_audit SET acted_at = '2001-01-01 00:00:00'")).rowcount < 4
        )
        delete_old_entries(connection, inbox_audit)
    assert list_evidence(inbox).keys() == {"stock", "mail"}


# Gaps


@on("nats", "redis", "kafka")
def test_a_gap_without_a_later_message_survives_a_crash_and_is_reported_once(topic: Topic) -> None:
    with topic.member():  # Kafka has no committed offset after this.
        pass
    topic.send(3)
    topic.delete_messages()
    topic.gaps.is_available = False
    with pytest.raises(DatabaseBusyError), topic.member():
        pass
    topic.gaps.is_available = True
    with topic.member():
        assert len(topic.gaps.descriptions) == 1
    topic.send(1)
    topic.consume(1)
    (description,) = topic.gaps.descriptions
    assert any(part in description for part in ("offsets 0 to 2 ", "messages 1 to 3", "3 unread entries"))


@pytest.mark.parametrize("has_later_message", [True, False])
@on("nats", "redis", long=("kafka",))
def test_a_consumer_that_lags_reports_a_gap(
    topic: Topic, has_later_message: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pillarbox.brokers.nats.source.GAP_CHECK_SECONDS", 3600 if has_later_message else 0.05)
    small_buffer = {"prefetch": 1, "prefetch_bytes": 1, "config": {"fetch.max.bytes": 1000, "message.max.bytes": 1000}}
    options = {"kafka": small_buffer, "nats": {"prefetch": 1}}.get(topic.url.partition(":")[0], {})
    with topic.member(**options) as member:
        topic.send(1)
        first = fetch(member, 1)
        for _ in range(5):
            topic.send(1, payload=bytes(5_000))
        topic.delete_messages()
        later = topic.send(1) if has_later_message else []
        member.acknowledge(first)

        def has_caught_up() -> bool:
            member.acknowledge(received := member.poll(0.1, 10))
            return later[0] in ids(received) if later else bool(topic.gaps.descriptions)

        wait_until(has_caught_up, WAIT)
        assert len(topic.gaps.descriptions) == 1


@on("kafka")
def test_the_first_kafka_poll_after_a_pause_reports_only_unread_records(
    topic: Topic, monkeypatch: pytest.MonkeyPatch
) -> None:
    with topic.member() as member:
        topic.send(1)
        member.acknowledge(fetch(member, 1))
        monkeypatch.setattr("pillarbox.brokers.kafka.gaps.PAUSED_CHECK_SECONDS", 0)
        topic.delete_messages()
        member.poll(0.0, 0)
        assert topic.gaps.descriptions == []

        topic.send(3)
        topic.delete_messages()
        member.poll(0.0, 1)
        (description,) = topic.gaps.descriptions
        assert "offsets 1 to 3 " in description

        (later,) = topic.send(1)
        wait_until(lambda: later in ids(member.poll(0.1, 1)), WAIT)
        assert topic.gaps.descriptions == [description]


@on("nats", "redis", long=("kafka",))
def test_unacknowledged_messages_that_are_deleted_after_a_stop_are_a_gap(topic: Topic) -> None:
    topic.send(3)
    with topic.member() as member:
        member.acknowledge(fetch(member, 3)[:1])
    topic.delete_messages()
    with topic.member() as member:
        wait_until(lambda: member.poll(0.1, 10) or topic.gaps.descriptions, WAIT)
    (description,) = topic.gaps.descriptions
    assert any(part in description for part in ("offsets 1 to 2 ", "messages 2 to 3", "2 unacknowledged entries"))


@on("nats", "redis", long=("kafka",))
def test_a_topic_that_was_replaced_while_the_consumer_was_stopped_is_a_gap(topic: Topic, broker: Any) -> None:
    topic.send(1)
    topic.consume(1)
    if topic.url.startswith("kafka"):
        broker.admin.delete_topics([topic.name])[topic.name].result(30)
        wait_until(lambda: not broker.admin.create_topics([NewTopic(topic.name, 1)])[topic.name].exception(), WAIT)
    elif topic.url.startswith("nats"):
        broker.streams.delete(topic.name)
        broker.streams.make(name=topic.name)
    else:
        broker.streams.client.delete(topic.name)
    for _ in range(2):
        topic.send(2)
        topic.consume(2)
        assert len(topic.gaps.descriptions) == 1


@on("redis")
def test_an_unread_redis_entry_that_is_deleted_between_others_is_a_gap(topic: Topic, broker: Any) -> None:
    topic.send(1)
    topic.consume(1)
    topic.send(3)
    broker.streams.client.xdel(topic.name, broker.streams.client.xrange(topic.name)[2][0])
    topic.consume(2)
    with topic.member() as member:
        member.poll(0.0, 1)
    (description,) = topic.gaps.descriptions
    assert "1 unread entries" in description


@pytest.mark.parametrize(("kept", "gap_count"), [(3, 0), (2, 1), (0, 1)])
@on("redis")
def test_a_redis_group_that_starts_between_entries_reports_only_unread_ones(
    topic: Topic, broker: Any, kept: int, gap_count: int
) -> None:
    """The runbook for renaming a consumer creates such a group. Redis cannot count the entries before it."""
    client = broker.streams.client
    topic.send(5)
    client.xgroup_create(topic.name, topic.harness.consumer, client.xrange(topic.name)[1][0])
    with topic.member():
        client.xtrim(topic.name, kept, approximate=False)
    topic.send(1)
    topic.consume(kept + 1)
    assert len(topic.gaps.descriptions) == gap_count


@on(long=("kafka",))
def test_expired_kafka_offsets_do_not_make_a_consumer_new(topic: Topic, broker: Any) -> None:
    topic.send(1)
    topic.consume(1)
    group = topic.harness.consumer
    wait_until(lambda: not broker.admin.delete_consumer_groups([group])[group].exception(), WAIT)
    topic.send(2)
    topic.delete_messages()
    with topic.member():
        (description,) = topic.gaps.descriptions
    assert "no committed offset" in description


@on("kafka")
def test_a_committed_kafka_offset_reveals_a_gap_if_the_inbox_has_no_position(topic: Topic) -> None:
    topic.send(1)
    topic.consume(1)
    topic.gaps = RecordedGaps()  # For example, another library has read through this group so far.
    topic.send(2)
    topic.delete_messages()
    for _ in range(2):
        with topic.member():
            (description,) = topic.gaps.descriptions
    assert "offsets 1 to 2 " in description


@on(long=("kafka",))
def test_a_new_kafka_partition_is_a_gap_only_if_its_records_were_deleted(topic: Topic, broker: Any) -> None:
    with topic.member():
        pass
    broker.admin.create_partitions([NewPartitions(topic.name, 4)])[topic.name].result(30)
    wait_until(lambda: len(broker.admin.list_topics(topic.name, timeout=10).topics[topic.name].partitions) == 4)
    producer = Producer({"bootstrap.servers": bootstrap_of(topic.url)})
    producer.produce(topic.name, b"new", partition=3)
    assert producer.flush(30) == 0
    with topic.member():
        assert topic.gaps.descriptions == []
    topic.delete_messages()
    with topic.member():
        (description,) = topic.gaps.descriptions
    assert "0 to 0 of partition 3" in description


@pytest.mark.parametrize("is_database_available", [True, pytest.param(False, marks=pytest.mark.long)])
@on("rabbitmq4", long=("rabbitmq",))
def test_a_running_consumer_reports_that_it_has_created_its_queue_again(
    broker: Any, sqlite_url: str, is_database_available: bool, caplog: pytest.LogCaptureFixture
) -> None:
    with ExitStack() as stack:
        inbox = consumer_engine(sqlite_url)
        stack.callback(inbox.dispose)
        install(inbox, ["inbox"])
        harness, url = ConsumerHarness(broker, inbox), f"{with_api(broker.broker)}&declare=classic"
        running = stack.enter_context(harness.recording_consumer("stock", broker=url, sources=["orders"]).start())
        assert list_evidence(inbox) == {}

        def rename_table(old: str, new: str) -> None:
            if not is_database_available:
                with inbox.begin() as connection:
                    connection.execute(text(f"ALTER TABLE {old} RENAME TO {new}"))

        rename_table("pillarbox_inbox_audit", "unavailable")
        broker.channel.queue_delete("stock.orders")
        running.wait_until(lambda: "consumer stock may have missed events of 'orders'" in caplog.text, WAIT)
        running.wait_until(lambda: is_database_available or "no Pillarbox tables" in caplog.text, WAIT)
        rename_table("unavailable", "pillarbox_inbox_audit")
        harness.send(harness.message(destination="orders"))
        running.wait_until(lambda: running.stats.applied, WAIT)
        assert list_evidence(inbox) == {"stock": ["the queue 'stock.orders' was deleted, and has been created again"]}


# No false alarms


@on("nats", "redis", long=("kafka",))
def test_handled_and_skipped_messages_may_be_deleted(topic: Topic) -> None:
    topic.send(3)
    with topic.member(at_latest=True) as member:
        topic.delete_messages()
        for _ in range(2):
            topic.send(2)
            received = fetch(member, 2)
            topic.delete_messages()
            member.acknowledge(received)
        topic.send(1)
        member.acknowledge(fetch(member, 1))
    topic.delete_messages()
    topic.send(1)
    topic.consume(1)
    assert topic.gaps.descriptions == []


@on("nats", long=("kafka",))
def test_two_processes_of_a_new_consumer_have_no_gap_in_an_old_topic(topic: Topic) -> None:
    for key in "abcdef":
        topic.send(1, key=key)
    topic.delete_messages()
    with topic.member() as first, topic.member() as second:
        missing = {event_id for key in "abcdef" for event_id in topic.send(1, key=key)}

        def has_received_all() -> bool:
            for member in (first, second):
                member.acknowledge(received := member.poll(0.1, 10))
                missing.difference_update(ids(received))
            return not missing

        wait_until(has_received_all, WAIT)
    topic.delete_messages()
    with topic.member():
        assert topic.gaps.descriptions == []


@pytest.mark.matrix("once")
@on("nats")
def test_a_nats_process_on_standby_reports_no_handled_message_before_or_after_its_takeover(
    broker: Any, inbox: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pillarbox.brokers.nats.source.GAP_CHECK_SECONDS", 3600)
    harness, name = ConsumerHarness(broker, inbox), unique("stock")
    with ExitStack() as first_process:
        first = first_process.enter_context(harness.recording_consumer(name).start())
        harness.send(harness.message(1))
        first.wait_until(lambda: first.stats.acknowledged, WAIT)
        delete_stored_messages(broker.broker, harness.source)
        with harness.recording_consumer(name).start() as second:
            assert list_evidence(inbox) == {}
            first_process.close()
            harness.send(harness.message(2))
            second.wait_until(lambda: second.stats.acknowledged, WAIT)
            delete_stored_messages(broker.broker, harness.source)
    assert list_evidence(inbox) == {}


def test_a_nats_stream_that_is_younger_than_its_durable_is_new_only_if_it_went_back() -> None:
    """NATS 2.9 changes a stream's creation time when it is updated between two restarts."""
    detector = GapDetector(found := RecordedGaps(), "orders")
    detector.check(Progress("nats a", first_stored=1, first_needed=5, may_be_new=True), ())
    detector.check(Progress("nats b", first_stored=3, first_needed=7, may_be_new=False), ())
    assert found.descriptions == []
    detector.check(Progress("nats c", first_stored=9, first_needed=9, may_be_new=False), ())
    assert found.descriptions == ["NATS has deleted the messages 7 to 8"]
    detector.check(Progress("nats restored", first_stored=1, first_needed=5, may_be_new=False), ())
    assert found.descriptions[1:] == ["the stream was replaced by a new one"]


@on("nats")
def test_other_nats_subjects_are_no_gap_once_the_consumer_has_passed_them(topic: Topic, broker: Any) -> None:
    config = broker.streams.api(f"STREAM.INFO.{topic.name}")["config"]
    other = f"{topic.name}.other"
    assert "error" not in broker.streams.api(f"STREAM.UPDATE.{topic.name}", config | {"subjects": [topic.name, other]})
    with topic.member() as member:
        for _ in range(3):
            broker.streams.publish(other, b"")
            topic.send(1)
            member.acknowledge(fetch(member, 1))
        broker.streams.publish(other, b"")
        wait_until(lambda: not broker.unacknowledged(topic.name, topic.harness.consumer))
    topic.delete_messages()
    with topic.member():
        assert topic.gaps.descriptions == []


@pytest.mark.long
@pytest.mark.usefixtures("nats_url")  # The test starts its own server, from the same download.
def test_restarts_and_updates_of_a_nats_stream_are_no_gap_but_expiry_is() -> None:
    with own_nats() as server, closing(Streams(server.url)) as streams:
        gaps_found, name = RecordedGaps(), streams.make()

        def run_consumer() -> None:
            with closing(NatsSource(server.url, "stock", [name])) as source:
                source.gaps = gaps_found
                source.open()

        def set_max_age(seconds: float) -> None:
            limits = dict.fromkeys(("max_age", "duplicate_window"), int(seconds * 1e9))
            config = streams.api(f"STREAM.INFO.{name}")["config"] | limits
            assert "error" not in streams.api(f"STREAM.UPDATE.{name}", config)

        for seconds in (600, 700):
            run_consumer()
            set_max_age(seconds)
            server.kill()
            server.start()
        run_consumer()
        assert gaps_found.descriptions == []
        set_max_age(0.2)
        streams.publish(name, b"")
        wait_until(lambda: not streams.count(name))
        run_consumer()
        assert gaps_found.descriptions == ["NATS has deleted the messages 1 to 1"]


@on(long=("kafka",))
def test_kafka_transactions_are_no_gap(topic: Topic) -> None:
    producer = Producer({"bootstrap.servers": bootstrap_of(topic.url), "transactional.id": unique("producer")})
    producer.init_transactions(60)
    for end_transaction in (producer.commit_transaction, producer.abort_transaction, producer.commit_transaction):
        producer.begin_transaction()
        producer.produce(topic.name, b"{}", partition=0)
        assert producer.flush(30) == 0
        end_transaction(60)
    with topic.member() as member:
        member.acknowledge(received := fetch(member, 2))
        assert receives_nothing(member, 1.5)
    assert ([message.origin for message in received], topic.gaps.descriptions) == (["0/0", "0/4"], [])


@on(long=("kafka",))
def test_kafka_compaction_is_no_gap(topic: Topic, broker: Any) -> None:
    compaction = {"cleanup_policy": "compact", "segment_ms": "100", "min_cleanable_dirty_ratio": "0"}
    topic.name = topic.harness.source = broker.make_topic(1, **compaction)
    topic.send(1)
    topic.consume(1)

    def is_compacted() -> bool:
        topic.send(2)
        time.sleep(1)  # The next record then starts a segment. Kafka does not compact the newest one.
        with topic.harness.member(unique("probe")) as probe:
            return fetch(probe, 1)[0].position.offset > 1

    wait_until(is_compacted, 120)
    with topic.member() as member:
        assert fetch(member, 1)[0].position.offset > 1
        wait_until(lambda: receives_nothing(member, 1.5), WAIT)
    assert topic.gaps.descriptions == []
