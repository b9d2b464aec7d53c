"""Events and tasks wait while their destination could lose them, until it is corrected or the risk is accepted."""

from collections.abc import Iterator
from contextlib import closing, suppress
from typing import Any

import dramatiq
import pytest
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource
from dramatiq.brokers.redis import RedisBroker

from pillarbox import Exchange, RelaySettings, Topic, relay_for
from pillarbox.brokers import Confirmed, Outcome, Publisher, Rejected
from pillarbox.brokers.nats.errors import CLIENT_ERRORS
from pillarbox.brokers.tasks import redis_guard
from pillarbox.brokers.tasks.discovery import load_applications
from pillarbox.brokers.tasks.publisher import TaskPublisher
from pillarbox.core.relay import Relay
from pillarbox.errors import BrokerError
from pillarbox.frameworks.celery import delay
from pillarbox.frameworks.dramatiq import configure, send
from pillarbox_lab.brokers import open_publisher
from pillarbox_lab.conformance.publisher_harness import message
from pillarbox_lab.ports import free_port
from services.access import create_topic, unique
from services.waiting import wait_until
from tests.support.frameworks.celery_tasks import create_app, create_task
from tests.support.frameworks.task_fixtures import harness as harness
from tests.support.frameworks.task_fixtures import redis as redis
from tests.support.plugins.services_fixtures import MakeTopic
from tests.support.relay.outbox_harness import FAST_SETTINGS, OutboxHarness, findings
from tests.support.relay.running import running
from tests.support.relay_intervals import with_intervals
from tests.support.servers.kafka_broker import KafkaBroker
from tests.support.servers.nats_server import Streams, nats_cluster, own_nats
from tests.support.servers.redis_server import OwnRedis


def make_relay(harness: OutboxHarness, broker: str | None = None, tasks: object = None) -> Relay:
    relay = relay_for(harness.url, broker, RelaySettings(**FAST_SETTINGS), tasks=tasks, retention=None)
    return with_intervals(relay, due_interval=0.05, probe_interval=0.05)


def wait_for_finding(harness: OutboxHarness, evidence: str) -> None:
    wait_until(lambda: evidence in findings(harness).get("not-durable", ""), 60, interval=0.2)
    assert harness.count("pillarbox_receipt") == 0
    assert harness.sql("SELECT * FROM pillarbox_parked WHERE attempts > 0 OR state = 'DEAD'") == []


def publish(publisher: Publisher, to: Any) -> Outcome:
    (outcome,) = publisher.publish([message(to)])
    return outcome


def assert_not_durable(outcome: Outcome, text: str) -> None:
    assert isinstance(outcome, Rejected)
    assert (outcome.cause, outcome.certain) == ("not-durable", True)
    assert text in outcome.reason
    assert "durable=no" in outcome.reason


# Redis


def add_tasks(harness: OutboxHarness, library: str, url: str, *, durable: bool = True) -> tuple[object, str]:
    """Store three tasks, and return their application and the key of their queue."""
    with harness.app.begin() as connection:
        if library == "celery":
            app = create_app(url) if durable else create_app(url, pillarbox_durable=False)
            for number in range(3):
                delay(connection, app.signature("bill", (number,)))
            return app, "celery"

        broker = RedisBroker(url=url)
        configure(broker) if durable else configure(broker, durable=False)
        actor = dramatiq.actor(lambda number: None, actor_name="bill", broker=broker)
        for number in range(3):
            send(connection, actor, number)
        return broker, "dramatiq:default"


@pytest.mark.matrix("once")
@pytest.mark.parametrize("library", ["celery", "dramatiq"])
@pytest.mark.parametrize(
    ("setting", "weak", "safe"), [("appendonly", "no", "yes"), ("maxmemory-policy", "allkeys-lru", "volatile-lru")]
)
def test_tasks_wait_until_their_redis_is_corrected(
    harness: OutboxHarness, redis: OwnRedis, library: str, setting: str, weak: str, safe: str
) -> None:
    redis.client.config_set(setting, weak)
    app, queue = add_tasks(harness, library, redis.url)

    with running(make_relay(harness, tasks=app), "relay") as relay:
        wait_for_finding(harness, f"CONFIG SET {setting}")
        wait_for_finding(harness, "False")  # The finding is long enough to end with the way to accept the risk.
        assert redis.client.llen(queue) == 0
        assert not relay.health().ready

        redis.client.config_set(setting, safe)
        wait_until(lambda: harness.count("pillarbox_receipt") == 3, 60)

    assert redis.client.llen(queue) == 3


@pytest.mark.parametrize("library", ["celery", "dramatiq"])
def test_tasks_are_sent_to_a_default_redis_if_the_risk_is_accepted(
    harness: OutboxHarness, redis: OwnRedis, library: str
) -> None:
    redis.client.config_set("appendonly", "no")
    app, queue = add_tasks(harness, library, redis.url, durable=False)

    make_relay(harness, tasks=app).run(until_empty=True)

    assert redis.client.llen(queue) == harness.count("pillarbox_receipt") == 3


@pytest.mark.matrix("once")
@pytest.mark.parametrize("library", ["celery", "dramatiq"])
def test_tasks_wait_while_their_redis_denies_info(harness: OutboxHarness, redis: OwnRedis, library: str) -> None:
    redis.client.execute_command("ACL SETUSER shop on >secret ~* &* +@all -@dangerous")
    app, queue = add_tasks(harness, library, redis.url.replace("//", "//shop:secret@"))

    with running(make_relay(harness, tasks=app), "relay"):
        wait_for_finding(harness, "ACL rule +info")
        assert redis.client.llen(queue) == 0

        redis.client.execute_command("ACL SETUSER shop +info")
        wait_until(lambda: harness.count("pillarbox_receipt") == 3, 60)


def test_a_change_of_redis_is_noticed_on_an_open_connection(redis: OwnRedis, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(redis_guard, "_REDIS_CHECK_SECONDS", 0.0)
    with create_app(redis.url) as app:
        (application,) = load_applications([app]).values()
        with closing(TaskPublisher(application, timeout=30)) as publisher:
            assert publisher.publish([create_task(app)]) == [Confirmed()]
            redis.client.config_set("appendonly", "no")
            (outcome,) = publisher.publish([create_task(app)])

    assert outcome.cause == "not-durable"
    assert redis.client.llen("celery") == 1


def test_events_for_a_default_redis_have_the_same_finding(harness: OutboxHarness, redis: OwnRedis) -> None:
    redis.client.config_set("appendonly", "no")
    harness.add(3)
    with running(make_relay(harness, redis.url), "relay"):
        wait_for_finding(harness, "durable=no")


# Kafka


@pytest.fixture
def unreplicated_topic(kafka_admin: AdminClient) -> Iterator[str]:
    name = create_topic(kafka_admin, 1, 1, {})
    yield name
    kafka_admin.delete_topics([name], operation_timeout=20)[name].result(30)


def test_weak_kafka_topics_are_refused_unless_the_risk_is_accepted(
    kafka_url: str, make_topic: MakeTopic, unreplicated_topic: str
) -> None:
    weak_topics = {
        "replication factor 1": unreplicated_topic,
        "min.insync.replicas=2": make_topic(1, min_insync_replicas="1"),
        "unclean.leader.election.enable=false": make_topic(1, unclean_leader_election_enable="true"),
    }
    with closing(open_publisher(kafka_url)) as publisher:
        assert isinstance(publish(publisher, Topic(make_topic(1))), Confirmed)
        for text, name in [*weak_topics.items()] * 2:
            assert_not_durable(publish(publisher, Topic(name)), text)

    with closing(open_publisher(f"{kafka_url}?durable=no")) as publisher:
        assert [publish(publisher, Topic(name)) for name in weak_topics.values()] == [Confirmed(0, 0)] * 3


def test_events_wait_until_their_kafka_topic_is_corrected(
    harness: OutboxHarness, kafka_url: str, kafka_admin: AdminClient, make_topic: MakeTopic
) -> None:
    topic = make_topic(1, min_insync_replicas="1")
    entry = ConfigEntry("min.insync.replicas", "2", incremental_operation=AlterConfigOpType.SET)
    correction = ConfigResource("topic", topic, incremental_configs=[entry])
    harness.add(3, to=topic)

    with running(make_relay(harness, kafka_url), "relay"):
        wait_for_finding(harness, "min.insync.replicas=2")
        kafka_admin.incremental_alter_configs([correction])[correction].result(30)
        wait_until(lambda: harness.count("pillarbox_receipt") == 3, 60)

    assert harness.sql("SELECT broker_offset FROM pillarbox_receipt ORDER BY id") == [(0,), (1,), (2,)]


def test_a_single_kafka_broker_is_accepted_but_creates_no_topic_for_the_relay(proxied_kafka: KafkaBroker) -> None:
    """This broker has auto.create.topics.enable, which is Kafka's default."""
    existing, misspelled = proxied_kafka.topic(unique("t")), unique("t")
    with closing(open_publisher(proxied_kafka.url)) as publisher:
        outcome = publish(publisher, Topic(misspelled))
        assert publish(publisher, Topic(existing)) == Confirmed(0, 0)

    assert isinstance(outcome, Rejected)
    assert outcome.cause == "destination-missing"
    admin = proxied_kafka.admin()
    assert misspelled not in admin.list_topics(timeout=30).topics


# NATS


@pytest.fixture
def streams(nats_url: str) -> Iterator[Streams]:
    with closing(Streams(nats_url)) as streams:
        yield streams


@pytest.mark.parametrize(
    ("config", "remedy"),
    [
        ({"storage": "memory"}, "--storage file"),
        ({"max_msgs": 5}, "--discard new"),
        ({"max_bytes": 50_000}, "--discard new"),
        ({"max_msgs_per_subject": 5, "discard": "new"}, "--discard-per-subject"),
        ({"retention": "interest"}, "--retention limits"),
        ({"persist_mode": "async"}, "default persist mode"),
    ],
)
@pytest.mark.matrix("each_combination")
def test_a_stream_that_discards_unread_events_is_refused_unless_the_risk_is_accepted(
    streams: Streams, config: dict[str, object], remedy: str
) -> None:
    name = streams.make(**config)
    with closing(open_publisher(streams.url)) as publisher:
        assert_not_durable(publish(publisher, Topic(name)), remedy)
    assert streams.last(name) == 0

    with closing(open_publisher(f"{streams.url}?durable=no")) as publisher:
        assert isinstance(publish(publisher, Topic(name)), Confirmed)


@pytest.mark.long
@pytest.mark.services
def test_on_a_cluster_a_stream_needs_replicas() -> None:
    def configure_stream(action: str, replicas: int) -> bool:
        config = {"name": "orders", "subjects": ["orders"], "storage": "file", "num_replicas": replicas}
        with suppress(BrokerError, *CLIENT_ERRORS), closing(Streams(nodes[0].url)) as streams:
            has_leader = "error" not in streams.api("INFO")
            return has_leader and "error" not in streams.api(f"STREAM.{action}.orders", config)
        return False

    with nats_cluster() as nodes:
        wait_until(lambda: configure_stream("CREATE", replicas=1), 60, interval=0.2)
        with closing(open_publisher(nodes[0].url)) as publisher:
            assert_not_durable(publish(publisher, Topic("orders")), "nats stream edit orders --replicas 3")

            wait_until(lambda: configure_stream("UPDATE", replicas=3), 60, interval=0.2)
            wait_until(lambda: isinstance(publish(publisher, Topic("orders")), Confirmed), 60, interval=0.2)


@pytest.mark.services
def test_a_single_leaf_node_is_no_cluster() -> None:
    address = f"127.0.0.1:{free_port()}"
    link = f"leafnodes {{ remotes: [{{ url: nats://{address} }}] }}\nserver_name: edge"
    with (
        own_nats(f"leafnodes {{ listen: {address} }}", jetstream="domain: hub"),
        own_nats(link, jetstream="domain: edge") as leaf,
        closing(Streams(leaf.url)) as streams,
        closing(open_publisher(leaf.url)) as publisher,
    ):
        streams.api("STREAM.CREATE.orders", {"name": "orders", "subjects": ["orders"]})
        assert publish(publisher, Topic("orders")) == Confirmed(None, 1)


def test_only_the_routing_keys_of_the_weak_stream_are_refused(streams: Streams) -> None:
    name = unique("t")
    streams.make(f"{name}.cached.*", max_msgs=5)
    streams.make(f"{name}.kept", max_msgs=5, discard="new", max_age=3_600 * 10**9, retention="workqueue")
    with closing(open_publisher(streams.url)) as publisher:
        cached, kept = publisher.publish([message(Exchange(name, key), key=key) for key in ("cached.1", "kept")])

    assert_not_durable(cached, "--discard new")
    assert isinstance(kept, Confirmed)


def test_a_stream_is_checked_when_it_is_created_and_when_it_is_corrected(streams: Streams) -> None:
    name = unique("t")
    with closing(open_publisher(streams.url)) as publisher:
        assert publish(publisher, Topic(name)).cause == "destination-missing"

        streams.make(name=name, max_msgs=5)
        assert_not_durable(publish(publisher, Topic(name)), "--discard new")

        config = streams.api(f"STREAM.INFO.{name}")["config"]
        streams.api(f"STREAM.UPDATE.{name}", config | {"discard": "new"})
        assert publish(publisher, Topic(name)) == Confirmed(None, 1)


def test_a_user_who_may_only_publish_is_warned_once(caplog: pytest.LogCaptureFixture) -> None:
    users = """
    authorization { users = [
      { user: admin, password: secret },
      { user: relay, password: secret, permissions: { publish: ["orders"], subscribe: "_INBOX.>" } }
    ] }
    no_auth_user: admin
    """
    with own_nats(users) as server, closing(Streams(server.url)) as streams:
        streams.make(name="orders")
        with closing(open_publisher(server.url.replace("//", "//relay:secret@"), timeout=10)) as publisher:
            assert [publish(publisher, Topic("orders")) for _ in range(2)] == [Confirmed(None, 1), Confirmed(None, 2)]

    assert caplog.text.count("cannot check that the streams are durable") == 1
