"""Replicas on queues with different settings, and what the log, `status` and the doctor say about those queues."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any

import pytest
from sqlalchemy import Engine, make_url

from pillarbox import Consumer, Received
from pillarbox.brokers.rabbitmq import takeover
from pillarbox.brokers.rabbitmq.management_api import open_management_api
from pillarbox.core.consumer.threads.single_fetcher import MAX_LEASE_SECONDS
from pillarbox.core.inbox.sql import heartbeats
from pillarbox.core.inbox.sql.fetch_leases import LeaseOwner
from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox.db.connections.sharing import shared_pool
from pillarbox.db.migrations.install import install
from pillarbox.errors import InvalidConsumerError
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness
from pillarbox_lab.proxy import FaultProxy
from services.waiting import wait_until
from tests.support.brokers.nats import Nats
from tests.support.brokers.rabbitmq import Rabbit
from tests.support.brokers.sqs import Sqs
from tests.support.consumer.commands import run_command
from tests.support.servers.rabbitmq_broker import queue_name
from tests.support.servers.rabbitmq_management import Management, hiding_statistics, management_address, with_api


@pytest.fixture
def engine(postgres_url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Engine]:
    monkeypatch.setattr(heartbeats, "INTERVAL_SECONDS", 0.2)
    install(postgres_url)
    engine = consumer_engine(postgres_url)
    yield engine
    engine.dispose()


@pytest.fixture
def rabbit(rabbitmq4_url: str) -> Iterator[Rabbit]:
    rabbit = Rabbit(rabbitmq4_url)
    rabbit.broker = with_api(rabbitmq4_url)
    with closing(rabbit.connection):
        yield rabbit


@pytest.fixture
def nats(nats_url: str) -> Iterator[Nats]:
    nats = Nats(nats_url)
    with closing(nats.streams):
        yield nats


def test_a_lease_has_one_owner_until_it_is_released_or_expires(database_url: str) -> None:
    install(database_url, ["inbox"])
    first, second = LeaseOwner("stock", "first", 3_600), LeaseOwner("stock", "second", 3_600)
    with shared_pool(database_url) as pool:

        def acquire(owner: LeaseOwner, *queues: str) -> set[str]:
            return pool.run_periodic(lambda connection: owner.acquire(connection, queues), writes=True)

        assert acquire(first, "a", "b") == pool.run(second.find_taken) == {"a", "b"}
        assert acquire(second, "a", "b", "c") == {"c"}
        assert acquire(second._replace(consumer="billing"), "a") == {"a"}
        pool.run_periodic(lambda connection: first.release(connection, ["a", "c"]), writes=True)
        assert acquire(first._replace(seconds=0.01), "b", "c") == {"b"}
        wait_until(lambda: acquire(second, "a", "b") == {"a", "b"})


@pytest.mark.long
def test_replicas_on_a_declared_queue_need_no_lease(rabbit: Rabbit, engine: Engine) -> None:
    harness = ConsumerHarness(rabbit, engine)
    first, second = (harness.recording_consumer("stock", sources=["orders"]) for _ in range(2))
    with first.start(), second.start():
        harness.send(*(harness.message(n, destination="orders") for n in range(20)))
        wait_until(lambda: len(harness.notes()) == 20)
        wait_until(lambda: json.loads(run_command(harness, "status", "--json"))["consumers"][0]["members"] == 2)
    assert (first.stats.applied, second.stats.applied) == (20, 0)


@pytest.mark.long
@pytest.mark.parametrize("broker", ["rabbit", "nats"])
def test_a_standby_process_is_ready_and_is_shown(broker: str, engine: Engine, request: pytest.FixtureRequest) -> None:
    harness = ConsumerHarness(request.getfixturevalue(broker), engine)
    first, second = (harness.recording_consumer("stock") for _ in range(2))
    with first.start(), second.start():
        harness.send(*map(harness.message, range(20)))
        wait_until(lambda: first.stats.applied == 20)
        assert second.health().ready
        wait_until(lambda: "2 instances, 1 of them on standby" in run_command(harness, "status"))
        assert "consumer-shared" not in run_command(harness, "status")


@pytest.mark.long
@pytest.mark.parametrize("broker", ["rabbit", "nats"])
def test_competing_processes_share_a_key_and_say_so(
    broker: str, engine: Engine, request: pytest.FixtureRequest
) -> None:
    harness, both_running = ConsumerHarness(request.getfixturevalue(broker), engine), threading.Barrier(2)
    consumers = [harness.consumer("stock", competing=True, broker_options={"prefetch": 1}) for _ in range(2)]

    def handle(event: Received[Any]) -> None:
        both_running.wait(30)

    with ExitStack() as stack:
        for consumer in consumers:
            consumer.on("thing.happened", atomic=True)(handle)
            stack.enter_context(consumer.start())
        harness.send(harness.message(1), harness.message(2))
        wait_until(lambda: all(consumer.stats.applied == 1 for consumer in consumers))
        wait_until(lambda: "not in order: the consumer has competing=True" in run_command(harness, "status"))


def test_a_standard_sqs_queue_is_read_only_with_competing(sqs_url: str, engine: Engine) -> None:
    with closing(Sqs(sqs_url, fifo=False)) as sqs:
        harness = ConsumerHarness(sqs, engine)
        harness.send(harness.message(1))
        ordered = harness.recording_consumer("stock")
        with pytest.raises(InvalidConsumerError, match=r"standard SQS queue.*competing=True"), ordered.start():
            pass
        assert ordered.stats.applied == 0

        competing = harness.recording_consumer("stock", competing=True)
        with competing.start():
            wait_until(lambda: competing.stats.applied == 1)
            wait_until(
                lambda: "is not in order" in run_command(harness, "doctor", "--only", "consumer-order", "--json")
            )


def test_a_refused_consumer_does_not_become_the_owner_of_a_standard_sqs_queue(sqs_url: str, engine: Engine) -> None:
    with closing(Sqs(sqs_url, fifo=False)) as sqs:
        harness = ConsumerHarness(sqs, engine)
        harness.send(harness.message(1))
        with pytest.raises(InvalidConsumerError, match="standard SQS queue"):
            harness.recording_consumer("stock").start()

        with harness.recording_consumer("mail", competing=True).start() as running:
            wait_until(lambda: running.stats.applied == 1)


@pytest.mark.long
def test_a_consumer_waits_for_another_client_of_its_queue(rabbit: Rabbit, engine: Engine) -> None:
    harness, other = ConsumerHarness(rabbit, engine), rabbit.connection.channel()
    other.basic_qos(prefetch_count=1)
    other.basic_consume(queue_name(harness.source), lambda *_: None)
    harness.send(harness.message(1), harness.message(2))
    consumer = harness.recording_consumer(allow_unknown_members=True)
    with consumer.start():
        wait_until(lambda: "another client" in str(consumer.health().errors))
        other.close()
        wait_until(lambda: len(harness.notes()) == 2 and consumer.health().ready)
    assert harness.notes() == ["1", "2"]


@contextmanager
def waiting_for_unsubscribed_client(rabbit: Rabbit, harness: ConsumerHarness) -> Iterator[Consumer]:
    """Yield a running consumer while another client keeps the first of two messages. Then let it handle both."""
    harness.send(harness.message(1), harness.message(2))
    other = rabbit.connection.channel()
    other.basic_qos(prefetch_count=1)
    next(other.consume(queue_name(harness.source), inactivity_timeout=30))
    consumer = harness.recording_consumer(allow_unknown_members=True)
    with consumer.start():
        wait_until(lambda: "another client stops reading" in str(consumer.health().errors))
        other.cancel()
        yield consumer
        other.close()
        wait_until(lambda: len(harness.notes()) == 2 and consumer.health().ready)


@pytest.mark.long
@pytest.mark.parametrize("has_api", [True, False])
def test_a_client_that_has_unsubscribed_but_still_has_a_message_is_not_overtaken(
    each_rabbitmq_url: str, engine: Engine, has_api: bool, caplog: pytest.LogCaptureFixture
) -> None:
    rabbit = Rabbit(each_rabbitmq_url)
    rabbit.broker = with_api(rabbit.broker) if has_api else f"{rabbit.broker}?management=http://127.0.0.1:1"
    harness = ConsumerHarness(rabbit, engine)
    with closing(rabbit.connection), waiting_for_unsubscribed_client(rabbit, harness) as consumer:
        reason = "still has 1 unacknowledged" if has_api else "to return its messages"
        wait_until(lambda: harness.notes() or reason in str(consumer.health().errors))
    assert harness.notes() == ["1", "2"]
    assert ("could not check" in caplog.text) == (not has_api)


@pytest.mark.long
def test_an_outage_of_the_management_api_does_not_end_the_wait_for_another_client(
    rabbit: Rabbit, rabbitmq4_url: str, engine: Engine, caplog: pytest.LogCaptureFixture
) -> None:
    api = make_url(management_address(rabbitmq4_url))
    with FaultProxy("127.0.0.1", api.port) as proxy:
        rabbit.broker = f"{rabbitmq4_url}?management=http://127.0.0.1:{proxy.port}"
        harness = ConsumerHarness(rabbit, engine)
        with waiting_for_unsubscribed_client(rabbit, harness) as consumer:
            wait_until(lambda: "still has 1 unacknowledged" in str(consumer.health().errors))
            proxy.refuse()
            wait_until(lambda: harness.notes() or caplog.text.count("could not check") == 2)
            proxy.heal()
    assert harness.notes() == ["1", "2"]


def test_statistics_that_are_turned_off_do_not_make_the_wait_for_another_client_endless(
    rabbit: Rabbit,
    rabbitmq4_url: str,
    engine: Engine,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    harness, is_turned_off = ConsumerHarness(rabbit, engine), threading.Event()
    with hiding_statistics(rabbitmq4_url, is_turned_off.is_set) as url:
        rabbit.broker = url
        with waiting_for_unsubscribed_client(rabbit, harness) as consumer:
            api = open_management_api(url)
            wait_until(lambda: api.get("queues", queue_name(harness.source)).get("messages_unacknowledged"))
            monkeypatch.setattr(takeover, "WAIT_SECONDS", 0.2)
            wait_until(lambda: "still has 1 unacknowledged" in str(consumer.health().errors))

            is_turned_off.set()
            wait_until(harness.notes)

    assert caplog.text.count("RabbitMQ has no statistics") == 2


@pytest.mark.long
def test_an_expired_lease_does_not_end_the_wait_for_another_client(rabbit: Rabbit, engine: Engine) -> None:
    harness = ConsumerHarness(rabbit, engine)
    with waiting_for_unsubscribed_client(rabbit, harness) as consumer:
        with engine.begin() as connection:
            connection.exec_driver_sql("LOCK TABLE pillarbox_inbox_lease")
            time.sleep(MAX_LEASE_SECONDS + 1)
        wait_until(lambda: harness.notes() or "still has 1 unacknowledged" in str(consumer.health().errors))
    assert harness.notes() == ["1", "2"]


@pytest.mark.long
@pytest.mark.parametrize(("setting", "text"), [("max_length", "drops its oldest"), ("message_ttl", "after 9000 ms")])
def test_a_policy_that_discards_events_is_reported(
    rabbit: Rabbit, engine: Engine, caplog: pytest.LogCaptureFixture, setting: str, text: str
) -> None:
    harness = ConsumerHarness(rabbit, engine)
    with harness.recording_consumer("stock").start():
        Management.of(rabbit.broker).set_policy(queue_name(harness.source), wait=True, **{setting: 9000})
        wait_until(lambda: text in run_command(harness, "status"), interval=0.5)
    with harness.recording_consumer("stock").start():
        assert text in caplog.text
        wait_until(lambda: text in run_command(harness, "doctor", "--only", "consumer-order", "--json"))
        rabbit.broker += f"&allow_discard={queue_name(harness.source)}"
        assert text not in run_command(harness, "status")


def test_arguments_are_checked_without_the_management_api(
    each_rabbitmq_url: str, engine: Engine, caplog: pytest.LogCaptureFixture
) -> None:
    arguments = {"x-message-ttl": 9000, "x-max-length": 9, "x-overflow": "reject-publish"}
    rabbit = Rabbit(each_rabbitmq_url, {**arguments, "x-single-active-consumer": True})
    rabbit.broker += "?management=http://127.0.0.1:1"
    with closing(rabbit.connection), ConsumerHarness(rabbit, engine).recording_consumer(competing=True).start():
        assert "can lose events: events are dropped from it after 9000 ms; see" in caplog.text
        assert "competing=True has no effect" in caplog.text


def test_the_doctor_reports_a_nats_stream_that_discards_events(nats: Nats, engine: Engine) -> None:
    harness = ConsumerHarness(nats, engine)
    for discard in ("old", "new"):
        stream = nats.streams.make(max_msgs=10, discard=discard)
        report = run_command(harness, "doctor", "--only", "nats-streams", "--destination", stream, "--json")
        assert "one replica" in report
        assert ("discards its oldest" in report) == (discard == "old")


@pytest.mark.long
@pytest.mark.parametrize(("arguments", "is_reported"), [({}, True), ({"hash-header": "key"}, False)])
def test_the_doctor_reports_an_exchange_that_divides_a_key(
    rabbitmq_url: str, engine: Engine, arguments: dict[str, str], is_reported: bool
) -> None:
    rabbit = Rabbit(rabbitmq_url)
    with closing(rabbit.connection):
        rabbit.broker = with_api(rabbitmq_url)
        rabbit.channel.exchange_declare("orders", "topic")
        rabbit.channel.exchange_declare("divided", "x-consistent-hash", arguments=arguments)
        rabbit.channel.exchange_bind("divided", "orders", "#")
        doctor = ("doctor", "--only", "quorum-queues", "--destination", "orders", "--json")
        assert ("to different queues" in run_command(ConsumerHarness(rabbit, engine), *doctor)) == is_reported
