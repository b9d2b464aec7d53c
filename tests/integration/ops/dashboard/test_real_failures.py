"""The dashboard after rejections by a real broker, and after a restart of the database."""

import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from uuid import uuid4

import confluent_kafka
import pika
import pytest
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource

from pillarbox import Event, Outbox, RelaySettings, RetryPolicy, relay_for
from services.own_postgres import own_postgres
from services.waiting import wait_until
from tests.support.cli.processes import Inline
from tests.support.cli.shop import Shop
from tests.support.deadlines import FOREVER
from tests.support.ops.dashboard import DashboardHarness
from tests.support.relay_intervals import with_intervals

pytestmark = [pytest.mark.services, pytest.mark.matrix("each_combination")]


@dataclass
class Broker:
    """A broker that rejects large messages to ``strict`` with ``error`` until ``repair``, and accepts all to ``other``.

    ``read`` returns the bodies that a destination has received.
    """

    url: str
    strict: str
    other: str
    error: str
    repair: Callable[[], None]
    read: Callable[[str], list[bytes]]


@pytest.fixture
def kafka(request: pytest.FixtureRequest, kafka_url: str) -> Broker:
    admin, make_topic = request.getfixturevalue("kafka_admin"), request.getfixturevalue("make_topic")
    strict = make_topic(1, max_message_bytes="2000")

    def repair() -> None:
        limit = ConfigEntry("max.message.bytes", "1000000", incremental_operation=AlterConfigOpType.SET)
        resource = ConfigResource("topic", strict, incremental_configs=[limit])
        admin.incremental_alter_configs([resource])[resource].result(30)
        wait_until(lambda: admin.describe_configs([resource])[resource].result(30)[limit.name].value == limit.value)

    def read(topic: str) -> list[bytes]:
        settings = {"bootstrap.servers": kafka_url.removeprefix("kafka://"), "group.id": f"{topic}-reader"}
        with closing(confluent_kafka.Consumer(settings | {"enable.auto.commit": False})) as consumer:
            partition = confluent_kafka.TopicPartition(topic, 0, 0)
            _, end = consumer.get_watermark_offsets(partition, timeout=30)
            consumer.assign([partition])
            return [record.value() for record in consumer.consume(end, timeout=30)]

    return Broker(kafka_url, strict, make_topic(1), "too large", repair, read)


@pytest.fixture
def rabbitmq(rabbitmq_url: str) -> Iterator[Broker]:
    with pika.BlockingConnection(pika.URLParameters(rabbitmq_url)) as connection:
        channel = connection.channel()

        def declare(name: str, **arguments: object) -> None:
            channel.exchange_declare(name, "topic", durable=True)
            channel.queue_delete(name)
            channel.queue_declare(name, durable=True, arguments=arguments)
            channel.queue_bind(name, name, "#")

        def read(queue: str) -> list[bytes]:
            return list(iter(lambda: channel.basic_get(queue, auto_ack=True)[2], None))

        declare("strict", **{"x-max-length-bytes": 2_000, "x-overflow": "reject-publish"})
        declare("other")
        yield Broker(rabbitmq_url, "strict", "other", "(nack)", lambda: declare("strict"), read)


@pytest.mark.matrix("once")
@pytest.mark.parametrize("action", ["replay", "discard", "redirect"])
@pytest.mark.parametrize("name", [pytest.param("kafka", marks=pytest.mark.kafka), "rabbitmq"])
def test_a_rejected_event_is_repaired_and_the_broker_has_what_the_dashboard_says(
    request: pytest.FixtureRequest,
    dashboard: DashboardHarness,
    inline: Inline,
    monkeypatch: pytest.MonkeyPatch,
    name: str,
    action: str,
) -> None:
    # RabbitMQ's rejection counts as an outage, so the relay could send the event by itself, before the replay.
    for delay in ("outages.MIN_PROBE_DELAY", "outages.MAX_PROBE_DELAY", "retries.MAX_PROBE_DELAY"):
        monkeypatch.setattr(f"pillarbox.core.relay.{delay}", FOREVER)

    broker = request.getfixturevalue(name)
    shop = Shop(dashboard.shop.database, broker.url)
    settings = RelaySettings(poll_max=0.05, retry=RetryPolicy(base=FOREVER, cap=FOREVER, jitter=False))

    def add(n: int, padding: str = "") -> str:
        with dashboard.engine.begin() as connection:
            return str(Outbox().add(connection, Event([n, padding], type="t", key="a"), to=broker.strict).id)

    rejected = add(1, "".join(uuid4().hex for _ in range(500)))  # It is still too large after compression.
    with with_intervals(relay_for(shop.database, shop.broker, settings), due_interval=0.05).running():
        wait_until(lambda: dashboard.states().keys() & {"DEAD", "RETRY"})
        add(2)
        wait_until(lambda: "HELD" in dashboard.states())
        page = dashboard.open("failures").assert_text("1 failed event", broker.error)

        if action == "replay":
            broker.repair()
            page.click("Replay…").assert_text("1 event of 1 key").send().assert_text("the broker confirmed it")
        elif action == "discard":
            page.click("Discard…").assert_text("will be published without").send(number="1")
        else:
            assert inline.run("redirect", broker.strict, broker.other, "--yes", env=shop.env).code == 0
        wait_until(lambda: dashboard.states().keys() <= {"SENT", "DISCARDED"})

    received = broker.read(broker.other if action == "redirect" else broker.strict)
    assert [json.loads(body)[0] for body in received] == ([2] if action == "discard" else [1, 2])
    page.go("failures").assert_text("No failed events")
    page.go(f"event?id={rejected}").assert_text(f"{action}ed")
    assert page.go("log").text.count(f"{action.capitalize()}ed ") == 1


@pytest.mark.long
def test_the_overview_reports_a_stopped_database_and_nothing_after_its_restart(dashboard: DashboardHarness) -> None:
    with own_postgres() as server, ExitStack() as stack:
        dashboard = DashboardHarness(Shop.create(server.url, f"database+{server.url}"), stack)
        stack.enter_context(dashboard.relay().running())
        stock = stack.enter_context(dashboard.consumer().start(60))
        dashboard.add("before")
        page = dashboard.open()
        wait_until(lambda: "No problems found" in page.go("now").text, interval=0.5)

        server.stop()
        down = page.go("now").assert_text("The database is unavailable")
        assert 'class="fresh failed"' in down.response.text
        assert not [claim for claim in ("No problems", "no action is needed", "--inbox") if claim in down.text]

        server.start()
        dashboard.engine.dispose()
        dashboard.add("after")

        def has_recovered() -> bool:
            text = page.go("now").text
            assert "another environment" not in text
            return stock.stats.applied == 2 and "No problems found" in text

        wait_until(has_recovered, 60, interval=0.5)
