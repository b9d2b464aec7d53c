"""An outbox records its broker, and a relay with a different broker does not publish."""

import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from confluent_kafka import Producer

from pillarbox import RelaySettings, install, relay_for
from pillarbox.brokers.database.sql.topics import Topics
from pillarbox.brokers.publishing import Publisher
from pillarbox.core.relay import Relay
from pillarbox.errors import BrokerMismatchError
from pillarbox.ops.sql import audit
from pillarbox.ops.status.monitor import Monitor, acknowledge
from pillarbox_lab.proxy import FaultProxy
from services.access import bootstrap_of
from services.waiting import wait_until
from tests.support.relay.outbox_harness import FAST_SETTINGS, OutboxHarness, findings, open_outbox_harness
from tests.support.relay.running import running
from tests.support.relay_intervals import with_intervals
from tests.support.servers.nats_server import Streams, own_nats

pytestmark = pytest.mark.matrix("each_case")


@pytest.fixture
def harness(sqlite_url: str) -> Iterator[OutboxHarness]:
    with open_outbox_harness(sqlite_url) as harness:
        yield harness


def make_relay(harness: OutboxHarness, broker: str | Publisher) -> Relay:
    relay = relay_for(harness.url, broker, RelaySettings(**FAST_SETTINGS), table_prefix=harness.prefix)
    return with_intervals(relay, due_interval=0.05, probe_interval=0.05)


def drain(harness: OutboxHarness, broker: str | Publisher) -> None:
    make_relay(harness, broker).run(until_empty=True)


def count_messages(path: Path) -> int:
    with Topics(f"database+sqlite:///{path}") as topics:
        return len(topics.records("orders"))


def add_to_many_partitions(harness: OutboxHarness) -> None:
    with harness.app.begin() as connection:
        for number in range(40):
            harness.add(key=f"key-{number}", on=connection)


@contextmanager
def proxy_for(url: str) -> Iterator[FaultProxy]:
    parts = urlsplit(url)
    with FaultProxy(parts.hostname, parts.port) as proxy:
        yield proxy


def check_refusal_and_switch(harness: OutboxHarness, folder: Path) -> None:
    """A second relay with another broker gets no events until the outbox is switched, and then gets all of them."""
    old_path, new_path = folder / "old.db", folder / "new.db"
    with running(make_relay(harness, f"database+sqlite:///{old_path}"), "old") as old:
        wait_until(lambda: old.stats.partitions == 16)
        with running(make_relay(harness, f"database+sqlite:///{new_path}"), "new") as new:
            wait_until(lambda: "wrong-broker" in findings(harness))
            (finding,) = (item for item in Monitor(harness.engine).status().findings if item.cause == "wrong-broker")
            assert not finding.commands  # `switch-broker` would stop the relay that works
            add_to_many_partitions(harness)
            wait_until(lambda: harness.states() == {"SENT": 40})
            assert (new.stats.acquired, new.health().ready, new.health().cause) == (0, False, "wrong-broker")

            options = [
                "--database",
                harness.url,
                "--table-prefix",
                harness.prefix,
                "--broker",
                f"database+sqlite:///{new_path}",
            ]
            command = [sys.executable, "-m", "pillarbox", "switch-broker", "--reason", "moving", "--by", "ada"]
            subprocess.run([*command, *options], check=True, timeout=60)
            wait_until(lambda: new.stats.partitions == 16)
            add_to_many_partitions(harness)
            wait_until(lambda: harness.states() == {"SENT": 80})
    assert (old.stats.sent, new.stats.sent) == (40, 40)
    assert (count_messages(old_path), count_messages(new_path)) == (40, 40)
    with harness.engine.connect() as connection:
        (entry,) = audit.read_outbox_entries(connection)
    assert (entry.action, entry.by, entry.reason) == ("switch-broker", "ada", "moving")
    assert str(new_path) in entry.subject
    assert str(old_path) in entry.detail


@pytest.mark.parametrize("database_name", ["sqlite", "postgres", "mysql"], indirect=True)
def test_a_relay_with_another_broker_publishes_nothing_until_the_outbox_is_switched(
    database_url: str, tmp_path: Path
) -> None:
    with open_outbox_harness(database_url, prefix="shop_") as harness:
        check_refusal_and_switch(harness, tmp_path)


@pytest.mark.parametrize("database_name", ["sqlite", "postgres", "mysql", "mariadb102"], indirect=True)
def test_only_one_broker_is_recorded_when_relays_start_at_once(database_url: str, tmp_path: Path) -> None:
    barrier = threading.Barrier(4, timeout=60)

    def is_accepted(number: int) -> bool:
        relay = make_relay(harness, f"database+sqlite:///{tmp_path}/{number}.db")
        barrier.wait()
        try:
            relay.run(until_empty=True)
        except BrokerMismatchError:
            return False
        return True

    with open_outbox_harness(database_url) as harness, ThreadPoolExecutor(4) as pool:
        assert sum(pool.map(is_accepted, range(4))) == 1


def test_another_broker_type_is_refused_even_while_it_is_unreachable(harness: OutboxHarness) -> None:
    drain(harness, harness.broker)
    with pytest.raises(BrokerMismatchError, match=r"publishes to memory.*amqp at 127.0.0.1:1") as refusal:
        make_relay(harness, "amqp://user:s3cret@127.0.0.1:1/").run(until_empty=True, outage_timeout=1)
    assert "s3cret" not in str(refusal.value)


@pytest.mark.services
def test_a_recreated_broker_is_used_and_reported_until_the_finding_is_closed(harness: OutboxHarness) -> None:
    with own_nats("server_name: original") as original:
        drain(harness, original.url)
        original.kill()
        replace(original, extra="server_name: recreated").start()
        with closing(Streams(original.url)) as streams:
            harness.add(to=streams.make())
            drain(harness, original.url)
        assert harness.states() == {"SENT": 1}
        assert "cluster recreated" in findings(harness)["broker-changed"]
        with harness.engine.begin() as connection:
            acknowledge(connection, "broker-changed", by="ada", reason="checked", resolved=True)
        drain(harness, original.url)
    assert "broker-changed" not in findings(harness)


def test_kafka_is_recognized_by_its_cluster_id(harness: OutboxHarness, kafka_url: str) -> None:
    first, second, _ = bootstrap_of(kafka_url).split(",")
    drain(harness, f"kafka://{first}")
    drain(harness, f"kafka://{second}")
    # librdkafka's built-in mock cluster is a second cluster with its own ID.
    mock_cluster = Producer({"test.mock.num.brokers": 1})
    (broker,) = mock_cluster.list_topics(timeout=30).brokers.values()
    with pytest.raises(BrokerMismatchError, match="Both the address and the cluster identity differ"):
        drain(harness, f"kafka://{broker.host}:{broker.port}")


def test_rabbitmq_is_recognized_behind_a_proxy_but_not_with_another_virtual_host(
    harness: OutboxHarness, rabbitmq_url: str
) -> None:
    drain(harness, f"{rabbitmq_url}?heartbeat=33")
    with proxy_for(rabbitmq_url) as proxy:
        drain(harness, proxy.through(rabbitmq_url))
    with pytest.raises(BrokerMismatchError, match=r"virtual host /[,)]"):
        drain(harness, f"{rabbitmq_url.rpartition('/')[0]}/%2F")
    stored = str(harness.sql("SELECT * FROM pillarbox_state"))
    assert "guest" not in stored
    assert "heartbeat" not in stored


@pytest.mark.matrix("once")
@pytest.mark.parametrize("is_same_broker", [True, False])
def test_a_broker_that_is_unreachable_at_start_up_is_checked_before_the_first_publish(
    harness: OutboxHarness, rabbitmq_url: str, rabbitmq4_url: str, is_same_broker: bool
) -> None:
    """The two servers have the same cluster name, and both URLs have the same virtual host."""
    recorded, other = (f"{url.rpartition('/')[0]}/%2F" for url in (rabbitmq_url, rabbitmq4_url))
    drain(harness, recorded)
    harness.add(to="amq.fanout")
    with ExitStack() as stack:
        proxy = stack.enter_context(proxy_for(recorded if is_same_broker else other))
        proxy.refuse()
        relay = stack.enter_context(make_relay(harness, proxy.through(recorded)).running())
        wait_until(lambda: relay.stats.partitions == 16)
        proxy.heal()
        if is_same_broker:  # RabbitMQ returns the message, because no queue is bound to the exchange
            wait_until(lambda: "NO_ROUTE" in str(harness.sql("SELECT error FROM pillarbox_parked")))
        else:
            wait_until(lambda: "wrong-broker" in findings(harness))
            wait_until(lambda: harness.sql("SELECT DISTINCT owner FROM pillarbox_partition") == [("",)])
            assert (harness.states(), harness.count("pillarbox_parked")) == ({"PENDING": 1}, 0)


def test_nats_is_recognized_by_its_configured_name(harness: OutboxHarness, nats_url: str) -> None:
    drain(harness, nats_url)
    with proxy_for(nats_url) as proxy:
        drain(harness, proxy.through(nats_url))
    with own_nats("server_name: staging") as other, pytest.raises(BrokerMismatchError, match="cluster staging"):
        drain(harness, other.url)


@pytest.mark.parametrize("database_name", ["postgres"], indirect=True)
def test_a_database_broker_in_another_schema_is_refused(harness: OutboxHarness, database_url: str) -> None:
    def publisher(options: str = "") -> str:
        return f"database+{database_url}{options}"

    with open_outbox_harness(database_url) as broker:
        broker.sql("CREATE SCHEMA staging")
        install(database_url, ["outbox"], schema="staging")
        harness.add(3)
        drain(harness, publisher())
        drain(harness, publisher("?options=-csearch_path%3Dempty,public"))
        with pytest.raises(BrokerMismatchError, match=r"schema public.*schema staging"):
            drain(harness, publisher("?options=-csearch_path%3Dstaging"))
        broker.sql(f"ALTER DATABASE {broker.app.url.database} SET search_path = staging")
        with pytest.raises(BrokerMismatchError, match=r"schema public.*schema staging"):
            drain(harness, publisher())
    assert "broker-changed" not in findings(harness)  # The other schema has fewer messages, but none were lost.
