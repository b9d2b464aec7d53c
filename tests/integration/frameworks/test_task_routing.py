"""Each task goes through its own application, whatever happens to the other applications and to the events."""

import base64
import json
import os
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace

import dramatiq
import pytest
from celery import Celery, group
from dramatiq.brokers.rabbitmq import RabbitmqBroker
from dramatiq.brokers.redis import RedisBroker
from dramatiq.brokers.stub import StubBroker
from kombu import Exchange as KombuExchange
from kombu import Queue
from kombu.transport import memory
from sqlalchemy.orm import sessionmaker

from pillarbox import Consumer, Event, Exchange, Pillarbox, RelaySettings, errors, relay_for
from pillarbox.brokers import Confirmed, Publisher, PublisherCapabilities, Unavailable
from pillarbox.brokers.ordering import publish_one_by_one
from pillarbox.brokers.tasks.discovery import load_applications
from pillarbox.core.inbox.sql.records import insert_records
from pillarbox.core.relay.sql.broker_registry import read_task_brokers
from pillarbox.core.relay.sql.repair.redirect import Redirect
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.migrations.install import install
from pillarbox.events.destination import Destination
from pillarbox.frameworks import dramatiq as pillarbox_dramatiq
from pillarbox.frameworks.celery import delay, once
from pillarbox.ops.doctor import Options, examine
from pillarbox.ops.repair.switch_broker import switch_brokers
from pillarbox.ops.status.coverage import list_not_checked
from pillarbox.ops.status.monitor import Monitor
from pillarbox.support.config import Config
from pillarbox_lab.proxy import FaultProxy
from services.waiting import wait_until
from tests.support.cli.fixtures import inline as inline
from tests.support.cli.processes import Finished, Inline
from tests.support.docs.broker_tools import open_channel
from tests.support.frameworks import celery_tasks
from tests.support.frameworks.task_fixtures import harness as harness
from tests.support.frameworks.task_fixtures import redis as redis
from tests.support.relay.outbox_harness import FAST_SETTINGS, OutboxHarness, findings, open_outbox_harness
from tests.support.relay.running import running
from tests.support.relay_intervals import with_intervals
from tests.support.servers.rabbitmq_management import Management
from tests.support.servers.redis_server import OwnRedis, own_redis

UNREACHABLE = "redis://127.0.0.1:1"

CreateApp = Callable[..., Celery]


@pytest.fixture
def create_app() -> Iterator[CreateApp]:
    with ExitStack() as stack:

        def create(name: str, url: object, **settings: object) -> Celery:
            return stack.enter_context(celery_tasks.create_app(url, name, **settings))

        yield create


def add_tasks(harness: OutboxHarness, app: Celery, *numbers: int, **options: object) -> None:
    with harness.app.begin() as connection:
        for number in numbers:
            delay(connection, app.signature("bill", (number,), **options))


def queued_numbers(redis: OwnRedis, queue: str = "celery", database: int = 0) -> list[int]:
    """Return the argument of each task in one of Celery's queues."""
    _, messages, _ = redis.client.pipeline().select(database).lrange(queue, 0, -1).select(0).execute()
    bodies = [json.loads(base64.b64decode(json.loads(message)["body"])) for message in messages]
    return sorted(arguments[0] for arguments, *_ in bodies)


def make_relay(harness: OutboxHarness, broker: object = None, tasks: object = None, **settings: object):
    relay = relay_for(harness.url, broker, RelaySettings(**FAST_SETTINGS | settings), tasks=tasks, retention=None)
    return with_intervals(relay, due_interval=0.05, probe_interval=0.05)


def drain(harness: OutboxHarness, broker: object = None, tasks: object = None) -> None:
    make_relay(harness, broker, tasks).run(until_empty=True)


def assert_no_attempt_was_used(harness: OutboxHarness) -> None:
    assert harness.sql("SELECT * FROM pillarbox_parked WHERE attempts > 0 OR state = 'DEAD'") == []


# Routing


def test_tasks_of_two_applications_and_events_each_reach_their_own_broker(
    database_url: str, redis: OwnRedis, create_app: CreateApp
) -> None:
    shop = create_app("shop", redis.url)
    mail = create_app("mail", f"{redis.url}/1")
    with open_outbox_harness(database_url) as harness:
        add_tasks(harness, shop, 1, 2)
        add_tasks(harness, mail, 3)
        add_tasks(harness, mail, 4, queue="urgent")
        harness.add(2)

        drain(harness, harness.broker, tasks=[shop, mail])

        names = {name for (name,) in harness.sql("SELECT destination FROM pillarbox_event")}
        assert names == {"celery:shop/celery", "celery:mail/celery", "celery:mail/urgent", "orders"}
        assert harness.states() == {"SENT": 6}
        assert harness.arrived == [1, 2]

    assert queued_numbers(redis) == [1, 2]
    assert (queued_numbers(redis, database=1), queued_numbers(redis, "urgent", database=1)) == ([3], [4])


@pytest.mark.parametrize("headers", [{}, {"x-delay": 5000}], ids=["no-header", "x-delay"])
def test_a_topic_exchange_on_redis_delivers_a_task_or_lets_it_wait(
    harness: OutboxHarness, redis: OwnRedis, create_app: CreateApp, headers: dict[str, int]
) -> None:
    """The event broker is the same Redis, as in a project that has followed an older guide."""
    queues = [Queue("billing", KombuExchange("tasks", "topic"), routing_key="bill.#")]
    app = create_app("shop", redis.url, task_queues=queues)
    add_tasks(harness, app, 1, queue="billing", routing_key="bill.new", headers=headers)
    add_tasks(harness, app, 2, queue="billing", routing_key="misspelled", headers=headers)

    drain(harness, f"{redis.url}?durable=no", tasks=app)

    assert queued_numbers(redis, "billing") == [1]
    assert harness.sql("SELECT attempts, cause FROM pillarbox_parked") == [(0, "unroutable")]
    assert harness.count("pillarbox_receipt") == 1


def test_a_second_failover_url_is_used_while_the_first_is_down(
    harness: OutboxHarness, redis: OwnRedis, create_app: CreateApp
) -> None:
    app = create_app("shop", f"{UNREACHABLE};{redis.url}")
    add_tasks(harness, app, 1)
    drain(harness, tasks=app)
    assert queued_numbers(redis) == [1]


@pytest.mark.parametrize("name", ["{}", "{}.celery", "{}.celery:app", "{}.celery.app"])
def test_an_application_is_found_by_any_name_that_celery_takes(tmp_path, monkeypatch, name: str) -> None:
    package = tmp_path / tmp_path.name
    package.mkdir()
    (package / "__init__.py").touch()
    (package / "celery.py").write_text(
        "from celery import Celery, current_app\napp = Celery('shop', set_as_current=False, fixups=[])"
    )
    monkeypatch.syspath_prepend(tmp_path)

    assert list(load_applications([name.format(package.name)])) == ["celery:shop"]


def test_a_relay_refuses_to_start_without_a_broker_and_an_application(harness: OutboxHarness) -> None:
    with pytest.raises(errors.ConfigError, match="PILLARBOX_TASKS"):
        relay_for(harness.url)
    with pytest.raises(errors.ObjectImportError, match="no Celery application"):
        relay_for(harness.url, tasks="json")
    with pytest.raises(errors.ConfigError, match="tasks=app"):
        Pillarbox(harness.app)


def test_an_empty_broker_is_refused_beside_an_application(
    harness: OutboxHarness, create_app: CreateApp, inline: Inline
) -> None:
    app = create_app("shop", UNREACHABLE)
    with pytest.raises(errors.ConfigError, match=r"`broker`.* is empty"):
        relay_for(harness.url, "", tasks=app)

    inline.monkeypatch.setitem(sys.modules, "shop", SimpleNamespace(app=app))
    environment = {"PILLARBOX_DATABASE": harness.url, "PILLARBOX_TASKS": "shop:app"}
    assert inline.run("relay", "--until-empty", env=environment).code == 0
    assert inline.run("relay", "--until-empty", env=environment | {"PILLARBOX_BROKER": ""}).code == 3


def test_delay_refuses_celerys_fallback_application(harness: OutboxHarness) -> None:
    script = (
        "import statistics, sys; from celery import shared_task; from sqlalchemy import create_engine;"
        " from pillarbox.frameworks.celery import delay;"
        " delay(create_engine(sys.argv[1]).connect(), shared_task(name='bill')(statistics.mean), [1])"
    )
    environment = os.environ | {"CELERY_BROKER_URL": UNREACHABLE}
    command = [sys.executable, "-c", script, harness.url]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)
    assert "[PB-001] The task bill is bound to Celery's unconfigured fallback" in result.stderr


# Tasks and events stay apart


@pytest.mark.parametrize(
    "to", ["celery:shop/mail", ["orders", "dramatiq:default/mail"], Destination("celery:shop/mail", "key")]
)
def test_add_refuses_a_task_queue(harness: OutboxHarness, to: object) -> None:
    with pytest.raises(errors.NoDestinationError, match="task queue"):
        harness.add(to=to)
    with pytest.raises(errors.NoDestinationError, match="task queue"):
        Exchange("celery:shop/mail", "key")


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("orders", "celery:shop/mail"),
        ("celery:shop/mail", "orders"),
        ("celery:shop/mail", "dramatiq:default/mail"),
        ("celery:shop/mail", "celery:shop"),
    ],
)
def test_redirect_keeps_the_kind_of_message(old: str, new: str) -> None:
    with pytest.raises(errors.ConfigError):
        Redirect(old, new, by="ada", reason="test")


def test_redirect_moves_waiting_tasks_to_a_renamed_application_and_another_queue(
    harness: OutboxHarness, redis: OwnRedis, create_app: CreateApp
) -> None:
    queues = [Queue("billing", KombuExchange("tasks", "topic"), routing_key="bill")]
    add_tasks(harness, create_app("old", redis.url, task_queues=queues), 1, queue="billing")
    renamed = create_app("new", redis.url, task_queues=queues)
    drain(harness, tasks=renamed)

    Redirect("celery:old/billing", "celery:new/mail", by="ada", reason="renamed").run(Transactions(harness.engine))
    drain(harness, tasks=renamed)

    assert (queued_numbers(redis, "mail"), queued_numbers(redis, "billing")) == ([1], [])


def test_no_consumer_gets_a_task(harness: OutboxHarness, create_app: CreateApp, pillarbox_outbox) -> None:
    install(harness.url, ["inbox"])
    # Only RabbitMQ knows what such a queue receives, so a test gives the consumer the events of every destination.
    consumer = Consumer("audit", database=harness.app, broker="amqp://127.0.0.1:1", sources=["queue:audit"])
    received = []
    for event_type in ("bill", "order.placed"):
        consumer.on(event_type)(lambda event: received.append(event.type))

    add_tasks(harness, create_app("shop", UNREACHABLE), 1)
    with harness.app.begin() as connection:
        harness.outbox.add(connection, Event({}, type="order.placed"), "orders")
    pillarbox_outbox.deliver_to(consumer)

    assert received == ["order.placed"]
    with pytest.raises(errors.InvalidConsumerError, match="task queue"):
        Consumer("audit", database=harness.app, broker="database", sources=["celery:shop/celery"])


# What a relay cannot send


@pytest.mark.matrix("once")
@pytest.mark.parametrize(
    ("case", "remedy"), [("missing", "PILLARBOX_TASKS"), ("ambiguous", "a new name"), ("events", "PILLARBOX_BROKER")]
)
def test_what_a_relay_cannot_send_waits_with_a_remedy_while_the_rest_continues(
    harness: OutboxHarness, redis: OwnRedis, create_app: CreateApp, caplog, case: str, remedy: str
) -> None:
    shop = create_app("shop", redis.url)
    mail = create_app("mail", f"{redis.url}/1")
    add_tasks(harness, mail, 1, 2)
    add_tasks(harness, shop, 3, 4)
    harness.add(2)

    broker = None if case == "events" else harness.broker
    tasks = {"missing": [shop], "ambiguous": [shop, mail, create_app("mail", f"{redis.url}/2")], "events": [shop, mail]}
    with make_relay(harness, broker, tasks[case]).running():
        wait_until(lambda: harness.states().get("SENT") == 4 and "no-broker" in findings(harness))
        (finding,) = Monitor(harness.engine).status().findings
        (doctor,) = examine(Config(database=harness.url), Options(only=["relays"])).results

    assert finding.subject == ("orders" if case == "events" else "celery:mail/celery")
    assert remedy in finding.evidence[0]
    assert remedy in caplog.text
    assert (doctor.verdict, doctor.evidence[0].text) == ("fail", finding.title)
    assert_no_attempt_was_used(harness)

    with make_relay(harness, harness.broker, [shop, mail]).running():
        wait_until(lambda: harness.states() == {"SENT": 6}, 30)
    assert (queued_numbers(redis), queued_numbers(redis, database=1), harness.arrived) == ([3, 4], [1, 2], [1, 2])


# The guard against the wrong broker


@pytest.mark.parametrize(
    ("url", "remedy"),
    [
        ("azureservicebus://", "install the missing package"),
        ("memory://", "Set Celery's broker_url"),
        (f"{UNREACHABLE};memory://", "Set Celery's broker_url"),
        ("confluentkafka://127.0.0.1:1", "transport for Kafka, which does not check the broker's answer"),
        (f"{UNREACHABLE};confluentkafka://127.0.0.1:1", "transport for Kafka"),
    ],
)
def test_tasks_for_an_unusable_broker_wait_while_events_continue(
    harness: OutboxHarness, create_app: CreateApp, monkeypatch, url: str, remedy: str
) -> None:
    monkeypatch.setattr("pillarbox.support.test_mode.is_enabled", lambda: False)
    add_tasks(harness, create_app("shop", UNREACHABLE), 1)
    harness.add()

    with make_relay(harness, harness.broker, create_app("shop", url)).running():
        wait_until(lambda: harness.arrived and harness.count("pillarbox_parked"))

    ((error,),) = harness.sql("SELECT error FROM pillarbox_parked")
    assert remedy in error
    assert_no_attempt_was_used(harness)


def test_celerys_transport_for_google_pub_sub_is_refused(create_app: CreateApp) -> None:
    class PubSubTransport(memory.Transport):  # Kombu's own class needs Google's client library.
        driver_type = "gcpubsub"

    (application,) = load_applications([create_app("shop", None, broker_transport=PubSubTransport)]).values()
    assert "Google Pub/Sub" in application.problem


@pytest.mark.parametrize("is_test", [True, False], ids=["in-tests", "in-production"])
def test_a_stub_broker_gets_tasks_only_in_tests(harness: OutboxHarness, monkeypatch, is_test: bool) -> None:
    monkeypatch.setattr("pillarbox.support.test_mode.is_enabled", lambda: is_test)
    broker = StubBroker()
    pillarbox_dramatiq.configure(broker)
    with harness.app.begin() as connection:
        pillarbox_dramatiq.send(connection, dramatiq.actor(lambda: None, actor_name="bill", broker=broker))

    drain(harness, tasks=broker)

    assert harness.states() == {"SENT" if is_test else "RETRY": 1}
    assert is_test or "is a StubBroker" in findings(harness)["no-broker"]


@pytest.mark.long
def test_a_relay_whose_application_has_another_broker_takes_nothing_until_the_switch(
    database_url: str, redis: OwnRedis, create_app: CreateApp
) -> None:
    production = create_app("shop", redis.url)
    with open_outbox_harness(database_url) as harness, own_redis() as local:
        laptop = create_app("shop", local.url)
        add_tasks(harness, production, 0)
        drain(harness, tasks=production)

        with (
            running(make_relay(harness, tasks=production), "production"),
            running(make_relay(harness, harness.broker, tasks=laptop), "laptop") as laptop_relay,
        ):
            wait_until(lambda: "wrong-broker" in findings(harness))
            add_tasks(harness, production, *range(1, 40))
            wait_until(lambda: harness.states() == {"SENT": 40})
            assert (laptop_relay.stats.acquired, queued_numbers(local)) == (0, [])
            assert harness.sql("SELECT broker_type FROM pillarbox_state") == [(None,)]

            switch_brokers(Config(database=harness.url, tasks=laptop), by="ada", reason="moving")
            wait_until(lambda: laptop_relay.stats.partitions == 16)
            add_tasks(harness, production, 40)
            wait_until(lambda: harness.states() == {"SENT": 41})

        assert (queued_numbers(redis), queued_numbers(local)) == (list(range(40)), [40])


def test_another_database_or_key_prefix_is_another_broker(
    harness: OutboxHarness, redis: OwnRedis, create_app: CreateApp
) -> None:
    app = create_app("shop", redis.url)
    add_tasks(harness, app, 1)
    drain(harness, tasks=app)

    prefixed = create_app("shop", redis.url, broker_transport_options={"global_keyprefix": "staging"})
    for other in (create_app("shop", f"{redis.url}/1"), prefixed):
        with pytest.raises(errors.BrokerMismatchError, match=r"tasks of celery:shop.*switch-broker --tasks"):
            drain(harness, tasks=other)


def test_an_application_stays_guarded_after_another_one_has_sent_its_first_task(
    harness: OutboxHarness, redis: OwnRedis, create_app: CreateApp
) -> None:
    for name in ("shop", "mail"):
        app = create_app(name, redis.url)
        add_tasks(harness, app, 1)
        drain(harness, tasks=app)

    for name in ("shop", "mail"):
        with pytest.raises(errors.BrokerMismatchError, match=f"tasks of celery:{name}"):
            drain(harness, tasks=create_app(name, f"{redis.url}/1"))


def test_new_events_applications_and_passwords_do_not_trip_the_guard(
    harness: OutboxHarness, redis: OwnRedis, create_app: CreateApp
) -> None:
    shop = create_app("shop", redis.url)
    add_tasks(harness, shop, 1)
    with pytest.raises(errors.BrokerUnavailableError):  # A mistyped address is not recorded.
        make_relay(harness, tasks=create_app("shop", UNREACHABLE)).run(until_empty=True, outage_timeout=0.1)
    with make_relay(harness, tasks=shop).running():
        wait_until(lambda: harness.states() == {"SENT": 1}, 30)

    redis.client.execute_command("ACL", "SETUSER", "shop", "on", ">secret", "~*", "&*", "+@all")
    shop = create_app("shop", redis.url.replace("//", "//shop:secret@") + "/0")
    mail = create_app("mail", redis.url.replace("//", "//shop:secret@") + "/1")
    add_tasks(harness, shop, 2)
    add_tasks(harness, mail, 3)
    harness.add()
    drain(harness, harness.broker, tasks=[shop, mail])
    drain(harness, tasks=shop)  # Going back is possible too.

    assert harness.states() == {"SENT": 4}
    assert "secret" not in str(harness.sql("SELECT * FROM pillarbox_state"))


def test_a_dramatiq_broker_at_another_address_is_refused(harness: OutboxHarness, redis: OwnRedis) -> None:
    with dramatiq_actor(redis.url) as actor, dramatiq_actor(UNREACHABLE) as other:
        with harness.app.begin() as connection:
            pillarbox_dramatiq.send(connection, actor)
        drain(harness, tasks=actor.broker)

        assert redis.client.llen("dramatiq:default") == 1
        with pytest.raises(errors.BrokerMismatchError, match="tasks of dramatiq:default"):
            drain(harness, tasks=other.broker)


@contextmanager
def dramatiq_actor(url: str) -> Iterator[dramatiq.Actor]:
    """Yield an actor whose Redis client has no timeout."""
    broker = RedisBroker(url=url)
    broker.client.connection_pool.connection_kwargs["socket_timeout"] = None
    pillarbox_dramatiq.configure(broker)
    try:
        yield dramatiq.actor(lambda: None, actor_name="bill", broker=broker)
    finally:
        broker.client.connection_pool.disconnect()


def switch(harness: OutboxHarness, *tasks: Celery) -> None:
    switch_brokers(Config(database=harness.url, tasks=tasks), by="ada", reason="moving")


def test_a_switch_needs_a_usable_broker_and_changes_only_its_own_application(
    harness: OutboxHarness, redis: OwnRedis, create_app: CreateApp
) -> None:
    shop, mail = (create_app(name, redis.url) for name in ("shop", "mail"))
    moved_shop, moved_mail = (create_app(name, f"{redis.url}/1") for name in ("shop", "mail"))
    add_tasks(harness, shop, 1)
    add_tasks(harness, mail, 2)
    drain(harness, tasks=[shop, mail])

    with pytest.raises(errors.BrokerUnavailableError):
        switch(harness, moved_mail, create_app("shop", UNREACHABLE))
    with pytest.raises(errors.ConfigError, match="Nothing was switched"):
        switch(harness, moved_mail, mail)
    switch(harness, moved_shop)

    with pytest.raises(errors.BrokerMismatchError, match="tasks of celery:mail"):
        drain(harness, tasks=[moved_shop, moved_mail])


@pytest.mark.matrix("once")
@pytest.mark.parametrize(
    "damage", ["task_brokers = '[['", "broker_type = 'database', broker_addresses = '[['"], ids=["tasks", "events"]
)
def test_a_damaged_record_matches_no_broker_until_the_switch(
    harness: OutboxHarness, redis: OwnRedis, create_app: CreateApp, damage: str
) -> None:
    app = create_app("shop", redis.url)
    drain(harness, "database")
    harness.sql(f"UPDATE pillarbox_state SET {damage}")
    add_tasks(harness, app, 1)

    with pytest.raises(errors.BrokerMismatchError, match="is damaged"):
        drain(harness, "database", tasks=app)
    assert queued_numbers(redis) == []

    switch_brokers(Config(database=harness.url, broker="database", tasks=app), by="ada", reason="repair")
    drain(harness, "database", tasks=app)
    assert queued_numbers(redis) == [1]


def test_a_relay_sends_nothing_if_another_one_records_its_broker_first(
    harness: OutboxHarness, redis: OwnRedis, create_app: CreateApp, monkeypatch: pytest.MonkeyPatch
) -> None:
    production = create_app("shop", redis.url)
    add_tasks(harness, production, 1)
    drain(harness, tasks=production)
    add_tasks(harness, production, 2)

    def read_before_the_other_commit(connection, names, *, lock=False):
        return read_task_brokers(connection, names, lock=True) if lock else {}

    monkeypatch.setattr("pillarbox.core.relay.sql.broker_registry.read_task_brokers", read_before_the_other_commit)
    with pytest.raises(errors.BrokerMismatchError):
        drain(harness, tasks=create_app("shop", f"{redis.url}/1"))

    assert queued_numbers(redis, database=1) == []


@pytest.mark.parametrize("option", ["--broker", "--tasks"])
def test_switch_broker_leaves_the_brokers_that_its_options_do_not_name(
    harness: OutboxHarness, redis: OwnRedis, create_app: CreateApp, inline: Inline, option: str
) -> None:
    app = create_app("shop", redis.url)
    add_tasks(harness, app, 1)
    drain(harness, "database", tasks=app)
    inline.monkeypatch.setitem(sys.modules, "laptop", SimpleNamespace(app=create_app("shop", f"{redis.url}/1")))
    settings = {"--broker": f"{redis.url}?durable=no", "--tasks": "laptop:app"}
    environment = {"PILLARBOX_BROKER": settings["--broker"], "PILLARBOX_TASKS": settings["--tasks"]}

    command = ("switch-broker", option, settings[option], "--reason", "moving", "--database", harness.url)
    assert inline.run(*command, env=environment).code == 0

    ((broker_type, task_brokers),) = harness.sql("SELECT broker_type, task_brokers FROM pillarbox_state")
    assert (broker_type == "redis", "database 1" in task_brokers) == (option == "--broker", option == "--tasks")


# Outages


class HangingPublisher(Publisher):
    """While ``is_up`` is clear, the first call times out, and each later one hangs until the broker is back."""

    capabilities = PublisherCapabilities(scheme="hanging", positions=False, headers=True)

    def __init__(self) -> None:
        self.is_up = threading.Event()
        self.has_timed_out = False
        self.arrived: list[int] = []

    def open(self) -> None:
        if not self._responds():
            raise errors.BrokerUnavailableError("The broker did not respond.")

    def publish(self, messages, unordered=()):
        if not self._responds():
            return [Unavailable("the broker did not respond")] * len(messages)

        self.arrived += [int(message.payload) for message in messages]
        return [Confirmed()] * len(messages)

    def _responds(self) -> bool:
        if self.is_up.is_set() or self.has_timed_out:
            return self.is_up.wait(100)

        self.has_timed_out = True
        return False


@pytest.mark.matrix("once")
@pytest.mark.parametrize("begins", ["before the start", "later"])
def test_tasks_wait_for_only_one_timeout_of_the_event_broker(
    harness: OutboxHarness, redis: OwnRedis, create_app: CreateApp, begins: str
) -> None:
    app = create_app("shop", redis.url)
    events = HangingPublisher()
    if begins == "later":
        events.is_up.set()

    for key in range(40):  # The outbox's first task is behind events in every partition.
        harness.add(2, key=f"key-{key}")
    add_tasks(harness, app, 0)

    with make_relay(harness, events, app).running() as relay:
        wait_until(lambda: queued_numbers(redis) == [0])
        events.is_up.clear()
        for number in (1, 2, 3):
            harness.add(key="key-0")
            add_tasks(harness, app, number)
            wait_until(lambda number=number: number in queued_numbers(redis))

        wait_until(lambda: "broker-unavailable" in findings(harness))
        assert not relay.health().ready
        assert_no_attempt_was_used(harness)

        events.is_up.set()
        wait_until(lambda: harness.states() == {"SENT": 87}, 30)
        wait_until(lambda: relay.health().ready)

    assert sorted(events.arrived) == list(range(1, 84))
    assert [number for number in events.arrived if number in (1, 2, 81, 82, 83)] == [1, 2, 81, 82, 83]
    assert queued_numbers(redis) == [0, 1, 2, 3]


@pytest.mark.matrix("once")
@pytest.mark.parametrize("library", ["celery", "dramatiq"])
def test_events_continue_while_the_broker_of_tasks_is_frozen(
    harness: OutboxHarness, redis: OwnRedis, create_app: CreateApp, library: str
) -> None:
    with FaultProxy("127.0.0.1", redis.port) as proxy, dramatiq_actor(proxy.through(redis.url)) as actor:
        app = create_app("shop", proxy.through(redis.url))

        def add_task() -> None:
            with harness.app.begin() as connection:
                if library == "celery":
                    delay(connection, app.signature("bill"))
                else:
                    pillarbox_dramatiq.send(connection, actor)

        with make_relay(harness, harness.broker, [app, actor.broker], broker_timeout=4).running():
            add_task()
            wait_until(lambda: harness.states() == {"SENT": 1})

            proxy.freeze()
            for count in (1, 2, 3):
                add_task()
                harness.add()
                wait_until(lambda count=count: len(harness.arrived) == count)

            wait_until(lambda: "broker-unavailable" in findings(harness))
            assert_no_attempt_was_used(harness)

            proxy.heal()
            wait_until(lambda: harness.states() == {"SENT": 7}, 30)

    assert redis.client.llen("celery" if library == "celery" else "dramatiq:default") >= 4


@pytest.mark.long
@pytest.mark.parametrize("library", ["celery", "dramatiq"])
def test_a_full_queue_delays_only_its_own_tasks(
    harness: OutboxHarness, rabbitmq_url: str, create_app: CreateApp, library: str
) -> None:
    app = create_app("shop", rabbitmq_url)
    broker = RabbitmqBroker(url=rabbitmq_url, confirm_delivery=True)
    pillarbox_dramatiq.configure(broker)
    actors = {
        queue: dramatiq.actor(lambda: None, actor_name=queue, queue_name=queue, broker=broker)
        for queue in ("full", "mail")
    }

    def add_to(queue: str, count: int) -> None:
        with harness.app.begin() as connection:
            for _ in range(count):
                if library == "celery":
                    delay(connection, app.signature("bill", queue=queue))
                else:
                    pillarbox_dramatiq.send(connection, actors[queue])

    add_to("full", 1)
    drain(harness, tasks=[app, broker])  # This declares the queue.
    management = Management.of(rabbitmq_url)
    management.set_policy("full", max_length=1, overflow="reject-publish")

    add_to("full", 100)
    add_to("mail", 2)
    harness.add(2)
    with make_relay(harness, harness.broker, [app, broker], batch=50).running() as relay:
        wait_until(lambda: harness.states() == {"SENT": 5, "RETRY": 100}, 60)
        (finding,) = Monitor(harness.engine).status().findings

        assert relay.stats.unknown == 0
        assert relay.health().ready
        assert (finding.cause, finding.subject.rpartition("/")[2]) == ("destination-rejects", "full")
        assert "may be full" in finding.evidence[0]
        assert_no_attempt_was_used(harness)

        management.set_policy("full", max_length=1000)
        wait_until(lambda: harness.states() == {"SENT": 105}, 90)

    with open_channel(rabbitmq_url) as channel:
        assert channel.queue_declare("full", passive=True).method.message_count == 101


class SlowlyFailingPublisher(Publisher):
    """The first event breaks the connection, but only after the relay would take the failure for a timeout."""

    capabilities = PublisherCapabilities(scheme="slow", positions=False, headers=True)

    def publish(self, messages, unordered=()):
        return publish_one_by_one(messages, unordered, self._send, 10)

    def _send(self, message):
        if int(message.payload) == 1:
            time.sleep(2.1)
            raise ConnectionResetError("reset by the broker")
        return Confirmed()


@pytest.mark.long
def test_an_event_that_slowly_breaks_its_connection_uses_attempts_beside_tasks(
    harness: OutboxHarness, redis: OwnRedis, create_app: CreateApp
) -> None:
    app = create_app("shop", redis.url)
    harness.add(key="poison")
    add_tasks(harness, app, 0)

    def has_used_an_attempt() -> bool:
        harness.add(key="other")
        return bool(harness.sql("SELECT id FROM pillarbox_parked WHERE attempts > 0"))

    with make_relay(harness, SlowlyFailingPublisher(), app).running():
        wait_until(has_used_an_attempt, 60, interval=0.2)

    assert harness.sql("SELECT id FROM pillarbox_parked WHERE attempts > 0") == [(1,)]


def test_an_outbox_without_tasks_pauses_during_an_outage_and_starts_no_thread(
    harness: OutboxHarness, create_app: CreateApp
) -> None:
    """Django gives the relay the project's Celery application, even if no task goes through the outbox."""
    harness.add(20)
    with make_relay(harness, "amqp://127.0.0.1:1", create_app("shop", UNREACHABLE)).running() as relay:
        wait_until(lambda: relay.stats.submitted >= 3 and "broker-unavailable" in findings(harness))
        thread_names = {thread.name for thread in threading.enumerate()}

        assert relay.health().details["state"] == "broker-outage"
        assert harness.count("pillarbox_parked") == 0
        assert thread_names.isdisjoint({"pillarbox-reconnect", "pillarbox-tasks"})


def test_the_first_task_is_sent_although_events_have_already_paused_the_relay(
    harness: OutboxHarness, redis: OwnRedis, create_app: CreateApp
) -> None:
    app = create_app("shop", redis.url)
    harness.broker.down = True
    for key in range(60):
        harness.add(2, key=f"key-{key}")

    with make_relay(harness, harness.broker, app).running() as relay:
        wait_until(lambda: relay.health().details["state"] == "broker-outage")
        add_tasks(harness, app, 1)
        wait_until(lambda: queued_numbers(redis) == [1])

    assert_no_attempt_was_used(harness)


def test_a_relay_is_not_ready_while_only_the_broker_of_its_tasks_is_down(
    harness: OutboxHarness, create_app: CreateApp
) -> None:
    app = create_app("shop", UNREACHABLE)
    with make_relay(harness, harness.broker, app).running() as relay:
        wait_until(lambda: relay.health().ready)
        add_tasks(harness, app, 1)
        wait_until(lambda: harness.count("pillarbox_parked"))
        harness.add()
        wait_until(lambda: harness.count("pillarbox_receipt"))
        health = relay.health()

    assert not health.ready
    assert "celery:shop cannot connect" in str(health.errors)


# The tools


@pytest.mark.matrix("once")
@pytest.mark.parametrize("events", ["none", "database", pytest.param("kafka", marks=pytest.mark.kafka)])
def test_the_tools_name_a_tasks_queue_and_do_not_look_for_it_on_the_event_broker(
    harness: OutboxHarness, redis: OwnRedis, create_app: CreateApp, inline: Inline, events: str, request
) -> None:
    app = create_app("shop", redis.url)
    module = inline.folder / f"{inline.folder.name}.py"
    module.write_text(f"import celery\napp = celery.Celery('shop', broker={redis.url!r}, set_as_current=False)")
    inline.monkeypatch.syspath_prepend(inline.folder)
    environment = {"PILLARBOX_DATABASE": harness.url, "PILLARBOX_TASKS": module.stem}

    if events == "kafka":
        environment["PILLARBOX_BROKER"] = request.getfixturevalue("kafka_url")
        harness.add(to=request.getfixturevalue("make_topic")())
    elif events == "database":
        environment["PILLARBOX_BROKER"] = "database"
        harness.add()

    add_tasks(harness, app, 1, queue="mail")
    ((task_id,),) = harness.sql("SELECT event_id FROM pillarbox_event WHERE event_type = 'bill'")
    assert inline.run("relay", "--until-empty", env=environment).code == 0

    trace = inline.run("trace", task_id, env=environment)
    assert "celery:shop/mail" in trace.out
    assert "not checked: broker" not in trace.out

    reconcile = inline.run("reconcile", "--grace", "0", env=environment)
    assert "no discrepancy was found" in reconcile.out, reconcile.out + reconcile.err
    assert "not checked: broker" not in reconcile.out
    assert "topic celery" not in reconcile.out

    status = inline.run("status", "--json", env=environment)
    assert "no broker URL" not in status.out
    assert "celery:shop/mail" not in [finding["subject"] for finding in status.json["findings"]]

    doctor = inline.run("doctor", "--all", env=environment).out
    assert f"celery:shop can connect to redis at 127.0.0.1:{redis.port}" in doctor
    assert "celery:shop/mail" not in doctor
    assert "no broker URL" not in doctor
    assert "have a broker offset" not in doctor or "1 of the newest 1 receipt" in doctor


def test_reconcile_reports_only_the_lost_tasks_that_have_once(
    harness: OutboxHarness, redis: OwnRedis, create_app: CreateApp, inline: Inline
) -> None:
    app = create_app("shop", redis.url)
    with harness.app.begin() as connection:
        install(connection)

    @app.task(name="bill", shared=False)
    @once("billing", sessionmaker(harness.app))
    def bill() -> None: ...

    with harness.app.begin() as connection:
        delay(connection, group(bill.s(), bill.s()))  # Celery chooses the IDs of these tasks.
        delay(connection, bill.s().set(task_id="invoice-7"))
        delay(connection, app.signature("mail"))  # This task has no @once.
        lost_id = delay(connection, bill)
    drain(harness, tasks=app)

    for message in redis.client.lrange("celery", 0, -1):
        headers = json.loads(message)["headers"]
        if headers["task"] == "bill" and headers["id"] != lost_id:
            bill.apply(task_id=headers["id"], throw=True)
    bill.apply(task_id=str(uuid.uuid4()), throw=True)  # As from a scheduler, which does not use the outbox.

    lost_file = inline.folder / "lost.jsonl"
    reconcile = ("reconcile", "--grace", "0", "--out", str(lost_file), "--database", harness.url)
    assert "mail in celery:shop/celery" in inline.run(*reconcile).out

    for options in [(), ("--consumer", "billing=bill"), ("--consumer", "billing=celery:shop/celery")]:
        lost_file.unlink()
        inline.run(*reconcile, *options)
        assert [json.loads(line)["event_id"] for line in lost_file.read_text().splitlines()] == [lost_id]


def run_reconcile(harness: OutboxHarness, inline: Inline, *options: str) -> tuple[Finished, set[str]]:
    """Return the command's result, and the IDs of the events and tasks that it reports."""
    file = inline.folder / "discrepancies.jsonl"
    file.unlink(missing_ok=True)
    result = inline.run("reconcile", "--grace", "0", "--out", str(file), "--database", harness.url, *options)
    return result, {json.loads(line)["event_id"] for line in file.read_text().splitlines()}


def test_reconcile_does_not_pass_if_no_task_has_run(
    harness: OutboxHarness, redis: OwnRedis, create_app: CreateApp, inline: Inline
) -> None:
    install(harness.url)
    app = create_app("shop", redis.url)
    with harness.app.begin() as connection:
        task_id = delay(connection, app.signature("bill"))
    drain(harness, tasks=app)

    unchecked, _ = run_reconcile(harness, inline)
    assert unchecked.code != 0
    assert "the brokers of tasks" in unchecked.out

    assert run_reconcile(harness, inline, "--consumer", "billing=bill")[1] == {task_id}


def test_reconcile_still_finds_ghosts_and_an_unchecked_broker_beside_tasks(
    harness: OutboxHarness, redis: OwnRedis, create_app: CreateApp, inline: Inline
) -> None:
    install(harness.url)
    app = create_app("shop", redis.url)
    with harness.app.begin() as connection:
        task_id = delay(connection, app.signature("bill"))
        second_task_id = delay(connection, app.signature("mail"))
        event_id = harness.outbox.add(connection, Event({}, type="order.placed"), "orders").id
    with harness.app.connect() as connection:  # It rolls back, like a commit that a failover has lost.
        ghost_task_id = delay(connection, app.signature("bill"))
    drain(harness, harness.broker, tasks=app)

    ghost_event_id = str(uuid.uuid4())
    with harness.app.begin() as connection:
        insert_records(connection, "billing", [task_id, ghost_task_id, ghost_event_id])
        insert_records(connection, "stock", [event_id, second_task_id, ghost_event_id])

    result, reported = run_reconcile(harness, inline)

    assert reported == {ghost_task_id, ghost_event_id}
    assert "not checked: broker" in result.out


def test_status_says_that_it_has_checked_neither_the_workers_nor_the_consumers(
    harness: OutboxHarness, create_app: CreateApp
) -> None:
    add_tasks(harness, create_app("shop", UNREACHABLE), 1)
    harness.add()

    facts = Monitor(harness.engine).status().facts

    not_checked = list(list_not_checked(facts))
    assert "whether workers run the tasks that were sent to celery:shop/celery" in not_checked
    assert "whether events are handled: no consumer was found" in not_checked
    assert "no broker URL" in facts.broker_problem


def test_the_doctor_calls_any_other_kind_of_broker_untested(
    harness: OutboxHarness, create_app: CreateApp, tmp_path
) -> None:
    folders = dict.fromkeys(("data_folder_in", "data_folder_out", "control_folder"), str(tmp_path))
    app = create_app("shop", "filesystem://", broker_transport_options=folders)

    (result,) = examine(Config(database=harness.url, tasks=app), Options(only=["task-brokers"])).results

    assert result.verdict == "warn"
    assert "untested" in result.evidence[0].text


def test_the_doctor_passes_only_an_application_that_a_relay_could_use(
    harness: OutboxHarness, redis: OwnRedis, create_app: CreateApp
) -> None:
    def check(*tasks: object) -> str:
        config = Config(database=harness.url, broker="database", tasks=tasks)
        (result,) = examine(config, Options(only=["task-brokers"])).results
        return result.verdict

    app = create_app("shop", redis.url)
    other = create_app("shop", f"{redis.url}/1")
    add_tasks(harness, app, 1)
    assert check(create_app("shop", UNREACHABLE)) in ("fail", "unknown")

    drain(harness, tasks=app)
    assert (check(app), check()) == ("pass", "unknown")
    assert check(other) == check(app, other) == check("json") == "fail"

    harness.sql("DELETE FROM pillarbox_event")  # After pruning, only the record shows that the outbox has tasks.
    assert check(other) == "fail"
