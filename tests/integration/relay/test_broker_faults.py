"""Brokers that answer slowly, never, or after the lease, and outages with a backlog: nothing lost, nobody charged."""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

import pytest

from pillarbox.brokers.registry import make_publisher
from pillarbox.outbox.sql import insert
from pillarbox.relay import Relay
from pillarbox.relay.batch import Batch
from pillarbox.relay.sender import Sender
from pillarbox.testing.proxy import FaultProxy
from pillarbox_lab.conformance.store_harness import event
from services.process import ServiceError
from tests.crash.relay_harness import Lab
from tests.crash.relay_order import in_topic
from tests.integration.relay.working import relay, wrong
from tests.kafka_broker import kafka_broker
from tests.rabbitmq_broker import rabbit_broker
from tests.servers import unique
from tests.waiting import wait_until

LEASE = 3.0


class Place(NamedTuple):
    """A broker behind a proxy: its URL, where events go, and how to read all that arrived, by event id and key."""

    proxy: FaultProxy
    url: str
    destination: str
    routing_key: str | None
    arrived: Callable[[], list[tuple[str, str | None]]]


@pytest.fixture(params=["rabbitmq", pytest.param("kafka", marks=pytest.mark.long)])
def place(request: pytest.FixtureRequest) -> Iterator[Place]:
    with _rabbitmq(request) if request.param == "rabbitmq" else _kafka() as found:
        yield found


@contextmanager
def _rabbitmq(request: pytest.FixtureRequest) -> Iterator[Place]:
    with rabbit_broker(request.getfixturevalue("rabbitmq_url")) as broker:

        def arrived() -> list[tuple[str, str | None]]:
            return [(one.headers["id"], one.key) for one in broker.arrived()]

        yield Place(broker.proxy, broker.url, "", "events", arrived)


@contextmanager
def _kafka() -> Iterator[Place]:
    try:
        with kafka_broker() as broker:
            topic = broker.topic(unique("t"), 3)
            yield Place(broker.proxy, broker.url, topic, None, lambda: _in_topic(broker.direct, topic))
    except (FileNotFoundError, ServiceError) as error:  # no Java, or no jars and no way to get them
        if os.environ.get("PILLARBOX_REQUIRE_SERVICES") == "1":
            raise
        pytest.skip(f"no Kafka broker can be started here: {error}")


def _in_topic(bootstrap: str, topic: str) -> list[tuple[str, str | None]]:
    return [(one.event_id, one.key) for one in in_topic(bootstrap, topic)]


def backlog(lab: Lab, place: Place, count: int) -> None:
    """So many events of 200 keys, committed."""
    for start in range(0, count, 1_000):
        rows = [
            insert.build_row(event(key=f"k{n % 200}", destination=place.destination, routing_key=place.routing_key), ())
            for n in range(start, min(count, start + 1_000))
        ]
        with lab.world.engine.begin() as connection:
            insert.insert(connection, rows)


def judged(lab: Lab, place: Place) -> list[str]:
    """What is wrong with what arrived."""
    return wrong(lab, [event(event_id=event_id, key=key) for event_id, key in place.arrived()])


def charged(lab: Lab) -> int:
    """The most attempts that anything waiting has, and how much is dead."""
    return int(
        lab.one("SELECT COALESCE(MAX(attempts), 0) FROM outbox_ready")
        + lab.one("SELECT COALESCE(MAX(attempts), 0) FROM outbox_parked")
        + lab.one("SELECT COUNT(*) FROM outbox_parked WHERE state = 'DEAD'")
    )


@contextmanager
def at_work(lab: Lab, place: Place) -> Iterator[Relay]:
    with relay(lab.url, make_publisher(place.url, deadline=LEASE / 3), lease=LEASE, batch=500) as one:
        yield one


@pytest.mark.timeout(180)
@pytest.mark.parametrize("database_name", ["postgres", pytest.param("mysql", marks=pytest.mark.long)], indirect=True)
def test_a_broker_that_answers_after_the_lease_or_never_loses_nothing_and_keeps_the_order(
    lab: Lab, place: Place
) -> None:
    """Frozen for longer than a lease; deaf, so that what it took is not known; and gone."""
    with at_work(lab, place) as one:
        for fault in (place.proxy.freeze, place.proxy.drop_responses, place.proxy.refuse):
            backlog(lab, place, 500)
            sent = lab.sent()
            wait_until(lambda sent=sent: lab.sent() > sent, 30, "the beginning")
            fault()
            backlog(lab, place, 100)
            time.sleep(LEASE + 0.5)  # not for a result: so long the broker is away
            place.proxy.heal()
            wait_until(lambda: lab.waiting() == 0, 40, f"the end of it, {one.stats}")
    assert judged(lab, place) == []


@pytest.mark.timeout(240)
@pytest.mark.parametrize(
    ("count", "seconds"), [(6_000, 4.0), pytest.param(20_000, 10.0, marks=pytest.mark.long)], ids=["small", "large"]
)
@pytest.mark.parametrize("database_name", ["postgres", pytest.param("mysql", marks=pytest.mark.long)], indirect=True)
def test_after_an_outage_the_backlog_goes_out_in_full_batches_and_no_attempt_is_counted(
    lab: Lab, place: Place, count: int, seconds: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    batch_sizes: list[int] = []
    submit = Sender.submit

    def record_size(sender: Sender, batch: Batch) -> None:
        batch_sizes.append(len(batch.deliveries))
        submit(sender, batch)

    monkeypatch.setattr(Sender, "submit", record_size)
    backlog(lab, place, count // 2)
    with at_work(lab, place):
        wait_until(lambda: lab.sent() > count // 4, 60, "sending")
        place.proxy.refuse()
        backlog(lab, place, count - lab.waiting())
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            assert charged(lab) == 0
            time.sleep(0.2)
        batch_sizes.clear()
        place.proxy.heal()
        wait_until(lambda: lab.waiting() == 0, 60, "the end")
    assert sum(size for size in batch_sizes if size >= 100) > 0.8 * count, batch_sizes
    assert charged(lab) == 0
    assert judged(lab, place) == []
