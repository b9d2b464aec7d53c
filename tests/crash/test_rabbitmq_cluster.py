"""The leader of a three-node quorum queue is killed while a publisher and a consumer are running."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing
from itertools import pairwise

import pika
import pytest
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

from pillarbox import Consumer, ConsumerSettings, Received
from pillarbox.events.destination import Exchange
from pillarbox_lab.brokers import open_publisher
from services.rabbitmq import AMQP
from services.waiting import wait_until
from tests.support.brokers.publisher_pump import OrderedPump
from tests.support.consumer.shared_database import shared_database
from tests.support.servers.rabbitmq_cluster import Cluster, rabbitmq_cluster
from tests.support.servers.rabbitmq_management import without_limit_check

pytestmark = [pytest.mark.services, pytest.mark.long, pytest.mark.timeout(400)]

QUEUE = "events"


@pytest.fixture
def engine(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, "postgres", tmp_path_factory) as engine:
        with engine.begin() as connection:
            connection.execute(
                text("CREATE TABLE seen (seq serial, event_id varchar(100), event_key varchar(50), n integer)")
            )
        yield engine


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    with rabbitmq_cluster() as cluster:
        # The nodes share a host, so their management APIs cannot have the default port.
        apis = {node.layout.port(AMQP): node.management for node in cluster.nodes}
        monkeypatch.setattr("pillarbox.brokers.rabbitmq.management_api._default_address", lambda node: apis[node.port])
        yield cluster


def declare(cluster: Cluster, *, single_active: bool) -> None:
    url = f"amqp://guest:guest@{cluster.nodes[0].host}/"
    with closing(pika.BlockingConnection(pika.URLParameters(url))) as connection:
        arguments: dict[str, object] = {"x-queue-type": "quorum", "x-quorum-initial-group-size": 3}
        if single_active:
            arguments["x-single-active-consumer"] = True
        connection.channel().queue_declare(QUEUE, durable=True, arguments=arguments)
    wait_until(lambda: cluster.online(QUEUE) == 3, interval=0.1)


@pytest.mark.parametrize("single_active", [True, False], ids=["single-active", "leased"])
def test_killing_the_leader_loses_nothing_and_recovery_takes_seconds(
    cluster: Cluster, engine: Engine, single_active: bool
) -> None:
    """Kill two leaders in turn, so that the publisher and the consumer also lose the node they are connected to."""
    declare(cluster, single_active=single_active)
    url = without_limit_check(cluster.url)
    consumer = Consumer(
        "stock", database=engine, broker=url, sources=[f"queue:{QUEUE}"], settings=ConsumerSettings(workers=2)
    )

    @consumer.on("thing.happened")
    def handle(event: Received[bytes], session: Session) -> None:
        statement = text("INSERT INTO seen (event_id, event_key, n) VALUES (:id, :key, :n)")
        session.execute(statement, {"id": event.id, "key": event.key, "n": int(event.payload)})

    gaps: list[float] = []
    with (
        consumer.start(60) as running,
        closing(open_publisher(cluster.url, timeout=10)) as publisher,
    ):
        with OrderedPump(publisher, Exchange("", QUEUE), size=100, keys=8, pause=0.3) as pump:
            for survivor in (cluster.nodes[2], cluster.nodes[0]):
                leader = cluster.leader_of(QUEUE, asked=survivor)
                if leader is survivor:
                    survivor = cluster.others(leader)[0]
                running.wait_until(lambda: consumer.stats.applied, 60)
                applied = consumer.stats.applied
                killed_at = time.monotonic()
                leader.process.kill()
                pump.wait_for_confirms(100)
                gaps.append(time.monotonic() - killed_at)
                running.wait_until(lambda before=applied: consumer.stats.applied > before + 100, 60)
                assert cluster.leader_of(QUEUE, asked=survivor) is not leader
                leader.start()
                pump.wait_for_confirms(300)
                wait_until(lambda: cluster.online(QUEUE) == 3, interval=0.1)
        # The backlog grows with the time that the nodes took to restart, so the timeout is for each 100 events.
        for count in (*range(consumer.stats.applied, len(pump.sent), 100), len(pump.sent)):
            running.wait_until(lambda count=count: consumer.stats.applied >= count, 60)
    with engine.connect() as connection:
        rows = connection.execute(text("SELECT event_id, event_key, n FROM seen ORDER BY seq")).all()
    assert sorted(row[0] for row in rows) == sorted(message.event_id for message in pump.sent), "lost or applied twice"
    by_key: dict[str, list[int]] = defaultdict(list)
    for _, key, number in rows:
        by_key[key].append(number)
    out_of_order = sum(later < earlier for numbers in by_key.values() for earlier, later in pairwise(numbers))
    assert out_of_order == 0
    assert consumer.stats.dead == 0
    print(
        f"{len(pump.sent)} events, {consumer.stats.duplicates} duplicates, "
        f"outcomes {dict(pump.outcomes)}, 100 confirms after the kill in {[round(gap, 2) for gap in gaps]} s, "
        f"consumer lost its broker {consumer.stats.broker_errors} times, "
        f"{out_of_order} ordering violations in {len(by_key)} keys"
    )
