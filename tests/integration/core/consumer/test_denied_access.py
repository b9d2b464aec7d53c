"""A consumer that lacks a permission on its broker is not ready, and resumes when the permission is granted."""

import re
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from functools import partial
from typing import Any, NamedTuple

import pytest
from sqlalchemy import Engine, make_url

from pillarbox import Consumer, install
from pillarbox.core.inbox.sql import heartbeats
from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox.ops.status.diagnose import consumers as diagnosis
from pillarbox.ops.status.monitor import Monitor
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness
from pillarbox_lab.proxy import FaultProxy
from services.access import unique
from services.waiting import wait_until
from tests.support.brokers.kafka import Kafka
from tests.support.brokers.nats import Nats
from tests.support.brokers.rabbitmq import SINGLE_ACTIVE, Rabbit
from tests.support.brokers.redis import Redis
from tests.support.servers.kafka_broker import PASSWORD, KafkaBroker
from tests.support.servers.nats_server import own_nats
from tests.support.servers.rabbitmq_management import Management
from tests.support.servers.redis_server import own_redis

WAIT = 90  # With the new protocol, Kafka keeps a member that may not leave its group for 45 s.


class Access(NamedTuple):
    """A restricted user of a broker. ``harness`` publishes as an administrator, and ``reason`` is a pattern."""

    harness: ConsumerHarness
    url: str
    reason: str
    revoke: Callable[[], object]
    grant: Callable[[], object]

    def consumer(self) -> Consumer:
        return self.harness.recording_consumer(f"stock-{self.harness.source[-8:]}", broker=self.url)

    def send(self, *numbers: int) -> None:
        self.harness.send(*map(self.harness.message, numbers))


OpenAccess = Callable[[pytest.FixtureRequest, Engine], AbstractContextManager[Access]]


@contextmanager
def kafka(
    resource: str, request: pytest.FixtureRequest, inbox: Engine, *, may_describe: bool = False, option: str = ""
) -> Iterator[Access]:
    broker: KafkaBroker = request.getfixturevalue("proxied_kafka")
    harness = ConsumerHarness(Kafka(broker.url, broker.admin(), lambda _: broker.topic(unique("t"))), inbox)
    names = {"TOPIC": harness.source, "GROUP": f"stock-{harness.source[-8:]}"}
    for kind, name in names.items():
        broker.grant_alice(kind, name, "READ", *["DESCRIBE"] * may_describe)
    yield Access(
        harness,
        f"kafka://alice:{PASSWORD}@{broker.sasl_address}?security.protocol=SASL_PLAINTEXT{option}",
        f"PB-008.*{resource.lower()} '{names[resource]}'",
        partial(broker.revoke_alice, resource, names[resource], "READ"),
        partial(broker.grant_alice, resource, names[resource], "READ"),
    )


@contextmanager
def rabbitmq(fixture: str, request: pytest.FixtureRequest, inbox: Engine, *, plain: bool = False) -> Iterator[Access]:
    url = request.getfixturevalue(fixture)
    api, rabbit, address = Management.of(url), Rabbit(url), make_url(url)
    harness = ConsumerHarness(rabbit, inbox)
    if plain:  # The consumer's queue exists, as after `init`.
        harness.source = unique("orders")
        queue = f"stock-{harness.source[-8:]}.{harness.source}"
        rabbit.channel.exchange_declare(harness.source, "topic", durable=True)
        rabbit.channel.queue_declare(queue, durable=True, arguments=SINGLE_ACTIVE)
        rabbit.channel.queue_bind(queue, harness.source, "#")
    rabbit.connection.close()
    with api.user_with(".*", ".*", ".*") as (user, password), FaultProxy(address.host, address.port) as proxy:

        def revoke() -> None:
            api.set_permissions(user, ".*", ".*", "^$")
            proxy.cut()  # RabbitMQ keeps delivering to an existing subscription.

        restricted = address.set(username=user, password=password, port=proxy.port)
        grant = partial(api.set_permissions, user, ".*", ".*", ".*")
        yield Access(harness, restricted.render_as_string(hide_password=False), "ACCESS_REFUSED", revoke, grant)


@contextmanager
def nats(action: str, subject: str, request: pytest.FixtureRequest, inbox: Engine) -> Iterator[Access]:
    def configure(denied: str) -> str:
        shop = f'{{user: shop, password: secret, permissions: {{{action}: {{deny: ["{denied}"]}}}}}}'
        return f"\nno_auth_user: admin\nauthorization {{users: [{{user: admin, password: admin}}, {shop}]}}\n"

    def reload(denied: str) -> None:
        log = server.parts()[server.name].log
        reloads = log.read_text().count("Reloaded server configuration")
        server.reload(configure(denied))
        wait_until(lambda: log.read_text().count("Reloaded server configuration") > reloads)

    with own_nats(configure("other")) as server, closing((broker := Nats(server.url)).streams):
        url, reason = server.url.replace("//", "//shop:secret@"), "PB-008.*permissions violation"
        yield Access(ConsumerHarness(broker, inbox), url, reason, partial(reload, subject), partial(reload, "other"))


@contextmanager
def redis(revoked: str, request: pytest.FixtureRequest, inbox: Engine) -> Iterator[Access]:
    with own_redis() as server, closing(Redis(server.url)) as broker:
        grant = partial(server.client.execute_command, "ACL SETUSER shop on >secret allkeys +@all")
        revoke = partial(server.client.execute_command, f"ACL SETUSER shop {revoked}")
        grant()
        yield Access(
            ConsumerHarness(broker, inbox), server.url.replace("//", "//shop:secret@"), "PB-008", revoke, grant
        )


CASES: dict[str, OpenAccess] = {
    "kafka-group": partial(kafka, "GROUP"),
    "kafka-group-read": partial(kafka, "GROUP", may_describe=True),
    "kafka-group-new-protocol": partial(kafka, "GROUP", may_describe=True, option="&group.protocol=consumer"),
    "kafka-topic": partial(kafka, "TOPIC"),
    "kafka-topic-read": partial(kafka, "TOPIC", may_describe=True),
    "rabbitmq-queue": partial(rabbitmq, "rabbitmq_url"),
    "rabbitmq4-exchange": partial(rabbitmq, "rabbitmq4_url", plain=True),
    "nats-pull": partial(nats, "publish", "$JS.API.CONSUMER.MSG.NEXT.>"),
    "nats-ack": partial(nats, "publish", "$JS.ACK.>"),
    "nats-stream-info": partial(nats, "publish", "$JS.API.STREAM.INFO.*"),
    "nats-replies": partial(nats, "subscribe", "_INBOX.>"),
    "redis-key": partial(redis, "resetkeys"),
    "redis-read": partial(redis, "-xreadgroup"),
    "redis-ack": partial(redis, "-xack"),
}


def on(*quick: str, among: Any = CASES) -> pytest.MarkDecorator:
    cases = []
    for name in among:
        marks = [] if name in quick else [pytest.mark.long]
        marks += [pytest.mark.own_kafka] if name.startswith("kafka") else []
        cases.append(pytest.param(name, marks=marks))
    return pytest.mark.parametrize("access", cases, indirect=True)


@pytest.fixture
def access(request: pytest.FixtureRequest, sqlite_url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Access]:
    monkeypatch.setattr(heartbeats, "INTERVAL_SECONDS", 0.5)
    monkeypatch.setattr(diagnosis, "GRACE_SECONDS", 3.0)
    inbox = consumer_engine(sqlite_url)
    install(inbox, ["inbox"])
    with CASES[request.param](request, inbox) as access:
        yield access
    inbox.dispose()


def assert_not_ready_until_granted(access: Access, consumer: Consumer) -> None:
    monitor = Monitor(access.harness.database)

    def has_reason(texts: Any) -> bool:
        return any(re.search(access.reason, text, re.DOTALL) for text in texts)

    def is_reported_by_status() -> bool:
        assert not consumer.health().ready, "a retry does not make the consumer ready"
        findings = monitor.status().findings
        return any("cannot consume" in finding.title and has_reason(finding.evidence) for finding in findings)

    wait_until(lambda: has_reason(consumer.health().errors), WAIT, lambda: f"the reason in {consumer.health()}")
    wait_until(is_reported_by_status, WAIT, "the finding")
    wait_until(lambda: consumer.health().cause == "access-denied", WAIT, lambda: f"the cause in {consumer.health()}")
    assert consumer.health().live
    access.grant()
    access.send(3)
    wait_until(lambda: "3" in access.harness.notes() and consumer.health().ready, WAIT, lambda: f"{consumer.health()}")
    assert access.harness.notes() == ["1", "2", "3"]


@pytest.mark.matrix("once")
@pytest.mark.timeout(200)
@on("kafka-group", "nats-pull")
def test_consumer_that_starts_without_a_permission_is_not_ready_until_it_is_granted(access: Access) -> None:
    access.revoke()
    access.send(1, 2)
    with (consumer := access.consumer()).start(timeout=0):
        assert_not_ready_until_granted(access, consumer)


@pytest.mark.timeout(200)
@on("redis-ack")
def test_consumer_that_loses_a_permission_is_not_ready_until_it_is_granted(access: Access) -> None:
    access.send(1)
    with (consumer := access.consumer()).start(timeout=0):
        wait_until(lambda: consumer.stats.acknowledged and consumer.health().ready, WAIT)
        access.revoke()
        access.send(2)
        assert_not_ready_until_granted(access, consumer)


@on(among=["kafka-group", "kafka-group-new-protocol", "rabbitmq-queue", "rabbitmq4-exchange", "nats-pull", "redis-key"])
def test_standby_or_member_without_partitions_is_ready(access: Access) -> None:
    """The Kafka topic has one partition."""
    first, second = access.consumer(), access.consumer()
    access.send(1)
    with first.start() as running:
        running.wait_until(lambda: first.stats.acknowledged, WAIT)
        with second.start():

            def have_been_ready_for_a_while() -> bool:
                assert (first.health().problems, second.health().problems) == ((), ())
                with access.harness.database.connect() as connection:
                    return min(beat.report.uptime for beat in heartbeats.read(connection)) > 6

            wait_until(have_been_ready_for_a_while, WAIT)
