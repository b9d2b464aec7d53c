"""Slow or unresponsive brokers and outages with a backlog lose no events and count no attempts."""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import NamedTuple

import pytest
from confluent_kafka.admin import AdminClient

from pillarbox.core.outbox.sql import insert
from pillarbox.core.relay import Relay
from pillarbox.core.relay.batch import Batch
from pillarbox.core.relay.sender import Sender
from pillarbox.ops.status.monitor import Monitor
from pillarbox_lab.brokers import make_publisher
from pillarbox_lab.proxy import FaultProxy
from services.access import bootstrap_of, unique
from services.process import ServiceError
from services.waiting import wait_until
from tests.support.relay.order import in_topic
from tests.support.relay.outbox_forms import OutboxForm
from tests.support.relay.process_harness import RelayHarness
from tests.support.relay.running import find_delivery_problems, running_relay
from tests.support.servers.kafka_broker import kafka_broker
from tests.support.servers.kafka_requests import KafkaProxy, remove_offset
from tests.support.servers.rabbitmq_broker import rabbit_broker
from tests.support.store.harness import event

LEASE = 3.0


class ProxiedBroker(NamedTuple):
    """A broker behind a fault proxy. ``arrived`` returns the event ID and key of every message that it received."""

    proxy: FaultProxy
    url: str
    destination: str
    routing_key: str | None
    arrived: Callable[[], list[tuple[str, str | None]]]


@pytest.fixture(params=["rabbitmq", pytest.param("kafka", marks=pytest.mark.long)])
def proxied(request: pytest.FixtureRequest) -> Iterator[ProxiedBroker]:
    with _rabbitmq(request) if request.param == "rabbitmq" else _kafka() as broker:
        yield broker


@pytest.fixture(params=["only-events", "events-after-a-task"])
def form(request: pytest.FixtureRequest) -> OutboxForm:
    """These brokers are for events. ``test_task_brokers.py`` has the faults of the brokers for tasks."""
    return OutboxForm(request.param)


@contextmanager
def _rabbitmq(request: pytest.FixtureRequest) -> Iterator[ProxiedBroker]:
    with rabbit_broker(request.getfixturevalue("rabbitmq_url")) as broker:

        def arrived() -> list[tuple[str, str | None]]:
            return [(message.headers["id"], message.key) for message in broker.arrived()]

        yield ProxiedBroker(broker.proxy, broker.url, "", "events", arrived)


@contextmanager
def _kafka() -> Iterator[ProxiedBroker]:
    try:
        with kafka_broker() as broker:
            topic = broker.topic(unique("t"), 3)
            yield ProxiedBroker(broker.proxy, broker.url, topic, None, lambda: _in_topic(broker.direct, topic))
    except (FileNotFoundError, ServiceError) as error:  # no Java, or no jars and no way to get them
        if os.environ.get("PILLARBOX_REQUIRE_SERVICES") == "1":
            raise
        pytest.skip(f"no Kafka broker can be started here: {error}")


def _in_topic(bootstrap: str, topic: str) -> list[tuple[str, str | None]]:
    return [(message.event_id, message.key) for message in in_topic(bootstrap, topic)]


def add_backlog(harness: RelayHarness, proxied: ProxiedBroker, count: int) -> None:
    """Commit ``count`` events, spread over 200 keys."""
    for start in range(0, count, 1_000):
        rows = [
            insert.build_row(
                event(key=f"k{n % 200}", destination=proxied.destination, routing_key=proxied.routing_key), ()
            )
            for n in range(start, min(count, start + 1_000))
        ]
        with harness.database.engine.begin() as connection:
            insert.insert(connection, rows)


def delivery_problems(harness: RelayHarness, proxied: ProxiedBroker) -> list[str]:
    """Describe the lost events, dead letters and ordering errors."""
    return find_delivery_problems(harness, [event(event_id=event_id, key=key) for event_id, key in proxied.arrived()])


def counted_failures(harness: RelayHarness) -> int:
    """Return 0 if no event has a counted attempt and there are no dead letters."""
    return int(
        harness.scalar("SELECT COALESCE(MAX(attempts), 0) FROM pillarbox_ready")
        + harness.scalar("SELECT COALESCE(MAX(attempts), 0) FROM pillarbox_parked")
        + harness.scalar("SELECT COUNT(*) FROM pillarbox_parked WHERE state = 'DEAD'")
    )


@contextmanager
def relay_through_proxy(
    harness: RelayHarness, proxied: ProxiedBroker, form: OutboxForm, lease: float = LEASE
) -> Iterator[Relay]:
    publisher = make_publisher(proxied.url, timeout=lease / 3)
    with running_relay(harness.url, publisher, lease=lease, form=form, batch=500) as active_relay:
        yield active_relay


@pytest.mark.timeout(180)
@pytest.mark.parametrize("database_name", ["postgres", "mysql"], indirect=True)
@pytest.mark.long
def test_broker_that_responds_late_or_never_loses_no_events_and_keeps_their_order(
    harness: RelayHarness, proxied: ProxiedBroker, form: OutboxForm
) -> None:
    """The broker freezes for longer than a lease, then its responses are dropped, then it refuses connections."""
    with relay_through_proxy(harness, proxied, form) as active_relay:
        for fault in (proxied.proxy.freeze, proxied.proxy.drop_responses, proxied.proxy.refuse):
            add_backlog(harness, proxied, 500)
            sent = harness.sent()
            wait_until(lambda sent=sent: harness.sent() > sent, 30, "the first events to be published")
            fault()
            add_backlog(harness, proxied, 100)
            time.sleep(LEASE + 0.5)  # the duration of the fault
            proxied.proxy.heal()
            wait_until(lambda: harness.waiting() == 0, 40, f"all events to be published, {active_relay.stats}")
    assert delivery_problems(harness, proxied) == []


@pytest.mark.timeout(240)
@pytest.mark.parametrize(("count", "seconds"), [(6_000, 12.0), (20_000, 30.0)], ids=["small", "large"])
@pytest.mark.parametrize("database_name", ["postgres", "mysql"], indirect=True)
@pytest.mark.long
def test_backlog_is_published_in_full_batches_after_an_outage_and_no_attempt_is_counted(
    harness: RelayHarness,
    proxied: ProxiedBroker,
    form: OutboxForm,
    count: int,
    seconds: float,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    batch_sizes: list[int] = []
    submit = Sender.submit

    def record_size(sender: Sender, batch: Batch) -> None:
        batch_sizes.append(len(batch.deliveries))
        submit(sender, batch)

    monkeypatch.setattr(Sender, "submit", record_size)
    add_backlog(harness, proxied, count // 2)
    # A publish that times out on a working broker does count as an attempt. A new Kafka producer can need a second
    # for its first batch, so the timeout must be well above that.
    with relay_through_proxy(harness, proxied, form, lease=3 * LEASE) as active_relay:
        wait_until(lambda: harness.sent() > count // 4, 60, "sending")
        proxied.proxy.refuse()
        add_backlog(harness, proxied, count - harness.waiting())
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            assert counted_failures(harness) == 0
            time.sleep(0.2)
        assert active_relay.stats.outages > 0
        batch_sizes.clear()
        proxied.proxy.heal()
        wait_until(lambda: harness.waiting() == 0, 60, "all events to be published")
    assert sum(size for size in batch_sizes if size >= 100) > 0.8 * count, batch_sizes
    assert counted_failures(harness) == 0
    assert delivery_problems(harness, proxied) == []


@pytest.mark.parametrize("database_name", ["mysql"], indirect=True)
@pytest.mark.long
def test_kafka_that_returns_no_offsets_is_an_outage_that_the_log_and_the_status_explain(
    harness: RelayHarness,
    kafka_url: str,
    kafka_admin: AdminClient,
    make_topic: Callable[..., str],
    caplog: pytest.LogCaptureFixture,
) -> None:
    topic = make_topic(1)
    rows = [insert.build_row(event(key=f"k{n % 5}", destination=topic), ()) for n in range(20)]
    with harness.database.engine.begin() as connection:
        insert.insert(connection, rows)

    def read_evidence() -> str:
        findings = Monitor(harness.database.engine).status().findings
        return str([finding.evidence for finding in findings if finding.cause == "broker-unavailable"])

    with closing(KafkaProxy(kafka_admin)) as proxy:
        proxy.on_produce = remove_offset
        with running_relay(harness.url, make_publisher(proxy.url, timeout=20)):
            wait_until(lambda: "use a server or proxy that returns offsets" in read_evidence())
            assert "Kafka returned no offset" in caplog.text
            assert harness.scalar("SELECT COUNT(*) FROM pillarbox_receipt") == 0
            assert counted_failures(harness) == 0

            proxy.on_produce = lambda request, forward: forward()
            wait_until(lambda: harness.scalar("SELECT COUNT(*) FROM pillarbox_receipt") == len(rows))

    arrived = [event(event_id=event_id, key=key) for event_id, key in _in_topic(bootstrap_of(kafka_url), topic)]
    assert find_delivery_problems(harness, arrived) == []
