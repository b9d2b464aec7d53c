"""Health checks: an idle consumer detects an unavailable server, and a stuck consumer reports its lag."""

import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import httpx
import pika
import pytest
from sqlalchemy import Connection

from pillarbox import Consumer, ConsumerSettings, Received, relay_for
from pillarbox.cli.relay_group import RelayGroup
from pillarbox.core.consumer.consumer import runtime_of
from pillarbox.core.consumer.state import monitoring
from pillarbox.ops.telemetry import consumer as endpoints
from pillarbox.support.listen_address import ListenAddress
from pillarbox_lab.proxy import FaultProxy
from services.access import unique
from tests.support.cli.shop import Shop
from tests.support.servers.kafka_broker import KafkaBroker
from tests.support.servers.nats_server import Streams


@contextmanager
def proxied(url: str) -> Iterator[tuple[FaultProxy, str]]:
    with FaultProxy(urlsplit(url).hostname, urlsplit(url).port) as proxy:
        yield proxy, proxy.through(url)


def assert_not_ready_during_outage(proxy: FaultProxy, database: str, broker: str, source: str) -> None:
    cause = "database-unavailable" if urlsplit(database).port == proxy.port else "broker-unavailable"
    Shop.create(database, broker)
    consumer = Consumer("stock", database=database, broker=broker, sources=[source])

    @consumer.on("order.created")
    def reserve(event: Received) -> None: ...

    with (
        endpoints.serve_endpoints(ListenAddress("127.0.0.1", 0), RelayGroup([]), [runtime_of(consumer)]) as address,
        httpx.Client(base_url=f"http://{address}", trust_env=False, timeout=30) as http,
        consumer.start() as running,
    ):
        running.wait_until(lambda: http.get("/ready").status_code == 200, 50)
        proxy.refuse()
        proxy.cut()
        running.wait_until(lambda: http.get("/ready").status_code == 503, 50)
        running.wait_until(lambda: http.get("/ready").json()["consumers"][0]["cause"] == cause, 50)
        assert http.get("/health").status_code == 200
        proxy.heal()
        running.wait_until(lambda: http.get("/ready").status_code == 200, 50)


def test_not_ready_while_the_database_is_unavailable(
    postgres_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(endpoints, "PROBE_INTERVAL_SECONDS", 0.1)
    with proxied(postgres_url) as (proxy, url):
        assert_not_ready_during_outage(proxy, url, f"database+sqlite:///{tmp_path / 'log.db'}", "orders")


@pytest.mark.long
def test_not_ready_while_rabbitmq_is_unavailable(sqlite_url: str, rabbitmq_url: str) -> None:
    with pika.BlockingConnection(pika.URLParameters(rabbitmq_url)) as connection:
        connection.channel().queue_declare("orders", durable=True)
    with proxied(rabbitmq_url) as (proxy, url):
        assert_not_ready_during_outage(proxy, sqlite_url, url, "queue:orders")


@pytest.mark.long
def test_not_ready_while_nats_is_unavailable(sqlite_url: str, nats_url: str) -> None:
    with closing(Streams(nats_url)) as streams, proxied(nats_url) as (proxy, url):
        streams.make(subject := unique("t"))
        assert_not_ready_during_outage(proxy, sqlite_url, url, subject)


@pytest.mark.long
def test_not_ready_while_kafka_is_unavailable(sqlite_url: str, proxied_kafka: KafkaBroker) -> None:
    assert_not_ready_during_outage(proxied_kafka.proxy, sqlite_url, proxied_kafka.url, proxied_kafka.topic(unique("t")))


@pytest.mark.matrix("once")
@pytest.mark.parametrize("handler_timeout", [None, 0.1])
def test_hanging_transaction_shows_as_lag_and_fails_the_liveness_check_only_after_its_timeout(
    sqlite_url: str, handler_timeout: float | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, proceed = Shop.create(sqlite_url, f"database+sqlite:///{tmp_path / 'log.db'}"), threading.Event()
    entered = threading.Event()
    shop.add_events(1)
    shop.execute("UPDATE pillarbox_event SET occurred_at = '2020-01-01 00:00:00.000000'")
    relay_for(shop.database, shop.broker).run(until_empty=True)
    consumer = Consumer(
        "stock",
        database=shop.database,
        broker=shop.broker,
        sources=["orders"],
        settings=ConsumerSettings(handler_timeout=handler_timeout),
    )

    @consumer.on("order.created")
    def reserve(event: Received, connection: Connection) -> None:
        entered.set()
        proceed.wait(60)

    with consumer.start() as running:
        running.wait_until(lambda: consumer.health().details["lag_seconds"] > 86_400, 30)
        assert consumer.health().live
        assert entered.wait(30)
        monkeypatch.setattr(monitoring, "NOT_LIVE_AFTER_SECONDS", 1.0)
        state = runtime_of(consumer).loop_state
        if handler_timeout:
            running.wait_until(lambda: state().seconds_overdue > 1 and not consumer.health().live, 30)
        else:
            assert state().seconds_overdue == 0, "a handler without a timeout may run for hours"
        proceed.set()
        running.wait_until(lambda: consumer.health().live and not consumer.health().details["lag_seconds"], 30)
    assert consumer.health().problems == ("the consumer is not running",)
