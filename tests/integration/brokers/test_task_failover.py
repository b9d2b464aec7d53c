"""A task reaches every address that the application's own client would reach, and the doctor agrees."""

import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import dramatiq
import pytest
from celery import Celery
from dramatiq.brokers.rabbitmq import RabbitmqBroker
from dramatiq.brokers.redis import RedisBroker
from redis import Sentinel
from sqlalchemy import make_url

from pillarbox import RelaySettings, relay_for
from pillarbox.brokers.tasks.discovery import load_applications
from pillarbox.brokers.tasks.publisher import TaskPublisher
from pillarbox.core.relay import Relay
from pillarbox.frameworks import dramatiq as pillarbox_dramatiq
from pillarbox.frameworks.celery import delay
from pillarbox.ops.doctor import Options, examine
from pillarbox.support.config import Config
from pillarbox_lab.ports import free_port
from pillarbox_lab.proxy import FaultProxy
from services.waiting import wait_until
from tests.support.deadlines import FOREVER
from tests.support.docs.broker_tools import open_channel
from tests.support.frameworks.task_fixtures import harness as harness
from tests.support.relay.outbox_harness import FAST_SETTINGS, OutboxHarness
from tests.support.relay_intervals import with_intervals
from tests.support.servers.redis_server import OwnRedis, own_redis, own_sentinel

CLIENT_TIMEOUT = 1.2
"""The applications' own timeout. It is longer than the relay waits for a connection before it continues."""


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def primary(redis_url: str, stack: ExitStack) -> OwnRedis:
    return stack.enter_context(own_redis())


def open_broken_port(stack: ExitStack, fault: str) -> int:
    """Return a port that refuses connections, accepts them without answering, or ignores them."""
    if fault == "refused":
        return free_port()

    server = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0 if fault == "ignored" else 100))
    if fault == "ignored":  # Once the backlog is full, Linux drops new connections, as a machine that is off does.
        stack.enter_context(socket.create_connection(server.getsockname()))
    return int(server.getsockname()[1])


def start_replica(stack: ExitStack, primary: OwnRedis) -> OwnRedis:
    return stack.enter_context(own_redis(f"replicaof 127.0.0.1 {primary.port}"))


def celery_app(stack: ExitStack, url: str, **options: object) -> Celery:
    app = Celery("shop", broker=url, set_as_current=False, fixups=[])
    app.conf.broker_transport_options = options
    return stack.enter_context(app)


def dramatiq_actor(broker: dramatiq.Broker) -> dramatiq.Actor:
    pillarbox_dramatiq.configure(broker)
    return dramatiq.actor(lambda: None, actor_name="bill", broker=broker)


def add_tasks(harness: OutboxHarness, target: Any, count: int) -> None:
    with harness.app.begin() as connection:
        for _ in range(count):
            if isinstance(target, Celery):
                delay(connection, target.signature("bill"))
            else:
                pillarbox_dramatiq.send(connection, target)


def make_relay(harness: OutboxHarness, target: object, broker_timeout: float = 4) -> Relay:
    settings = RelaySettings(**FAST_SETTINGS, broker_timeout=broker_timeout)
    relay = relay_for(harness.url, harness.broker, settings, tasks=target, retention=None)
    return with_intervals(relay, due_interval=0.05, probe_interval=0.05)


def check_with_doctor(harness: OutboxHarness, target: object) -> str:
    (result,) = examine(Config(database=harness.url, tasks=target), Options(only=["task-brokers"])).results
    return result.verdict


def assert_all_are_sent(harness: OutboxHarness, target: object) -> None:
    add_tasks(harness, target, 10)
    make_relay(harness, target).run(until_empty=True, outage_timeout=30)

    assert harness.states() == {"SENT": 10}
    assert check_with_doctor(harness, target) == "pass"


@pytest.mark.parametrize("fault", ["refused", "frozen", "read-only"])
def test_celery_uses_the_second_redis_url(harness: OutboxHarness, stack: ExitStack, primary: OwnRedis, fault: str):
    port = start_replica(stack, primary).port if fault == "read-only" else open_broken_port(stack, fault)
    app = celery_app(stack, f"redis://127.0.0.1:{port};{primary.url}", socket_timeout=CLIENT_TIMEOUT)

    assert_all_are_sent(harness, app)
    assert primary.client.llen("celery") >= 10


def test_celerys_broker_password_applies_to_the_first_of_several_urls(
    harness: OutboxHarness, stack: ExitStack, primary: OwnRedis
) -> None:
    primary.client.config_set("requirepass", "secret")
    app = celery_app(stack, f"{primary.url};redis://127.0.0.1:{free_port()}")
    app.conf.broker_password = "secret"

    assert_all_are_sent(harness, app)


@pytest.mark.matrix("once")
@pytest.mark.parametrize("fault", ["refused", "frozen", "ignored", "read-only"])
def test_celery_asks_the_second_sentinel(harness: OutboxHarness, stack: ExitStack, primary: OwnRedis, fault: str):
    if fault == "read-only":  # This Sentinel has missed a failover.
        port = stack.enter_context(own_sentinel(start_replica(stack, primary))).port
    else:
        port = open_broken_port(stack, fault)
    sentinel = stack.enter_context(own_sentinel(primary))

    # Celery takes the database from the first URL. With sentinel_kwargs, the Sentinels' connections have no timeout.
    urls = f"sentinel://127.0.0.1:{port}/1;sentinel://127.0.0.1:{sentinel.port}/2"
    options = {"socket_timeout": None, "socket_connect_timeout": CLIENT_TIMEOUT}
    if fault == "frozen":
        options = {"socket_timeout": CLIENT_TIMEOUT}
    assert_all_are_sent(harness, celery_app(stack, urls, master_name="shop", sentinel_kwargs=options))

    assert list(primary.client.info("keyspace")) == ["db1"]


@pytest.mark.matrix("once")
@pytest.mark.parametrize("fault", ["refused", "frozen", "ignored"])
def test_dramatiq_asks_the_second_sentinel(harness: OutboxHarness, stack: ExitStack, primary: OwnRedis, fault: str):
    ports = [open_broken_port(stack, fault), stack.enter_context(own_sentinel(primary)).port]
    addresses = [("127.0.0.1", port) for port in ports]
    sentinels = Sentinel(addresses, socket_timeout=CLIENT_TIMEOUT, socket_connect_timeout=CLIENT_TIMEOUT)

    assert_all_are_sent(harness, dramatiq_actor(RedisBroker(client=sentinels.master_for("shop"))))
    assert primary.client.llen("dramatiq:default") >= 10


@pytest.mark.matrix("once")
@pytest.mark.parametrize("fault", ["refused", "frozen"])
@pytest.mark.parametrize("library", ["celery", "dramatiq"])
def test_tasks_use_the_second_rabbitmq_url(
    harness: OutboxHarness, stack: ExitStack, rabbitmq_url: str, library: str, fault: str
) -> None:
    broken = make_url(rabbitmq_url).set(port=open_broken_port(stack, fault)).render_as_string(hide_password=False)
    if library == "celery":
        target = celery_app(stack, f"{broken};{rabbitmq_url}")
        target.conf.broker_connection_timeout = CLIENT_TIMEOUT
    else:
        urls = [f"{broken}?stack_timeout={CLIENT_TIMEOUT}", rabbitmq_url]
        target = dramatiq_actor(RabbitmqBroker(url=urls, confirm_delivery=True))

    assert_all_are_sent(harness, target)
    with open_channel(rabbitmq_url) as channel:
        queue = channel.queue_declare("celery" if library == "celery" else "default", passive=True)
    assert queue.method.message_count >= 10


@pytest.mark.matrix("once")
@pytest.mark.parametrize("library", ["celery", "dramatiq"])
def test_tasks_follow_a_failover_in_which_the_old_primary_keeps_its_connections(
    harness: OutboxHarness, stack: ExitStack, redis_url: str, library: str
) -> None:
    """A managed Redis keeps its host name, which then leads to the new primary. Here, a symbolic link does that."""
    folder = Path(stack.enter_context(TemporaryDirectory()))  # The path of a socket must be short.
    primary, successor = (stack.enter_context(own_redis(f"unixsocket {folder / name}")) for name in ("old", "new"))
    endpoint = folder / "primary"
    endpoint.symlink_to("old")

    if library == "celery":
        target = celery_app(stack, f"redis+socket://{endpoint}")
    else:
        target = dramatiq_actor(RedisBroker(url=f"unix://{endpoint}"))

    with make_relay(harness, target, broker_timeout=20).running():
        add_tasks(harness, target, 1)
        wait_until(lambda: harness.states() == {"SENT": 1})

        primary.client.replicaof("127.0.0.1", successor.port)
        add_tasks(harness, target, 20)
        wait_until(lambda: harness.sql("SELECT 1 FROM pillarbox_hold WHERE cause = 'broker-unavailable'"))
        assert check_with_doctor(harness, target) != "pass"

        endpoint.unlink()
        endpoint.symlink_to("new")
        wait_until(lambda: harness.states() == {"SENT": 21}, 30)

    assert successor.client.llen("celery" if library == "celery" else "dramatiq:default") == 20


@pytest.mark.parametrize("library", ["celery", "dramatiq"])
def test_a_user_who_may_use_only_its_own_keys_leaves_a_replica_too(
    harness: OutboxHarness, stack: ExitStack, redis_url: str, library: str
) -> None:
    folder = Path(stack.enter_context(TemporaryDirectory()))
    user = "user default on nopass ~celery* ~_kombu* ~dramatiq* &* +@all"
    old, new = (stack.enter_context(own_redis(f"{user}\nunixsocket {folder / name}")) for name in ("old", "new"))
    old.client.replicaof("127.0.0.1", free_port())

    if library == "celery":
        target = celery_app(stack, f"{old.url};{new.url}")
    else:
        (folder / "primary").symlink_to("old")
        target = dramatiq_actor(RedisBroker(url=f"unix://{folder / 'primary'}"))
        target.broker.client.ping()
        (folder / "new").rename(folder / "primary")

    assert_all_are_sent(harness, target)


def test_events_continue_while_a_client_is_still_connecting(
    harness: OutboxHarness, stack: ExitStack, primary: OwnRedis
) -> None:
    proxy = stack.enter_context(FaultProxy("127.0.0.1", primary.port))
    proxy.freeze()
    actor = dramatiq_actor(RedisBroker(url=f"{proxy.through(primary.url)}?socket_timeout={FOREVER}"))
    add_tasks(harness, actor, 1)

    with make_relay(harness, actor).running() as relay:
        wait_until(lambda: not relay.broker_reachable)
        harness.add(3)
        wait_until(lambda: harness.arrived == [1, 2, 3])

        proxy.thaw()
        wait_until(lambda: harness.states() == {"SENT": 4})


def test_celerys_own_timeout_applies_if_it_is_shorter(stack: ExitStack, primary: OwnRedis) -> None:
    urls = f"redis://127.0.0.1:{open_broken_port(stack, 'frozen')};{primary.url}"
    (application,) = load_applications([celery_app(stack, urls, socket_timeout=1)]).values()

    with closing(TaskPublisher(application, timeout=FOREVER, connect_timeout=30)) as publisher:
        publisher.open()
