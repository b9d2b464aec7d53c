"""A consumer's first start asks before it repeats old calls, or takes the events of another environment."""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
from sqlalchemy import Engine

from pillarbox import Consumer, Received, install
from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.core.consumer.startup import first_start
from pillarbox.core.inbox.sql import heartbeats
from pillarbox.core.retention.redelivery import has_messages_older_than
from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox.errors import BrokerUnavailableError, StartNotChosenError, UnknownMembersError
from pillarbox_lab.conformance.consumer_harness import WAIT, ConsumerHarness, Thing, make_message
from pillarbox_lab.proxy import FaultProxy
from services.access import unique
from services.waiting import wait_until
from tests.support.brokers.any_broker import open_broker
from tests.support.servers.redis_server import OwnRedis, own_redis

HOUR = 3_600


@pytest.fixture
def broker(request: pytest.FixtureRequest) -> Iterator[Any]:
    with open_broker(request, request.param) as broker:
        yield broker


@pytest.fixture
def create_database(tmp_path: Path) -> Iterator[Callable[[], Engine]]:
    def create() -> Engine:
        engine = consumer_engine(f"sqlite:///{tmp_path / unique('inbox')}.db")
        stack.callback(engine.dispose)
        install(engine, ["inbox"])
        return engine

    with ExitStack() as stack:
        yield create


@pytest.fixture
def harness(broker: Any, create_database: Callable[[], Engine]) -> ConsumerHarness:
    return ConsumerHarness(broker, create_database())


@pytest.fixture
def redis() -> Iterator[OwnRedis]:
    with own_redis() as server:
        yield server


def add_mailer(consumer: Consumer, sent: list[int] | None = None) -> Consumer:
    @consumer.on("thing.happened")
    def send_mail(event: Received[Thing]) -> None:
        (sent if sent is not None else []).append(event.payload.n)

    return consumer


def start_and_stop(consumer: Consumer) -> None:
    with consumer.start(WAIT):
        pass


# Old events


@pytest.mark.parametrize("broker", ["database", "redis", "nats", "kafka"], indirect=True)
@pytest.mark.matrix("each_combination")
def test_a_new_mailer_must_choose_whether_to_handle_old_events(
    harness: ConsumerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(first_start, "_OLD_SECONDS", 0.1)  # NATS cannot store a message with an earlier time.
    name, sent = unique("mail"), list[int]()
    harness.send(harness.message(1))
    wait_until(lambda: has_messages_older_than(ResolvedBroker.of(harness.under_test.broker), harness.source, 0.1))

    for _ in range(2):  # A refused start does not count as the first one.
        with pytest.raises(StartNotChosenError, match=r'start_at="latest".*start_at="earliest"'):
            add_mailer(harness.consumer(name), sent).start(WAIT)
    assert sent == []

    with add_mailer(harness.consumer(name, start_at="earliest"), sent).start(WAIT):
        wait_until(lambda: sent == [1], WAIT)


def store_entry(redis: OwnRedis, stream: str, hours_ago: int) -> None:
    redis.client.xadd(stream, {"payload": "{}"}, id=f"{int(time.time() - hours_ago * HOUR) * 1_000}-0")


def test_only_a_first_start_with_a_handler_without_a_transaction_and_events_of_yesterday_is_refused(
    redis: OwnRedis, create_database: Callable[[], Engine]
) -> None:
    def create(name: str, *sources: str, **options: Any) -> Consumer:
        return Consumer(name, database=database, broker=redis.url, sources=sources, **options)

    database = create_database()
    start_and_stop(add_mailer(create("restarted", "old")))
    store_entry(redis, "recent", hours_ago=23)
    redis.client.delete("old")
    store_entry(redis, "old", hours_ago=25)

    start_and_stop(add_mailer(create("today", "recent")))
    start_and_stop(add_mailer(create("skipping", "old", start_at="latest")))
    in_transaction = create("stock", "old")
    in_transaction.on("thing.happened", atomic=True)(lambda event: None)
    start_and_stop(in_transaction)
    start_and_stop(add_mailer(create("restarted", "old")))

    with pytest.raises(StartNotChosenError, match="'old' has events that are more than a day old"):
        add_mailer(create("mail", "recent", "old")).start(WAIT)


@pytest.mark.parametrize("broker", ["database", "redis"], indirect=True)
@pytest.mark.parametrize(("start_at", "expected"), [("latest", [2, 3]), ("earliest", [1, 2, 3])])
@pytest.mark.matrix("each_combination")
def test_a_second_source_needs_a_chosen_start_and_the_first_one_keeps_its_position(
    harness: ConsumerHarness, start_at: str, expected: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    name, second, sent = unique("mail"), harness.under_test.new_source(), list[int]()
    sources = [harness.source, second]
    start_and_stop(add_mailer(harness.consumer(name)))

    monkeypatch.setattr(first_start, "_OLD_SECONDS", 0.1)
    harness.send(harness.message(2), make_message(second, 1))
    wait_until(lambda: has_messages_older_than(ResolvedBroker.of(harness.under_test.broker), second, 0.1))

    for _ in range(2):
        with pytest.raises(StartNotChosenError, match=f"its new source '{second}'"):
            add_mailer(harness.consumer(name, sources=sources), sent).start(WAIT)

    with add_mailer(harness.consumer(name, sources=sources, start_at=start_at), sent).start(WAIT):
        harness.send(make_message(second, 3))
        wait_until(lambda: {2, 3} <= set(sent), WAIT)

    start_and_stop(add_mailer(harness.consumer(name, sources=sources), sent))
    assert sorted(sent) == expected


@pytest.mark.parametrize("evidence", ["records", "heartbeat"])
def test_webhooks_need_a_chosen_start_only_for_their_second_source(
    redis: OwnRedis, create_database: Callable[[], Engine], evidence: str
) -> None:
    def create(*sources: str) -> Consumer:
        consumer = Consumer("hooks", database=database, broker=redis.url, sources=sources)
        consumer.send_webhooks(["thing.happened"], url="http://127.0.0.1:1/hook", secret="whsec_" + "A" * 32)
        return consumer

    database = create_database()
    start_and_stop(create("first"))
    with database.begin() as connection:
        as_in_earlier_releases = "UPDATE pillarbox_inbox_event_type SET handlers = '{}'"
        without_heartbeats = "DELETE FROM pillarbox_inbox_consumer"
        connection.exec_driver_sql(as_in_earlier_releases if evidence == "heartbeat" else without_heartbeats)

    redis.client.delete("first")
    for stream in ("first", "second"):
        store_entry(redis, stream, hours_ago=25)

    with pytest.raises(StartNotChosenError, match="its new source 'second'"):
        create("first", "second").start(WAIT)


def test_webhooks_need_the_chosen_start_of_their_second_source_only_once(
    redis: OwnRedis, create_database: Callable[[], Engine]
) -> None:
    def run(*sources: str, **options: Any) -> None:
        consumer = Consumer("hooks", database=database, broker=redis.url, sources=sources, **options)
        consumer.send_webhooks(["thing.happened"], url="http://127.0.0.1:1/hook", secret="whsec_" + "A" * 32)
        start_and_stop(consumer)
        with database.begin() as connection:
            connection.exec_driver_sql("DELETE FROM pillarbox_inbox_consumer")  # Heartbeats expire.

    database = create_database()
    run("first")
    store_entry(redis, "second", hours_ago=25)
    with pytest.raises(StartNotChosenError, match="its new source 'second'"):
        run("first", "second")

    run("second", start_at="latest")
    redis.client.delete("first")
    store_entry(redis, "first", hours_ago=25)
    run("first", "second")


# Other environments


@pytest.mark.parametrize("broker", ["database", "redis", "nats", "kafka", "rabbitmq"], indirect=True)
@pytest.mark.matrix("each_combination")
def test_a_second_environment_takes_no_event(harness: ConsumerHarness, create_database: Callable[[], Engine]) -> None:
    name, laptop = unique("stock"), create_database()
    with harness.recording_consumer(name).start(WAIT) as production:
        harness.send(harness.message(0))
        production.wait_until(lambda: production.stats.acknowledged == 1, WAIT)

        with pytest.raises(UnknownMembersError, match="ALLOW_UNKNOWN_MEMBERS"):
            harness.recording_consumer(name, database=laptop).start(WAIT)

        harness.send(*[harness.message(n, key=f"k{n}") for n in range(1, 20)])
        production.wait_until(lambda: production.stats.applied == 20, WAIT)


@pytest.mark.parametrize("broker", ["redis"], indirect=True)
def test_the_errors_advice_lets_another_database_join(
    harness: ConsumerHarness, create_database: Callable[[], Engine], monkeypatch: pytest.MonkeyPatch
) -> None:
    name, second, third = unique("stock"), create_database(), create_database()
    with harness.recording_consumer(name).start(WAIT):
        for _ in range(2):
            with pytest.raises(UnknownMembersError):
                harness.recording_consumer(name, database=second).start(WAIT)

        with monkeypatch.context() as patch:
            patch.setenv("PILLARBOX_CONSUMER__ALLOW_UNKNOWN_MEMBERS", "true")
            start_and_stop(harness.recording_consumer(name, database=second))
        start_and_stop(harness.recording_consumer(name, database=second))

        # Neither another name nor another source shares any event.
        start_and_stop(harness.recording_consumer(unique("mail"), database=third))
        other_sources = [harness.under_test.new_source()]
        start_and_stop(harness.recording_consumer(name, database=create_database(), sources=other_sources))

    start_and_stop(harness.recording_consumer(name, database=third))


def create_webhooks(harness: ConsumerHarness, name: str, **changes: Any) -> Consumer:
    """Return a consumer that has only a handler of Pillarbox's own. It gets no event, so it sends nothing."""
    consumer = harness.consumer(name, **changes)
    consumer.send_webhooks(["thing.happened"], url="http://127.0.0.1:1/hook", secret="whsec_" + "A" * 32)
    return consumer


@pytest.mark.parametrize("broker", ["redis"], indirect=True)
@pytest.mark.parametrize("create", [ConsumerHarness.recording_consumer, create_webhooks])
def test_a_process_that_joins_during_the_check_is_not_taken_for_another_environment(
    harness: ConsumerHarness, create: Callable[..., Consumer], monkeypatch: pytest.MonkeyPatch
) -> None:
    name, load = unique("stock"), ResolvedBroker.load

    def start_another_and_load(broker: ResolvedBroker, component: Any) -> Any:
        if component == "subscriptions":
            monkeypatch.undo()
            stack.enter_context(create(harness, name).start(WAIT))
        return load(broker, component)

    monkeypatch.setattr(ResolvedBroker, "load", start_another_and_load)
    with ExitStack() as stack:
        start_and_stop(create(harness, name))


@pytest.mark.parametrize("broker", ["redis"], indirect=True)
def test_several_first_processes_start_together(harness: ConsumerHarness) -> None:
    name = unique("stock")
    consumers = [harness.recording_consumer(name) for _ in range(6)]
    with ThreadPoolExecutor(len(consumers)) as pool, ExitStack() as stack:
        for running in pool.map(lambda consumer: consumer.start(WAIT), consumers):
            stack.enter_context(running)

        harness.send(*[harness.message(n, key=f"k{n}") for n in range(10)])
        wait_until(lambda: len(harness.notes()) == 10, WAIT)


@pytest.mark.parametrize("broker", ["redis"], indirect=True)
def test_a_process_of_a_release_that_recorded_no_start_is_known_by_its_heartbeat(
    harness: ConsumerHarness, create_database: Callable[[], Engine]
) -> None:
    name, upgraded = unique("hooks"), create_database()
    with upgraded.begin() as connection:
        heartbeats.write(connection, name, "old-release", heartbeats.Report(sources=[harness.source]))

    with create_webhooks(harness, name).start(WAIT):
        start_and_stop(create_webhooks(harness, name, database=upgraded))


@pytest.mark.parametrize("broker", ["redis"], indirect=True)
def test_a_start_during_an_outage_of_the_broker_does_not_skip_the_check(
    harness: ConsumerHarness, create_database: Callable[[], Engine]
) -> None:
    name, laptop, address = unique("stock"), create_database(), urlsplit(harness.under_test.broker)
    with harness.recording_consumer(name).start(WAIT):
        with FaultProxy(str(address.hostname), address.port or 0) as proxy:
            unreachable = proxy.through(harness.under_test.broker)
        with pytest.raises(BrokerUnavailableError):
            harness.recording_consumer(name, database=laptop, broker=unreachable).start(WAIT)

        with pytest.raises(UnknownMembersError):
            harness.recording_consumer(name, database=laptop).start(WAIT)


def test_a_user_who_may_not_list_the_members_is_warned_once(
    redis: OwnRedis, create_database: Callable[[], Engine], caplog: pytest.LogCaptureFixture
) -> None:
    redis.client.execute_command("ACL SETUSER shop on >secret ~* &* +@all -type")
    url, database = redis.url.replace("//", "//shop:secret@"), create_database()

    for _ in range(2):
        start_and_stop(add_mailer(Consumer("mail", database=database, broker=url, sources=["orders"])))

    assert caplog.text.count("cannot check whether another environment") == 1
