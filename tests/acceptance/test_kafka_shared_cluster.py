"""Other teams' groups do not change the findings, and a slow query of Kafka delays no page, scrape or shutdown."""

import threading
from collections.abc import Iterator
from contextlib import closing

import psutil
import pytest
from confluent_kafka.admin import AdminClient
from starlette.testclient import TestClient

from pillarbox import Pillarbox
from pillarbox.brokers.kafka.child_process import query_in_child
from pillarbox.ops.dashboard import Dashboard, User
from pillarbox.ops.sql import consumer_health
from pillarbox.ops.status import subscriptions
from pillarbox.ops.status.diagnose import consumers
from services.access import unique
from services.waiting import wait_until
from tests.support.brokers.kafka import commit_offsets
from tests.support.cli.endpoints import HTTP_ON_ANY_PORT, get
from tests.support.cli.processes import Cli, Inline
from tests.support.cli.shop import Shop
from tests.support.deadlines import FOREVER
from tests.support.plugins.services_fixtures import MakeTopic
from tests.support.servers.kafka_broker import KafkaBroker
from tests.support.servers.kafka_requests import Api, KafkaProxy, Request

pytestmark = pytest.mark.services


@pytest.mark.long
def test_status_finds_a_dead_consumer_and_a_misspelled_topic_among_350_other_groups(
    running_kafka: KafkaBroker, sqlite_url: str, inline: Inline, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(subscriptions, "CACHE_SECONDS", 0.0)
    for module in (consumer_health, consumers):
        monkeypatch.setattr(module, "GRACE_SECONDS", 0.0)
    # On a busy machine, the query or one of its requests could time out, and the groups would not be checked.
    broker = f"kafka://{running_kafka.direct}?socket.timeout.ms=300000"
    monkeypatch.setattr(
        "pillarbox.brokers.kafka.subscriptions.query_in_child",
        lambda query, url, timeout: query_in_child(query, url, FOREVER),
    )

    admin = running_kafka.admin()
    orders, misspelled, unrelated = (running_kafka.topic(unique(name)) for name in ("orders", "ordres", "clicks"))
    shop = Shop.create(sqlite_url, broker)
    for topic in (orders, misspelled):
        shop.add_events(3, to=topic)
    assert inline.run("relay", "--until-empty", env=shop.env).code == 0

    warehouse = unique("warehouse")
    others = [unique("analytics") for _ in range(350)]
    running_kafka.wait_for_coordinator(orders)
    commit_offsets(admin, [warehouse], orders, 0)
    commit_offsets(admin, others, unrelated, 0)
    try:
        status = inline.run("status", "--json", env=shop.env).json
    finally:
        for future in admin.delete_consumer_groups([warehouse, *others]).values():
            future.result(60)

    reported = {
        (finding["cause"], finding["subject"]) for finding in status["findings"] if finding["cause"] != "no-relay"
    }
    assert reported == {("consumer-down", warehouse), ("destination-unconsumed", misspelled)}, status["not_checked"]


class StalledQuery:
    """An outbox whose topic has a stopped group. Kafka returns no offsets until `released` is set."""

    def __init__(self, admin: AdminClient, topic: str, database: str) -> None:
        self.group = unique("warehouse")
        self.waiting = threading.Event()
        self.released = threading.Event()
        self.proxy = KafkaProxy(admin)
        self.proxy.on_request = self._stall
        self.shop = Shop.create(database, self.proxy.url)
        self.shop.add_events(3, to=topic)
        commit_offsets(admin, [self.group], topic, 0)

    def _stall(self, request: Request) -> bytes:
        if request.api_key == Api.OFFSET_FETCH:
            self.waiting.set()
            self.released.wait(FOREVER)
        return request.forward()


@pytest.fixture
def stalled(kafka_admin: AdminClient, make_topic: MakeTopic, sqlite_url: str) -> Iterator[StalledQuery]:
    stalled = StalledQuery(kafka_admin, make_topic(1), sqlite_url)
    yield stalled
    stalled.released.set()
    stalled.proxy.close()


@pytest.mark.long
def test_dashboard_does_not_wait_for_a_slow_query_and_shows_its_result_later(stalled: StalledQuery) -> None:
    box = Pillarbox(stalled.shop.database, broker=stalled.shop.broker)
    with closing(Dashboard(box, login=lambda _: User("ann", "operator"), secret="s" * 16)) as dashboard:
        client = TestClient(dashboard)
        # This form waits for the status. A query that had ended would report its own timeout instead.
        assert client.get("/ack", params={"cause": "no-relay"}).status_code == 200
        wait_until(lambda: "the broker has not answered yet" in client.get("/consumers").text)

        stalled.released.set()
        wait_until(lambda: stalled.group in client.get("/consumers").text)


@pytest.mark.long
def test_slow_query_delays_no_probe_scrape_or_shutdown(stalled: StalledQuery, cli: Cli) -> None:
    with cli.started("relay", *HTTP_ON_ANY_PORT, env=stalled.shop.env) as relay:
        relay.until(lambda: get(relay, "/metrics") and stalled.waiting.is_set())
        (query,) = psutil.Process(relay.process.pid).children()
        query.suspend()  # Now only the relay's deadline can end it.

        assert [get(relay, path)[0] for path in ("/health", "/ready", "/metrics")] == [200, 200, 200]
        relay.process.terminate()
        assert relay.process.wait(60) == 0

        query.resume()  # This would fail if the relay had waited for its deadline, and killed the query.

    wait_until(lambda: not query.is_running() or query.status() == psutil.STATUS_ZOMBIE)
