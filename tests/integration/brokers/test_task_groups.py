"""Celery's tasks are sent in groups, and each counts as sent only if its queue has stored it."""

import base64
import json
import select
import socket
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from urllib.parse import urlsplit
from uuid import uuid4

import pytest
from celery import Celery
from kombu import Connection, Exchange, Producer, Queue
from sqlalchemy import make_url

from pillarbox import RelaySettings, relay_for
from pillarbox.brokers import Confirmed, Message, Outcome, Rejected
from pillarbox.brokers.tasks.celery import CeleryApplication
from pillarbox.brokers.tasks.discovery import load_applications
from pillarbox.brokers.tasks.publisher import Send, TaskPublisher
from pillarbox.frameworks.celery import delay
from pillarbox_lab.proxy import FaultProxy
from services.waiting import wait_until
from tests.support.deadlines import FOREVER
from tests.support.docs.broker_tools import open_channel
from tests.support.fake_clock import FakeClock
from tests.support.frameworks.celery_tasks import create_app, create_task
from tests.support.frameworks.task_fixtures import harness as harness
from tests.support.frameworks.task_fixtures import redis as redis
from tests.support.relay.outbox_harness import FAST_SETTINGS, OutboxHarness
from tests.support.relay_intervals import with_intervals
from tests.support.servers.redis_server import OwnRedis
from tests.support.servers.sqs_server import Queues

needs_batches = pytest.mark.skipif(not hasattr(Producer, "batch"), reason="Kombu 5.7 has added batches for Redis")


@pytest.fixture(autouse=True)
def stopped_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a batch from running out of time on a busy machine."""
    monkeypatch.setattr("pillarbox.brokers.tasks.publisher.time", FakeClock())


@pytest.fixture
def broker_url(request: pytest.FixtureRequest) -> str:
    """The URL of an empty Redis or virtual host. A test chooses it with an indirect parameter."""
    if request.param == "redis":
        return request.getfixturevalue("redis").url
    return request.getfixturevalue(f"{request.param}_url")


on_each_broker = pytest.mark.parametrize(
    "broker_url", [pytest.param("redis", marks=needs_batches), "rabbitmq", "rabbitmq4"], indirect=True
)


def create_tasks(app: Celery, count: int, **options: object) -> list[Message]:
    return [create_task(app, number, **options) for number in range(count)]


def publish(app: Celery, tasks: list[Message], before_group: Callable[[], object] = lambda: None) -> list[Outcome]:
    """Publish one batch. ``before_group`` is called before the first group of several tasks."""
    pending = [before_group]

    class Application(CeleryApplication):
        @contextmanager
        def connect(self, timeout: float) -> Iterator[Send]:
            with super().connect(timeout) as send:

                def send_group(group: Sequence[Message]) -> list[Outcome]:
                    if len(group) > 1 and pending:
                        pending.pop()()
                    return send(group)

                yield send_group

    with closing(TaskPublisher(Application(app), timeout=60)) as publisher:
        outcomes = publisher.publish(tasks)

    assert not pending, "no group was sent"
    return outcomes


def list_confirmed(outcomes: list[Outcome]) -> list[int]:
    return [number for number, outcome in enumerate(outcomes) if outcome == Confirmed()]


def take_numbers(url: str, queue: str = "celery") -> list[int]:
    """Empty a queue, and return the first argument of each task, in the queue's order."""
    numbers = []
    with create_app(url) as app, app.connection_for_read() as connection:
        while message := connection.default_channel.basic_get(queue, no_ack=True):
            numbers.append(json.loads(message.body)[0][0])
    return numbers


def drain(harness: OutboxHarness, app: Celery) -> None:
    relay_for(harness.url, tasks=app, retention=None, settings=RelaySettings(lease=FOREVER)).run(until_empty=True)


class Proxy:
    """Counts round trips, and closes a connection whose request contains ``fatal``.

    It holds back the answers until the client has sent nothing for a moment, so a client that does not wait for them
    needs few round trips. A slow client only adds a few.
    """

    def __init__(self, url: str, fatal: bytes | None = None) -> None:
        parts = urlsplit(url)
        self.round_trips = 0
        self.fatal_requests = 0
        self._target = (parts.hostname, parts.port)
        self._fatal = fatal
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = url.replace(f":{parts.port}", f":{self._listener.getsockname()[1]}")
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                threading.Thread(target=self._forward, args=(client,), daemon=True).start()

    def _forward(self, client: socket.socket) -> None:
        with client, socket.create_connection(self._target) as server, suppress(OSError):
            server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            has_asked = False
            while True:
                select.select([client, server], [], [])
                while select.select([client], [], [], 0.01)[0]:
                    request = client.recv(1 << 20)
                    if not request:
                        return
                    if self._fatal and self._fatal in request:
                        self.fatal_requests += 1
                        return

                    server.sendall(request)
                    has_asked = True

                if select.select([server], [], [], 0)[0]:
                    answer = server.recv(1 << 20)
                    if not answer:
                        return
                    self.round_trips += has_asked
                    has_asked = False
                    client.sendall(answer)


# Through a relay


@on_each_broker
@pytest.mark.matrix("once")
def test_a_backlog_needs_far_fewer_round_trips_than_it_has_tasks(harness: OutboxHarness, broker_url: str) -> None:
    with closing(Proxy(broker_url)) as proxy, create_app(proxy.url) as app:
        with harness.app.begin() as connection:
            for number in range(300):
                delay(connection, app.signature("bill"), number)

        drain(harness, app)

    assert proxy.round_trips < 100
    assert sorted(take_numbers(broker_url)) == list(range(300))


def test_the_calls_of_a_transaction_reach_their_queue_in_order(harness: OutboxHarness, redis: OwnRedis) -> None:
    with create_app(redis.url) as app:
        with harness.app.begin() as connection:
            for number in range(30):
                delay(connection, app.signature("bill", task_id=str(uuid4()) if number % 2 else None), number)

        drain(harness, app)

    assert take_numbers(redis.url) == list(range(30))


def test_oversized_tasks_park_no_other_task(harness: OutboxHarness, rabbitmq_url: str) -> None:
    oversized = {0, 1, 2, 3, 4, 20, 41}
    queue = Queue("celery", queue_arguments={"x-max-length-bytes": 30_000, "x-overflow": "reject-publish"})
    with create_app(rabbitmq_url, task_queues=[queue]) as app:
        with harness.app.begin() as connection:
            for number in range(60):
                delay(connection, app.signature("bill"), number, "x" * 40_000 * (number in oversized))

        harness.sql("CREATE TABLE ever_parked (id)")
        harness.sql(
            "CREATE TRIGGER t AFTER INSERT ON pillarbox_parked BEGIN INSERT INTO ever_parked VALUES (NEW.id); END"
        )
        with relay_for(harness.url, tasks=app, retention=None).running():
            wait_until(lambda: harness.states().get("SENT") == 53, 60)

    assert harness.sql("SELECT count(DISTINCT id) FROM ever_parked") == [(len(oversized),)]
    assert take_numbers(rabbitmq_url) == [number for number in range(60) if number not in oversized]


def test_a_broker_that_closes_the_connection_on_each_task_delays_no_event(
    harness: OutboxHarness, redis: OwnRedis
) -> None:
    with closing(Proxy(redis.url, fatal=b"LPUSH")) as proxy, create_app(proxy.url) as app:
        with harness.app.begin() as connection:
            for _ in range(200):
                delay(connection, app.signature("bill"))

        relay = relay_for(harness.url, harness.broker, RelaySettings(**FAST_SETTINGS), tasks=app, retention=None)
        with with_intervals(relay, due_interval=FOREVER).running():  # Retries would close further connections.
            for count in range(1, 4):
                harness.add(key=f"key-{count}")
                wait_until(lambda count=count: len(harness.arrived) == count)

            wait_until(lambda: harness.states() == {"SENT": 3, "RETRY": 200})
            assert relay.health().problems == ("the relay can send no task",)

    assert proxy.fatal_requests < 50, "the events have waited while the relay tried each task"
    assert harness.sql("SELECT * FROM pillarbox_parked WHERE attempts > 0") == []


def test_a_relay_is_ready_again_once_it_has_sent_a_task(harness: OutboxHarness, redis: OwnRedis) -> None:
    with closing(Proxy(redis.url, fatal=b"poison")) as proxy, create_app(proxy.url) as app:
        relay = relay_for(harness.url, None, RelaySettings(**FAST_SETTINGS), tasks=app, retention=None)

        def add(name: str) -> None:
            with harness.app.begin() as connection:
                delay(connection, app.signature(name))

        with with_intervals(relay, due_interval=FOREVER).running():
            add("poison")
            wait_until(lambda: harness.states() == {"RETRY": 1})
            wait_until(lambda: relay.health().ready)  # One task may be the cause itself.

            add("poison")
            add("poison")
            wait_until(lambda: not relay.health().ready)

            add("bill")
            wait_until(lambda: relay.health().ready)


def test_a_backlog_that_keeps_filling_redis_repeats_at_most_one_group(redis: OwnRedis) -> None:
    with create_app(redis.url) as app:
        waiting = create_tasks(app, 1_500)
        (application,) = load_applications([app]).values()
        arrived = 0
        with closing(TaskPublisher(application, timeout=30)) as publisher:
            publisher.open()
            redis.client.config_set("maxmemory", redis.client.info("memory")["used_memory"] + 400_000)
            for _ in range(100):
                outcomes = publisher.publish(waiting)
                waiting = [task for task, outcome in zip(waiting, outcomes, strict=True) if outcome != Confirmed()]
                arrived += len(redis.client.rpop("celery", 1_000) or ())

    assert not waiting
    assert 1_500 <= arrived <= 1_600


def test_a_fifo_group_on_sqs_keeps_its_order(harness: OutboxHarness, sqs_url: str) -> None:
    with closing(Queues(sqs_url)) as queues:
        name = queues.make()
        address = queues.sqs.meta.endpoint_url.removeprefix("http://")
        options = {"region": "us-east-1", "is_secure": False}
        with create_app(f"sqs://a:b@{address}", broker_transport_options=options) as app:
            with harness.app.begin() as connection:
                for number in range(20):
                    delay(connection, app.signature("bill", queue=name, MessageGroupId=f"g{number % 2}"), number)

            drain(harness, app)

        envelopes = [json.loads(base64.b64decode(message["Body"])) for message in queues.take_raw(name, at_least=20)]

    numbers = [json.loads(base64.b64decode(envelope["body"]))[0][0] for envelope in envelopes]
    assert sorted(numbers, key=lambda number: number % 2) == [*range(0, 20, 2), *range(1, 20, 2)]


# Faults within a group


@pytest.mark.parametrize("queue_type", ["classic", "quorum"])
def test_only_the_tasks_that_fit_into_a_queue_are_confirmed(each_rabbitmq_url: str, queue_type: str) -> None:
    arguments = {"x-queue-type": queue_type, "x-max-length": 20, "x-overflow": "reject-publish"}
    with create_app(each_rabbitmq_url, task_queues=[Queue("celery", queue_arguments=arguments)]) as app:
        outcomes = publish(app, create_tasks(app, 150, task_id="the same"))

    assert list_confirmed(outcomes) == take_numbers(each_rabbitmq_url)
    assert isinstance(outcomes[-1], Rejected)


@pytest.mark.parametrize("task_id", [None, "the same"])
def test_no_task_of_a_group_is_confirmed_while_its_queue_is_missing(each_rabbitmq_url: str, task_id: str | None):
    with create_app(each_rabbitmq_url) as app, open_channel(each_rabbitmq_url) as channel:
        outcomes = publish(app, create_tasks(app, 110, task_id=task_id), lambda: channel.queue_delete("celery"))

    assert {outcome.cause for outcome in outcomes[1:4]} == {"unroutable"}
    assert list_confirmed(outcomes)[1:] == take_numbers(each_rabbitmq_url)
    assert list_confirmed(outcomes)[-105:] == list(range(5, 110))  # The first group has up to four tasks.


@pytest.mark.parametrize("task_id", [None, "the same", b"bytes"])
def test_an_unroutable_task_within_a_group_is_not_confirmed(each_rabbitmq_url: str, task_id: object) -> None:
    queue = Queue("celery", Exchange("tasks", "topic"), routing_key="good")
    with create_app(each_rabbitmq_url, task_queues=[queue]) as app:
        routing_keys = ["bad" if number % 7 == 3 else "good" for number in range(30)]
        tasks = [create_task(app, n, routing_key=key, task_id=task_id) for n, key in enumerate(routing_keys)]
        confirmed = list_confirmed(publish(app, tasks))

    queued = take_numbers(each_rabbitmq_url)
    assert queued == [number for number, key in enumerate(routing_keys) if key == "good"]
    assert confirmed == queued


def test_an_unroutable_task_does_not_repeat_the_others_of_a_headers_exchange(each_rabbitmq_url: str) -> None:
    queue = Queue("celery", Exchange("tasks", "headers"), binding_arguments={"region": "eu"})
    with create_app(each_rabbitmq_url, task_queues=[queue]) as app:
        regions = ["us" if number % 7 == 3 else "eu" for number in range(30)]
        tasks = [create_task(app, n, exchange="tasks", headers={"region": region}) for n, region in enumerate(regions)]
        confirmed = list_confirmed(publish(app, tasks))

    assert confirmed == take_numbers(each_rabbitmq_url) == [n for n, region in enumerate(regions) if region == "eu"]


@pytest.mark.parametrize("option", ["no_declare", "passive", "no_declare of the queue"])
def test_a_task_for_a_delaying_exchange_is_refused_alone(rabbitmq_url: str, option: str) -> None:
    """The test server has no delaying exchange, but Pillarbox cannot know that."""
    exchange = Exchange("amq.topic", "topic", no_declare=option == "no_declare", passive=option == "passive")
    queue = Queue("celery", exchange, routing_key="good")
    if option == "no_declare of the queue":
        with Connection(rabbitmq_url) as connection:
            queue.declare(channel=connection.default_channel)
        queue.no_declare = True

    with create_app(rabbitmq_url, task_queues=[queue]) as app:
        delayed = {"routing_key": "later", "headers": {"x-delay": 5_000}}
        options = [{"routing_key": "good"}, delayed, {"routing_key": "bad"}, delayed]
        outcomes = publish(app, [create_task(app, number, **chosen) for number, chosen in enumerate(options)])

    assert list_confirmed(outcomes) == [0]
    assert [outcome.scope for outcome in outcomes[1:]] == ["event", "route", "event"]


@on_each_broker
def test_rows_that_are_not_tasks_do_not_shift_the_answers_of_their_group(broker_url: str) -> None:
    with create_app(broker_url) as app:
        tasks = create_tasks(app, 12)
        for number in (1, 3, 8, 11):
            tasks[number] = tasks[number]._replace(headers="{}")
        outcomes = publish(app, tasks)

    assert list_confirmed(outcomes) == take_numbers(broker_url) == [0, 2, 4, 5, 6, 7, 9, 10]


def test_a_task_that_cannot_be_encoded_does_not_shift_the_answers_of_later_tasks(rabbitmq_url: str) -> None:
    with create_app(rabbitmq_url) as app, create_app("redis://127.0.0.1:1") as less_strict:
        tasks = create_tasks(app, 3)
        tasks += [create_task(less_strict, 3, priority=256), create_task(app, 4), create_task(app, 5)]
        outcomes = publish(app, tasks)

    assert list_confirmed(outcomes) == sorted(set(take_numbers(rabbitmq_url))) == [0, 1, 2, 4, 5]


def test_a_task_that_closes_the_channel_fails_alone(each_rabbitmq_url: str) -> None:
    with create_app(each_rabbitmq_url) as app:
        tasks = create_tasks(app, 20)
        tasks[10] = create_task(app, 10, user_id="somebody else")
        outcomes = publish(app, tasks)

    assert "user_id" in outcomes[10].reason
    assert list_confirmed(outcomes) == sorted(set(take_numbers(each_rabbitmq_url))) == [*range(10), *range(11, 20)]


@on_each_broker
@pytest.mark.parametrize("loses", ["requests", "answers"])
def test_a_broken_connection_repeats_at_most_one_group(broker_url: str, loses: str) -> None:
    server = make_url(broker_url)
    with FaultProxy(server.host, server.port) as proxy, create_app(proxy.through(broker_url)) as app:
        count = 20_000 if loses == "requests" else 5
        outcomes = publish(app, create_tasks(app, 110), lambda: proxy.cut_after(count, responses=loses == "answers"))

    arrivals = Counter(take_numbers(broker_url))
    assert list_confirmed(outcomes) == sorted(arrivals) == list(range(110))
    assert arrivals.total() <= 210


@needs_batches
def test_no_task_of_a_group_is_confirmed_if_redis_runs_out_of_memory(redis: OwnRedis) -> None:
    def limit_memory() -> None:
        redis.client.config_set("maxmemory", redis.client.info("memory")["used_memory"] + 50_000)

    with create_app(redis.url) as app:
        outcomes = publish(app, create_tasks(app, 300), limit_memory)

    redis.client.config_set("maxmemory", 0)
    assert set(list_confirmed(outcomes)) <= set(take_numbers(redis.url))
    assert outcomes[-1].scope == "broker"


@needs_batches
def test_a_task_that_redis_refuses_within_a_group_is_not_confirmed(redis: OwnRedis) -> None:
    key_of_priority_9 = "celery\x06\x169"
    with create_app(redis.url) as app:
        tasks = [create_task(app, number, priority=9 if number == 2 else 0) for number in range(6)]
        outcomes = publish(app, tasks, lambda: redis.client.set(key_of_priority_9, "not a list"))

    redis.client.delete(key_of_priority_9)
    assert set(list_confirmed(outcomes)) <= set(take_numbers(redis.url)) - {2}


@needs_batches
def test_no_task_of_a_group_is_confirmed_if_redis_is_killed(redis: OwnRedis) -> None:
    with create_app(redis.url) as app:
        first, *others = publish(app, create_tasks(app, 110), redis.kill)

    assert first == Confirmed()
    assert {outcome.scope for outcome in others} == {"broker"}


@needs_batches
def test_a_group_on_redis_keeps_the_key_prefix_and_the_priorities(redis: OwnRedis) -> None:
    with create_app(redis.url, broker_transport_options={"global_keyprefix": "shop:"}) as app:
        tasks = [create_task(app, number, priority=number % 2 * 9) for number in range(10)]
        assert publish(app, tasks) == [Confirmed()] * 10

    assert [redis.client.llen(key) for key in ("shop:celery", "shop:celery\x06\x169")] == [5, 5]
