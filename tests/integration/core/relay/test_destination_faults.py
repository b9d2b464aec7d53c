"""While a destination is misconfigured, its events wait without using attempts. They are published once it is fixed."""

import os
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import pytest

from pillarbox.core.outbox.sql import insert
from pillarbox.ops.status.monitor import Monitor
from pillarbox.support.config.retry import RetryPolicy
from pillarbox_lab.brokers import make_publisher
from services.access import unique
from services.waiting import wait_until
from tests.support.relay.order import in_topic
from tests.support.relay.process_harness import RelayHarness
from tests.support.relay.running import find_delivery_problems, running_relay
from tests.support.servers.kafka_broker import PASSWORD, KafkaBroker
from tests.support.servers.nats_server import Streams
from tests.support.servers.rabbitmq_broker import rabbit_broker
from tests.support.store.harness import event

pytestmark = pytest.mark.services


class FaultyDestination(NamedTuple):
    """A destination that a test can break and repair.

    Attributes:
        error_text: A part of the expected error message.
        arrived: Returns the event ID and key of every message that the destination received.
    """

    url: str
    destination: str
    routing_key: str | None
    error_text: str
    break_it: Callable[[], object]
    repair: Callable[[], object]
    arrived: Callable[[], list[tuple[str, str | None]]]


@contextmanager
def kafka_without_permissions(request: pytest.FixtureRequest) -> Iterator[FaultyDestination]:
    broker: KafkaBroker = request.getfixturevalue("proxied_kafka")
    topic, other = broker.topic(unique("t"), 3), broker.topic(unique("t"))

    def break_it() -> None:
        broker.allow_nothing()
        broker.allow_alice(other)

    broker.allow_alice(topic)
    yield FaultyDestination(
        f"kafka://alice:{PASSWORD}@{broker.sasl_address}?security.protocol=SASL_PLAINTEXT",
        topic, None, "authori", break_it, lambda: broker.allow_alice(topic),
        lambda: [(message.event_id, message.key) for message in in_topic(broker.direct, topic)],
    )  # fmt: skip


@contextmanager
def kafka_that_rejects_the_timestamp(request: pytest.FixtureRequest) -> Iterator[FaultyDestination]:
    broker: KafkaBroker = request.getfixturevalue("proxied_kafka")
    topic = broker.topic(unique("t"), 1)

    def set_max_age(milliseconds: int) -> None:
        broker.configure(topic, message_timestamp_before_max_ms=str(milliseconds))

    yield FaultyDestination(
        broker.url, topic, None, "clock", lambda: set_max_age(0), lambda: set_max_age(3_600_000),
        lambda: [(message.event_id, message.key) for message in in_topic(broker.direct, topic)],
    )  # fmt: skip


@contextmanager
def rabbitmq_without_the_queue(request: pytest.FixtureRequest) -> Iterator[FaultyDestination]:
    with rabbit_broker(request.getfixturevalue("rabbitmq_url")) as broker:
        before: list[tuple[str, str | None]] = []

        def arrived() -> list[tuple[str, str | None]]:
            return before + [(message.headers["id"], message.key) for message in broker.arrived()]

        def break_it() -> None:
            before.extend(arrived())
            broker.channel.queue_delete("events")

        yield FaultyDestination(
            broker.direct, "", "events", "unroutable", break_it,
            lambda: broker.channel.queue_declare("events", durable=True), arrived,
        )  # fmt: skip


@contextmanager
def nats_without_the_stream(request: pytest.FixtureRequest) -> Iterator[FaultyDestination]:
    with closing(Streams(request.getfixturevalue("nats_url"))) as streams:
        name = streams.make()
        before: list[tuple[str, str | None]] = []

        def arrived() -> list[tuple[str, str | None]]:
            return before + [(message.headers["id"], message.key) for message in streams.messages(name)]

        def break_it() -> None:
            before.extend(arrived())
            streams.delete(name)

        yield FaultyDestination(
            streams.url, name, None, "no stream", break_it, lambda: streams.make(name=name), arrived
        )


@pytest.mark.matrix("once")
@pytest.mark.parametrize("database_name", ["postgres"], indirect=True)
@pytest.mark.parametrize(
    "broken",
    [
        pytest.param(kafka_without_permissions, marks=pytest.mark.own_kafka),
        pytest.param(kafka_that_rejects_the_timestamp, marks=[pytest.mark.own_kafka, pytest.mark.long]),
        rabbitmq_without_the_queue,
        nats_without_the_stream,
    ],
)
def test_destination_that_rejects_everything_loses_no_events(
    harness: RelayHarness,
    broken: Callable[[pytest.FixtureRequest], Iterator[FaultyDestination]],
    request: pytest.FixtureRequest,
) -> None:
    with broken(request) as faulty:  # type: ignore[attr-defined]  # a context manager

        def add(count: int) -> None:
            rows = [event(key=f"k{n % 40}", destination=faulty.destination, routing_key=faulty.routing_key)
                    for n in range(count)]  # fmt: skip
            with harness.database.engine.begin() as connection:
                insert.insert(connection, [insert.build_row(message, ()) for message in rows])

        with running_relay(
            harness.url, make_publisher(faulty.url, timeout=5), lease=15.0, broker_timeout=5.0
        ) as active_relay:
            add(80)
            wait_until(lambda: harness.sent() == 80, 30, "the first events to be published")
            faulty.break_it()
            add(80)
            wait_until(
                lambda: active_relay.stats.outages and active_relay.stats.retried > 3,
                40,
                f"the outage, {active_relay.stats}",
            )
            (reported,) = [
                finding
                for finding in Monitor(harness.database.engine).status().findings
                if finding.subject == faulty.destination
            ]
            assert faulty.error_text in reported.evidence[0].lower()
            causes = {"authori": "access-denied", "clock": "destination-rejects"}
            assert reported.cause == causes.get(faulty.error_text, "destination-missing")
            assert harness.scalar("SELECT MAX(attempts) FROM pillarbox_parked") == 0
            faulty.repair()
            wait_until(lambda: harness.waiting() == 0, 40, f"all events to be published, {active_relay.stats}")
        arrived = [event(event_id=event_id, key=key) for event_id, key in faulty.arrived()]
    assert active_relay.stats.dead == 0
    assert find_delivery_problems(harness, arrived) == []


@pytest.mark.long
@pytest.mark.timeout(200)
@pytest.mark.parametrize("database_name", ["postgres"], indirect=True)
def test_full_queue_causes_few_duplicates_in_the_other_queues(harness: RelayHarness, rabbitmq_url: str) -> None:
    with rabbit_broker(rabbitmq_url) as broker:
        broker.channel.queue_declare(
            "full", durable=True, arguments={"x-max-length": 0, "x-overflow": "reject-publish"}
        )
        for queue in ("full", "events"):
            broker.channel.queue_bind(queue, "amq.topic", "#")
        rows = [event(key=key, destination="amq.topic") for key in [*map(str, range(300))] * 2 + [None] * 300]
        with harness.database.engine.begin() as connection:
            insert.insert(connection, [insert.build_row(message, ()) for message in rows])
        with running_relay(harness.url, make_publisher(broker.direct, timeout=20), lease=60) as relay:
            # The first event to fail is a probe. By its seventh try, the other events would have had about as many.
            copies = Counter[str]()

            def count_tries_of_the_probe() -> int:
                copies.update(message.headers["id"] for message in broker.arrived())
                return max(copies.values(), default=0)

            wait_until(lambda: count_tries_of_the_probe() >= 7, 120, "the probes", interval=0.5)
            assert copies.total() - len(copies) < len(copies), "fewer duplicates than events"
            broker.channel.queue_delete("full")
            wait_until(lambda: harness.sent() == 900, 60, lambda: f"{relay.stats}")
    assert relay.stats.dead == 0


def test_cause_does_not_depend_on_a_routing_key_that_the_error_quotes(harness: RelayHarness, rabbitmq_url: str) -> None:
    with rabbit_broker(rabbitmq_url) as broker:
        message = event(destination="amq.topic", routing_key="payment.authorization_failed")
        with harness.database.engine.begin() as connection:
            insert.insert(connection, [insert.build_row(message, ())])
        with running_relay(harness.url, make_publisher(broker.direct, timeout=5)) as active_relay:
            wait_until(lambda: active_relay.stats.retried)
            findings = Monitor(harness.database.engine).status().findings
    assert [finding.cause for finding in findings if finding.subject == "amq.topic"] == ["destination-missing"]


@pytest.mark.matrix("once")
@pytest.mark.parametrize("database_name", ["postgres"], indirect=True)
@pytest.mark.parametrize("fixture", ["rabbitmq_url", "redis_url"])
def test_rejected_broker_password_is_reported_as_access_denied(
    harness: RelayHarness, fixture: str, request: pytest.FixtureRequest
) -> None:
    url = urlsplit(request.getfixturevalue(fixture))
    wrong_url = url._replace(netloc=f"nobody:wrong@{url.hostname}:{url.port}").geturl()
    with closing(make_publisher(wrong_url, timeout=5)) as publisher:
        (outcome,) = publisher.publish([event()])
    assert outcome.cause == "access-denied"
    with running_relay(harness.url, make_publisher(wrong_url, timeout=5)):
        monitor = Monitor(harness.database.engine)
        wait_until(lambda: "access-denied" in {finding.cause for finding in monitor.status().findings})


@contextmanager
def small_rabbitmq_queue(request: pytest.FixtureRequest) -> Iterator[tuple[str, str, str | None]]:
    with rabbit_broker(request.getfixturevalue("rabbitmq_url")) as broker:
        limit = {"x-max-length-bytes": 5_000, "x-overflow": "reject-publish"}
        broker.channel.queue_declare("small", durable=True, arguments=limit)
        yield broker.direct, "", "small"


@contextmanager
def small_nats_stream(request: pytest.FixtureRequest) -> Iterator[tuple[str, str, str | None]]:
    with closing(Streams(request.getfixturevalue("nats_url"))) as streams:
        yield streams.url, streams.make(max_bytes=5_000, discard="new"), None


@pytest.mark.parametrize("database_name", ["postgres"], indirect=True)
@pytest.mark.parametrize("small", [small_rabbitmq_queue, small_nats_stream])
def test_event_that_never_fits_into_its_destination_becomes_a_dead_letter(
    harness: RelayHarness, small: Any, request: pytest.FixtureRequest
) -> None:
    """The broker reports a full destination, although it has room for every other event."""
    with small(request) as (url, destination, routing_key):

        def add(key: str, size: int) -> None:
            message = event(key=key, destination=destination, routing_key=routing_key, payload=b"1" * size)
            with harness.database.engine.begin() as connection:
                insert.insert(connection, [insert.build_row(message, ())])

        with running_relay(
            harness.url, make_publisher(url, timeout=5), retry=RetryPolicy(base=1, cap=60, max_attempts=1)
        ) as relay:
            add("large", 10_000)
            wait_until(lambda: relay.stats.retried)
            add("small", 1)
            wait_until(lambda: (relay.stats.dead, relay.stats.sent) == (1, 1), 20, lambda: f"{relay.stats}")


@contextmanager
def small_kafka_topic(request: pytest.FixtureRequest) -> Iterator[tuple[str, str, str | None]]:
    yield request.getfixturevalue("kafka_url"), request.getfixturevalue("make_topic")(1, max_message_bytes="5000"), None


@contextmanager
def compacted_kafka_topic(request: pytest.FixtureRequest) -> Iterator[tuple[str, str, str | None]]:
    yield request.getfixturevalue("kafka_url"), request.getfixturevalue("make_topic")(1, cleanup_policy="compact"), None


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize("database_name", ["postgres"], indirect=True)
@pytest.mark.parametrize("strict", [small_rabbitmq_queue, small_nats_stream, small_kafka_topic, compacted_kafka_topic])
def test_thousand_failing_events_do_not_block_other_keys(
    harness: RelayHarness, strict: Any, request: pytest.FixtureRequest
) -> None:
    """The failing events are too large or, for the compacted topic, lack a key."""
    with strict(request) as (url, destination, routing_key):

        def add(keys: list[str | None], payload: bytes) -> None:
            rows = [event(key=key, destination=destination, routing_key=routing_key, payload=payload) for key in keys]
            with harness.database.engine.begin() as connection:
                insert.insert(connection, [insert.build_row(message, ()) for message in rows])

        add([None] * 1_000, os.urandom(6_000))
        with running_relay(harness.url, make_publisher(url, timeout=20), lease=60) as relay:
            wait_until(lambda: relay.stats.retried > 3, 100, lambda: f"{relay.stats}")
            add(list("abcde"), b"1")
            wait_until(lambda: relay.stats.sent == 5, 100, lambda: f"{relay.stats}")
