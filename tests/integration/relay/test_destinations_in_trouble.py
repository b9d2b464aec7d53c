"""What is wrong with a destination is no event's fault: they wait, uncharged, and go when somebody has mended it."""

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import NamedTuple

import pytest

from pillarbox.brokers.registry import make_publisher
from pillarbox.ops.status import Monitor
from pillarbox.outbox.sql import insert
from pillarbox_lab.conformance.store_harness import event
from tests.crash.relay_harness import Lab
from tests.crash.relay_order import in_topic
from tests.integration.relay.working import relay, wrong
from tests.kafka_broker import PASSWORD, KafkaBroker
from tests.nats_server import Streams
from tests.rabbitmq_broker import rabbit_broker
from tests.servers import unique
from tests.waiting import wait_until

pytestmark = pytest.mark.services


class Place(NamedTuple):
    """A destination to be broken and mended. ``says``: a word of the complaint. ``arrived``: event ids and keys."""

    url: str
    destination: str
    routing_key: str | None
    says: str
    harm: Callable[[], object]
    mend: Callable[[], object]
    arrived: Callable[[], list[tuple[str, str | None]]]


@contextmanager
def kafka_without_rights(request: pytest.FixtureRequest) -> Iterator[Place]:
    broker: KafkaBroker = request.getfixturevalue("lone_kafka")
    topic, other = broker.topic(unique("t"), 3), broker.topic(unique("t"))

    def harm() -> None:
        broker.allow_nothing()
        broker.allow_alice(other)

    broker.allow_alice(topic)
    yield Place(
        f"kafka://alice:{PASSWORD}@{broker.sasl_address}?security.protocol=SASL_PLAINTEXT",
        topic, None, "authori", harm, lambda: broker.allow_alice(topic),
        lambda: [(one.event_id, one.key) for one in in_topic(broker.direct, topic)],
    )  # fmt: skip


@contextmanager
def kafka_that_refuses_the_relays_clock(request: pytest.FixtureRequest) -> Iterator[Place]:
    broker: KafkaBroker = request.getfixturevalue("lone_kafka")
    topic = broker.topic(unique("t"), 1)

    def oldest(milliseconds: int) -> None:
        broker.configure(topic, message_timestamp_before_max_ms=str(milliseconds))

    yield Place(
        broker.url, topic, None, "clock", lambda: oldest(0), lambda: oldest(3_600_000),
        lambda: [(one.event_id, one.key) for one in in_topic(broker.direct, topic)],
    )  # fmt: skip


@contextmanager
def rabbitmq_without_the_queue(request: pytest.FixtureRequest) -> Iterator[Place]:
    with rabbit_broker(request.getfixturevalue("rabbitmq_url")) as broker:
        before: list[tuple[str, str | None]] = []

        def arrived() -> list[tuple[str, str | None]]:
            return before + [(one.headers["id"], one.key) for one in broker.arrived()]

        def harm() -> None:
            before.extend(arrived())
            broker.channel.queue_delete("events")

        yield Place(
            broker.direct, "", "events", "unroutable", harm,
            lambda: broker.channel.queue_declare("events", durable=True), arrived,
        )  # fmt: skip


@contextmanager
def nats_without_the_stream(request: pytest.FixtureRequest) -> Iterator[Place]:
    with closing(Streams(request.getfixturevalue("nats_url"))) as streams:
        name = streams.make()
        before: list[tuple[str, str | None]] = []

        def arrived() -> list[tuple[str, str | None]]:
            return before + [(one.headers["id"], one.key) for one in streams.messages(name)]

        def harm() -> None:
            before.extend(arrived())
            streams.delete(name)

        yield Place(streams.url, name, None, "no stream", harm, lambda: streams.make(name=name), arrived)


@pytest.mark.parametrize("database_name", ["postgres"], indirect=True)
@pytest.mark.parametrize(
    "broken",
    [
        kafka_without_rights,
        kafka_that_refuses_the_relays_clock,
        rabbitmq_without_the_queue,
        nats_without_the_stream,
    ],
)
def test_a_destination_that_refuses_everything_costs_no_event(
    lab: Lab, broken: Callable[[pytest.FixtureRequest], Iterator[Place]], request: pytest.FixtureRequest
) -> None:
    with broken(request) as place:  # type: ignore[attr-defined]  # a context manager

        def add(count: int) -> None:
            rows = [event(key=f"k{n % 40}", destination=place.destination, routing_key=place.routing_key)
                    for n in range(count)]  # fmt: skip
            with lab.world.engine.begin() as connection:
                insert.insert(connection, [insert.build_row(one, ()) for one in rows])

        with relay(lab.url, make_publisher(place.url, deadline=5), lease=15.0, broker_deadline=5.0) as one:
            add(80)
            wait_until(lambda: lab.sent() == 80, 30, "the beginning")
            place.harm()
            add(80)
            wait_until(lambda: one.stats.outages and one.stats.retried > 3, 40, f"the trouble, {one.stats}")
            (trouble,) = [it for it in Monitor(lab.world.engine).status().findings if it.subject == place.destination]
            assert place.says in trouble.evidence[0].lower()
            causes = {"authori": "access-denied", "clock": "destination-rejects"}
            assert trouble.cause == causes.get(place.says, "destination-missing")
            assert lab.one("SELECT MAX(attempts) FROM outbox_parked") == 0
            place.mend()
            wait_until(lambda: lab.waiting() == 0, 40, f"the end, {one.stats}")
        found = [event(event_id=event_id, key=key) for event_id, key in place.arrived()]
    assert one.stats.dead == 0
    assert wrong(lab, found) == []
