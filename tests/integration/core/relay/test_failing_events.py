"""Other keys are published behind many events that the broker rejects, or that break its connection.

`test_destination_faults` has the rejections of Kafka, RabbitMQ and NATS.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from datetime import UTC, datetime
from urllib.parse import urlsplit
from uuid import uuid4

import dramatiq
import pytest
from celery import Celery
from dramatiq.brokers.redis import RedisBroker

from pillarbox.brokers.publishing import Publisher
from pillarbox.brokers.tasks.discovery import load_applications
from pillarbox.core.outbox.sql import insert
from pillarbox.events.event import to_message
from pillarbox.events.message import Message
from pillarbox.frameworks.celery.capture import capture_events
from pillarbox.frameworks.dramatiq import configure
from pillarbox.support.config.retry import RetryPolicy
from pillarbox_lab.brokers import make_publisher
from pillarbox_lab.proxy import Endpoint, FaultProxy
from services.moto import Moto
from services.waiting import wait_until
from tests.support.brokers.sqs import Sns
from tests.support.relay.process_harness import RelayHarness
from tests.support.relay.running import running_relay
from tests.support.servers.nats_server import Streams
from tests.support.servers.rabbitmq_broker import rabbit_broker
from tests.support.servers.redis_server import own_redis
from tests.support.servers.sqs_server import Queues, own_server
from tests.support.store.harness import event

pytestmark = [pytest.mark.long, pytest.mark.services, pytest.mark.timeout(400)]

FORBIDDEN = "forbidden"


class Firewall(FaultProxy):
    """Resets a connection that contains the forbidden word. MySQL's drivers may send it in hexadecimal."""

    async def _read(self, endpoint: Endpoint) -> bytes:
        data = await super()._read(endpoint)
        if FORBIDDEN.encode() in data or FORBIDDEN.encode().hex().encode() in data:
            raise ConnectionResetError
        return data


Target = tuple[object, Callable[[str], Message]]


@pytest.fixture
def target(request: pytest.FixtureRequest, harness: RelayHarness) -> Iterator[Target]:
    """A publisher or task application behind the firewall, and a function that builds a message with some text."""
    fixture = request.getfixturevalue
    with ExitStack() as stack:

        def behind_firewall(url: str) -> str:
            port = urlsplit(url.rpartition("endpoint=")[2].partition("&")[0]).port
            return url.replace(f":{port}", f":{stack.enter_context(Firewall('127.0.0.1', port)).port}")

        def plain(url: str, **fields: str) -> Target:
            return make_publisher(behind_firewall(url)), lambda text: event(payload=text.encode(), **fields)

        match request.param:
            case "redis":
                yield plain(stack.enter_context(own_redis()).url)
            case "database":
                yield plain(f"database+{harness.url}" + ("?ssl_disabled=true" if "mysql" in harness.url else ""))
            case "sqs":
                queues = stack.enter_context(closing(Queues(fixture("sqs_url"))))
                yield plain(queues.url, destination=queues.make())
            case "sns":
                fixture("aws_credentials")
                sns = Sns(stack.enter_context(own_server(Moto)).url)
                yield plain(sns.url, destination=sns.new_destination().name)
            case "nats":
                streams = stack.enter_context(closing(Streams(fixture("nats_url"))))
                yield plain(streams.url, destination=streams.make())
            case "rabbitmq":
                rabbit = stack.enter_context(rabbit_broker(fixture("rabbitmq_url")))
                rabbit.channel.queue_declare("orders", durable=True)
                yield plain(rabbit.direct, destination="", routing_key="orders")
            case "celery":
                app = Celery(
                    broker=behind_firewall(stack.enter_context(own_redis()).url), set_as_current=False, fixups=[]
                )
                yield stack.enter_context(app), lambda text: celery_message(app, text)
            case "dramatiq":
                broker = RedisBroker(url=behind_firewall(stack.enter_context(own_redis()).url))
                stack.callback(broker.client.connection_pool.disconnect)
                configure(broker)
                yield broker, dramatiq_message


def dramatiq_message(name: str) -> Message:
    payload = dramatiq.Message("default", name, (), {}, {}).encode()
    return event(payload=payload, destination="dramatiq:default/default")


def celery_message(app: Celery, name: str) -> Message:
    _, ((task, destination, _),) = capture_events(app.signature(name))
    return to_message(task, destination, event_id=uuid4(), occurred_at=datetime.now(UTC))


def check_other_keys_are_published(
    harness: RelayHarness, target: object, bad: Message, good: Message, count: int
) -> None:
    def add(message: Message, keys: range) -> None:
        rows = [insert.build_row(message._replace(event_id=str(uuid4()), key=str(key)), ()) for key in keys]
        with harness.database.engine.begin() as connection:
            insert.insert(connection, rows)

    add(bad, range(count))
    publisher = target if isinstance(target, Publisher) else None
    applications = {} if publisher else load_applications([target])
    retry = RetryPolicy(base=1, cap=60, max_attempts=1)
    with running_relay(
        harness.url, publisher, lease=60, applications=applications, due_interval=1, retry=retry
    ) as relay:
        wait_until(lambda: relay.stats.submitted, 60)
        add(good, range(-5, 0))
        wait_until(lambda: relay.stats.sent == 5, 300, lambda: f"{relay.stats}")
    assert harness.scalar("SELECT MIN(id) FROM pillarbox_receipt") > count


CASES = [
    *((name, "mysql") for name in ("redis", "sqs", "database", "dramatiq")),
    *((name, "postgres") for name in ("sns", "database", "celery")),
]


@pytest.mark.parametrize(("target", "database_name"), CASES, indirect=True)
def test_thousand_rejected_events_do_not_block_other_keys(harness: RelayHarness, target: Target) -> None:
    publisher, build_message = target
    good = build_message("allowed")
    check_other_keys_are_published(harness, publisher, good._replace(headers="not JSON", payload=b"?"), good, 1_000)


@pytest.mark.parametrize(
    ("target", "database_name"), [*CASES, ("nats", "postgres"), ("rabbitmq", "postgres")], indirect=True
)
def test_events_that_break_the_connection_do_not_block_other_keys(harness: RelayHarness, target: Target) -> None:
    """Each failing event needs a new connection. Fifty are enough to begin nearly every partition with one."""
    publisher, build_message = target
    check_other_keys_are_published(harness, publisher, build_message(FORBIDDEN), build_message("allowed"), 50)


@pytest.mark.parametrize(("target", "database_name"), [("redis", "postgres")], indirect=True)
def test_thousand_broken_connections_do_not_block_other_keys(harness: RelayHarness, target: Target) -> None:
    publisher, build_message = target
    check_other_keys_are_published(harness, publisher, build_message(FORBIDDEN), build_message("allowed"), 1_000)
