"""The doctor checks the Redis of a task broker, as it does that of the broker for events."""

from collections.abc import Callable
from pathlib import Path

import pytest
from celery import Celery
from dramatiq.brokers.redis import RedisBroker
from sqlalchemy.orm import Session

from pillarbox.frameworks import dramatiq
from pillarbox.frameworks.celery import configure, delay
from pillarbox.ops.doctor import Options, examine
from pillarbox.support.config import Config
from pillarbox_lab.proxy import FaultProxy
from services.redis import ping
from services.waiting import wait_until
from tests.support.frameworks.task_fixtures import redis as redis
from tests.support.ops.doctor import DoctorHarness, evidence_text, on
from tests.support.servers.redis_server import OwnRedis, own_redis

pytestmark = on("sqlite")


def celery_app(url: str, **transport_options: str) -> Celery:
    return Celery("shop", broker=url, broker_transport_options=transport_options, set_as_current=False, fixups=[])


def dramatiq_broker(url: str) -> RedisBroker:
    broker = RedisBroker(url=url)
    dramatiq.configure(broker)
    return broker


@pytest.mark.parametrize("create", [celery_app, dramatiq_broker])
def test_a_redis_that_can_lose_tasks_does_not_pass(
    doctor: DoctorHarness, redis: OwnRedis, create: Callable[[str], object]
) -> None:
    doctor.settings["tasks"] = [create(redis.url)]
    redis.client.config_set("maxmemory-policy", "volatile-lru")
    doctor.assert_verdict("redis-settings", "pass", "each sent task is on disk")

    redis.client.config_set("appendfsync", "everysec")
    doctor.assert_verdict("redis-settings", "warn", "can lose the newest tasks")
    redis.client.config_set("appendfsync", "no")
    doctor.assert_verdict("redis-settings", "fail", "appendfsync is no")

    redis.client.config_set("appendonly", "no", "maxmemory-policy", "allkeys-lru")
    result = doctor.assert_verdict("redis-settings", "fail", "appendonly is off")
    assert "allkeys-lru" in evidence_text(result)

    for evidence in result.evidence:
        redis.client.execute_command(*evidence.fix.split("`")[1].split())
    doctor.assert_verdict("redis-settings", "pass")

    redis.client.execute_command("ACL", "SETUSER", "default", "-config")
    doctor.assert_verdict("redis-settings", "unknown", "hides appendfsync")
    redis.kill()
    doctor.assert_verdict("redis-settings", "unknown", "PB-005")


def test_with_events_a_task_broker_is_checked_once_it_has_tasks(doctor: DoctorHarness, redis: OwnRedis) -> None:
    app = celery_app(redis.url)
    redis.client.config_set("appendonly", "no")
    doctor.settings |= {"broker": "database", "tasks": [app]}
    assert not examine(Config(**doctor.settings), Options(only=["redis-settings"])).results

    with Session(doctor.engine) as session, session.begin():
        delay(session, celery_app(redis.url).signature("bill"))  # as in another process
    doctor.assert_verdict("redis-settings", "fail", "celery:shop: appendonly is off")

    doctor.settings["broker"] = "redis://127.0.0.1:1"
    doctor.assert_verdict("redis-settings", "fail", "celery:shop: appendonly is off")


@pytest.mark.parametrize("framework", ["django", "sqlalchemy"])
def test_an_application_that_is_set_up_for_the_outbox_is_checked_before_its_first_task(
    doctor: DoctorHarness, redis: OwnRedis, framework: str
) -> None:
    app = celery_app(redis.url)
    if framework == "django":
        app.task_cls = "pillarbox.frameworks.django.celery:OutboxTask"
    else:
        configure(app)

    redis.client.config_set("appendonly", "no")
    doctor.settings |= {"broker": "database", "tasks": [app]}
    doctor.assert_verdict("redis-settings", "fail", "celery:shop: appendonly is off")


def test_celery_without_late_acknowledgment_causes_a_warning(doctor: DoctorHarness) -> None:
    app = celery_app("amqp://127.0.0.1:1")
    doctor.settings |= {"broker": "database", "tasks": [app]}
    assert not examine(Config(**doctor.settings), Options(only=["task-acknowledgment"])).results

    configure(app)
    doctor.assert_verdict("task-acknowledgment", "warn", "celery:shop: task_acks_late is off")
    app.conf.task_acks_late = True
    doctor.assert_verdict("task-acknowledgment", "warn", "celery:shop: task_reject_on_worker_lost is off")
    app.conf.task_reject_on_worker_lost = True
    doctor.assert_verdict("task-acknowledgment", "pass")


def test_with_sentinel_the_primary_is_checked(doctor: DoctorHarness, redis: OwnRedis, tmp_path: Path) -> None:
    redis.client.config_set("repl-diskless-sync-delay", 0)
    with own_redis() as sentinel, own_redis(f"replicaof 127.0.0.1 {redis.port}\n"):
        sentinel.kill()
        configuration = tmp_path / "sentinel.conf"
        configuration.write_text(f"bind 127.0.0.1\nport {sentinel.port}\nsentinel monitor a 127.0.0.1 {redis.port} 1\n")
        sentinel.process.spawn([sentinel.program, configuration, "--sentinel"])
        wait_until(lambda: ping(sentinel.port) and redis.client.info()["connected_slaves"])

        urls = f"sentinel://127.0.0.1:1;sentinel://127.0.0.1:{sentinel.port}"
        doctor.settings["tasks"] = [celery_app(urls, master_name="a", global_keyprefix="shop:")]
        doctor.assert_verdict("redis-settings", "warn", "a failover can lose the newest tasks")
        redis.client.config_set("maxmemory-policy", "allkeys-lru")
        doctor.assert_verdict("redis-settings", "fail", "allkeys-lru")


@pytest.mark.long
def test_the_check_ends_if_a_client_without_a_timeout_gets_no_response(doctor: DoctorHarness, redis: OwnRedis) -> None:
    with FaultProxy("127.0.0.1", redis.port) as proxy:
        broker = dramatiq_broker(proxy.through(redis.url))
        broker.client.connection_pool.connection_kwargs["socket_timeout"] = None
        doctor.settings["tasks"] = [broker]
        proxy.drop_responses()
        doctor.assert_verdict("redis-settings", "unknown", "no response")
