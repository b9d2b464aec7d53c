"""A task counts as sent only if its own queue, on its application's own broker, has stored it."""

from contextlib import closing
from typing import Any

import dramatiq
import pytest
from dramatiq.brokers.rabbitmq import RabbitmqBroker
from dramatiq.brokers.redis import RedisBroker
from kombu import Exchange, Queue
from kombu.common import Broadcast
from pika.adapters.blocking_connection import BlockingChannel
from sqlalchemy import make_url

from pillarbox import Topic
from pillarbox.brokers import BrokerIdentity, Confirmed, Message, Outcome, Rejected
from pillarbox.brokers.tasks import redis_guard
from pillarbox.brokers.tasks.discovery import load_applications
from pillarbox.brokers.tasks.publisher import TaskPublisher
from pillarbox.core.relay.sql.broker_registry import is_same_task_broker
from pillarbox.errors import AccessDeniedError
from pillarbox.frameworks.dramatiq import configure
from pillarbox_lab.conformance.publisher_harness import message
from tests.support.docs.broker_tools import open_channel
from tests.support.frameworks.celery_tasks import create_app, create_task
from tests.support.frameworks.task_fixtures import redis as redis
from tests.support.servers.redis_server import OwnRedis


def dramatiq_broker(url: str, **options: Any) -> dramatiq.Broker:
    is_rabbitmq = url.startswith("amqp")
    broker = RabbitmqBroker(url=url, confirm_delivery=True) if is_rabbitmq else RedisBroker(url=url, **options)
    configure(broker)
    return broker


def dramatiq_task(queue: str = "default") -> Message:
    """Return a task that was added for the default queue, and whose destination is now ``queue``."""
    payload = dramatiq.Message("default", "bill", (), {}, {}).encode()
    return message(Topic("orders"), payload=payload)._replace(destination=f"dramatiq:default/{queue}", key=None)


def open_publisher(app: object) -> closing[TaskPublisher]:
    (application,) = load_applications([app]).values()
    return closing(TaskPublisher(application, timeout=30))


def publish(app: object, task: Message) -> Outcome:
    with open_publisher(app) as publisher:
        (outcome,) = publisher.publish([task])
    return outcome


def assert_rejected(outcome: Outcome, scope: str) -> None:
    assert isinstance(outcome, Rejected)
    assert outcome.scope == scope


# The server's ID


def test_a_restarted_redis_is_identified_again_even_if_it_may_lose_tasks(
    redis: OwnRedis, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(redis_guard, "_REDIS_CHECK_SECONDS", 0.0)
    broker = RedisBroker(url=redis.url)
    configure(broker, durable=False)
    with open_publisher(broker) as publisher:
        publisher.open()
        redis.kill()
        redis.start()
        assert publisher.publish([dramatiq_task()]) == [Confirmed()]
        assert redis.client.info()["run_id"] in publisher.identity().instance_id


def test_a_redis_that_may_lose_tasks_is_asked_only_once_if_it_hides_its_id(
    redis: OwnRedis, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(redis_guard, "_REDIS_CHECK_SECONDS", 0.0)
    redis.client.execute_command("ACL SETUSER relay on >secret ~* &* +@all -@dangerous")
    app = create_app(redis.url.replace("//", "//relay:secret@"), pillarbox_durable=False)
    with app, open_publisher(app) as publisher:
        assert [publisher.publish([create_task(app)]) for _ in range(2)] == [[Confirmed()]] * 2
        assert publisher.identity().instance_id == ""
    assert [(entry["object"], entry["count"]) for entry in redis.client.acl_log()] == [("info", 1)]


# Celery


@pytest.mark.parametrize("first_url", ["", "redis://127.0.0.1:1;"], ids=["one-url", "failover-from-redis"])
def test_a_task_is_persistent_and_needs_a_confirmation_whatever_celerys_settings_say(
    rabbitmq_url: str, first_url: str
) -> None:
    queue = Queue("celery", queue_arguments={"x-max-length": 1, "x-overflow": "reject-publish"})
    settings = {"task_default_delivery_mode": "transient", "broker_transport_options": {"confirm_publish": False}}
    with create_app(first_url + rabbitmq_url, task_queues=[queue], **settings) as app:
        assert publish(app, create_task(app)) == Confirmed()
        assert_rejected(publish(app, create_task(app)), "route")

    with open_channel(rabbitmq_url) as channel:
        _, properties, _ = channel.basic_get("celery")
    assert properties.delivery_mode == 2


def test_only_a_broadcast_may_have_no_queue(rabbitmq_url: str) -> None:
    with create_app(rabbitmq_url, task_queues=[Queue("celery"), Broadcast("news")]) as app:
        delayed = create_task(app, headers={"x-delay": 5_000})  # The default exchange ignores this header.
        with open_channel(rabbitmq_url) as channel, open_publisher(app) as publisher:
            channel.exchange_declare("news", "fanout", durable=True)
            assert publisher.publish([create_task(app, queue="news"), delayed]) == [Confirmed()] * 2

            channel.queue_delete("celery")
            assert_rejected(*publisher.publish([delayed]), "route")


@pytest.mark.parametrize(
    "queue", ["news", Queue("urgent", Exchange("tasks", "topic"), "bill", max_priority=5)], ids=["broadcast", "object"]
)
def test_a_redirected_task_must_reach_its_new_queue(rabbitmq_url: str, queue: str | Queue) -> None:
    with create_app(rabbitmq_url, task_queues=[Queue("celery"), Broadcast("news")]) as app:
        task = create_task(app, queue=queue)._replace(destination="celery:shop/mail")
        with open_channel(rabbitmq_url) as channel, open_publisher(app) as publisher:
            assert publisher.publish([task]) == [Confirmed()]
            assert channel.queue_delete("mail").method.message_count == 1

            assert_rejected(*publisher.publish([task]), "route")


def test_on_redis_each_task_of_a_batch_needs_a_binding(redis: OwnRedis) -> None:
    with create_app(redis.url, task_queues=[Queue("celery", Exchange("tasks", "topic"), routing_key="good")]) as app:
        tasks = [create_task(app, routing_key=key) for key in ("good", "good", "bad", "good")]
        with open_publisher(app) as publisher:
            outcomes = publisher.publish(tasks)

    assert outcomes[2] != Confirmed()
    assert redis.client.llen("celery") == outcomes.count(Confirmed()) > 0


def test_on_redis_a_task_with_x_delay_needs_a_binding_even_if_its_exchange_is_unknown(redis: OwnRedis) -> None:
    with create_app(redis.url) as app:
        task = create_task(app, exchange="undeclared", routing_key="later", headers={"x-delay": 5_000})
        assert_rejected(publish(app, task), "route")


def test_on_redis_a_task_for_a_queue_on_a_fanout_exchange_is_a_dead_letter(redis: OwnRedis) -> None:
    with create_app(redis.url, task_queues=[Queue("celery", Exchange("all", "fanout")), Broadcast("news")]) as app:
        outcome = publish(app, create_task(app))
        assert publish(app, create_task(app, queue="news")) == Confirmed()

    assert_rejected(outcome, "event")
    assert outcome.certain


def test_a_task_reaches_each_queue_that_its_exchange_routes_to(redis: OwnRedis) -> None:
    queues = [Queue(name, Exchange("tasks", "topic"), routing_key="bill") for name in ("audit", "billing")]
    with create_app(redis.url, task_queues=queues) as app:
        for queue in queues:  # The first task declares the queue `audit`, which then gets the second one too.
            assert publish(app, create_task(app, queue=queue.name)) == Confirmed()

    assert (redis.client.llen("audit"), redis.client.llen("billing")) == (2, 1)


def test_a_task_waits_if_the_relays_application_lacks_its_queue(redis: OwnRedis) -> None:
    with create_app(redis.url) as newer, create_app(redis.url, task_create_missing_queues=False) as older:
        assert_rejected(publish(older, create_task(newer, queue="mail")), "destination")


@pytest.mark.parametrize("setting", ["maxmemory", "min-replicas-to-write"])
def test_a_redis_that_refuses_all_writes_has_an_outage(redis: OwnRedis, setting: str) -> None:
    with create_app(redis.url) as app:
        for target, task in [(app, create_task(app)), (dramatiq_broker(redis.url), dramatiq_task())]:
            with open_publisher(target) as publisher:
                publisher.open()
                redis.client.config_set(setting, 1)
                (outcome,) = publisher.publish([task])
                redis.client.config_set(setting, 0)

            assert (outcome.scope, outcome.certain) == ("broker", True)


def test_a_redis_key_of_the_wrong_type_stops_only_its_queue(redis: OwnRedis) -> None:
    redis.client.mset({"celery": "text", "dramatiq:default": "text"})

    assert_rejected(publish(dramatiq_broker(redis.url), dramatiq_task()), "route")
    with create_app(redis.url) as app:
        assert_rejected(publish(app, create_task(app)), "route")


@pytest.mark.parametrize("create", [create_app, dramatiq_broker])
@pytest.mark.parametrize("server", ["redis", "rabbitmq"])
def test_a_wrong_password_is_reported_as_denied_access(create: Any, server: str, request: Any) -> None:
    url = make_url(request.getfixturevalue(f"{server}_url")).set(username="nobody", password="wrong", query={})
    with (
        open_publisher(create(url.render_as_string(hide_password=False))) as publisher,
        pytest.raises(AccessDeniedError),
    ):
        publisher.open()


# Dramatiq


def test_a_redirected_dramatiq_task_goes_to_its_new_queue(redis: OwnRedis) -> None:
    assert publish(dramatiq_broker(redis.url), dramatiq_task("mail")) == Confirmed()
    assert (redis.client.llen("dramatiq:mail"), redis.client.llen("dramatiq:default")) == (1, 0)


def test_a_row_that_dramatiq_cannot_decode_is_rejected(redis: OwnRedis) -> None:
    assert_rejected(publish(dramatiq_broker(redis.url), dramatiq_task()._replace(payload=b"text")), "event")


@pytest.mark.parametrize("version", ["installed", "2.1.0"])
def test_a_dramatiq_task_whose_queue_was_deleted_is_confirmed_only_in_a_new_queue(
    rabbitmq_url: str, version: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    basic_publish = BlockingChannel.basic_publish

    def publish_without_mandatory(channel: BlockingChannel, mandatory: bool = False, **arguments: Any) -> None:
        basic_publish(channel, **arguments)

    if version != "installed":  # Behave like that version, because CI has only the newest one.
        monkeypatch.setattr(dramatiq, "__version__", version)
        monkeypatch.setattr(BlockingChannel, "basic_publish", publish_without_mandatory)

    with open_publisher(dramatiq_broker(rabbitmq_url)) as publisher, open_channel(rabbitmq_url) as channel:
        assert publisher.publish([dramatiq_task()]) == [Confirmed()]
        channel.queue_delete("default")

        outcomes = [outcome for _ in range(2) for outcome in publisher.publish([dramatiq_task()])]

        assert outcomes[-1] == Confirmed()
        assert channel.queue_declare("default", passive=True).method.message_count == outcomes.count(Confirmed())


# Telling brokers apart


def identify(app: object) -> BrokerIdentity:
    (application,) = load_applications([app]).values()
    return application.identity


@pytest.mark.parametrize("create", [create_app, dramatiq_broker])
def test_another_host_port_database_or_virtual_host_is_another_broker(create: Any) -> None:
    urls = [f"{scheme}://{place}" for scheme in ("redis", "amqp") for place in ("a:1/1", "b:1/1", "a:2/1", "a:1/2")]
    brokers = {url: identify(create(url)) for url in urls}

    for url, broker in brokers.items():
        assert [other for other in urls if is_same_task_broker(broker, brokers[other])] == [url]


@pytest.mark.parametrize("option", ["master_name", "region", "queue_name_prefix"])
def test_a_celery_option_that_selects_other_queues_makes_another_broker(option: str) -> None:
    apps = [create_app("redis://a", broker_transport_options={option: value}) for value in ("live", "staging")]
    assert not is_same_task_broker(*map(identify, apps))


def test_another_dramatiq_namespace_or_socket_is_another_broker() -> None:
    live = identify(dramatiq_broker("unix:///live.sock"))
    assert not is_same_task_broker(live, identify(dramatiq_broker("unix:///live.sock", namespace="staging")))
    assert not is_same_task_broker(live, identify(dramatiq_broker("unix:///staging.sock")))


def test_one_common_failover_url_is_the_same_broker_unless_the_type_differs() -> None:
    recorded = identify(create_app("amqp://a;amqp://b"))
    assert is_same_task_broker(recorded, identify(create_app("amqp://c;amqp://b")))
    assert not is_same_task_broker(recorded, recorded._replace(type="sqs"))
