"""An outbox records its broker, and a relay with a different broker does not publish."""

import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from celery import Celery

from pillarbox import RelaySettings, relay_for
from pillarbox.brokers.embedded.log import EmbeddedLog
from pillarbox.brokers.publishing import Publisher
from pillarbox.celery import CeleryPublisher
from pillarbox.errors import BrokerMismatchError
from pillarbox.ops import audit
from pillarbox.ops.status import acknowledge
from pillarbox.relay import Relay
from pillarbox.testing.proxy import FaultProxy
from tests.integration.cdc.world import QUICK, World, findings, world_at
from tests.nats_server import own_nats
from tests.servers import bootstrap_of
from tests.waiting import wait_until


@pytest.fixture
def world(sqlite_url: str) -> Iterator[World]:
    with world_at(sqlite_url, log=False) as world:
        yield world


def make_relay(world: World, broker: str | Publisher) -> Relay:
    return relay_for(world.url, broker, RelaySettings(**QUICK), table_prefix=world.prefix)


def drain(world: World, broker: str | Publisher) -> None:
    make_relay(world, broker).run(until_empty=True)


def count_messages(path: Path) -> int:
    with EmbeddedLog(path) as log:
        return len(log.read("counter", ["orders"], 1_000))


def add_to_many_partitions(world: World) -> None:
    with world.app.begin() as connection:
        for number in range(40):
            world.add(key=f"key-{number}", on=connection)


@contextmanager
def proxy_for(url: str) -> Iterator[FaultProxy]:
    parts = urlsplit(url)
    with FaultProxy(parts.hostname, parts.port) as proxy:
        yield proxy


def check_refusal_and_switch(world: World, folder: Path) -> None:
    """A second relay with another broker gets no events until the outbox is switched, and then gets all of them."""
    old_path, new_path = folder / "old.db", folder / "new.db"
    with make_relay(world, f"embedded:{old_path}").started() as old:
        wait_until(lambda: old.stats.partitions == 16)
        with make_relay(world, f"embedded:{new_path}").started() as new:
            wait_until(lambda: "wrong-broker" in findings(world))
            add_to_many_partitions(world)
            wait_until(lambda: world.states() == {"SENT": 40})
            assert (old.stats.sent, new.stats.acquired, new.health().ready) == (40, 0, False)

            options = ["--database", world.url, "--table-prefix", world.prefix, "--broker", f"embedded:{new_path}"]
            command = [sys.executable, "-m", "pillarbox", "switch-broker", "--reason", "moving", "--by", "ada"]
            subprocess.run([*command, *options], check=True, timeout=60)
            wait_until(lambda: new.stats.partitions == 16)
            add_to_many_partitions(world)
            wait_until(lambda: world.states() == {"SENT": 80})
    assert (count_messages(old_path), count_messages(new_path)) == (40, 40)
    with world.engine.connect() as connection:
        (entry,) = audit.of_outbox(connection)
    assert (entry.action, entry.by, entry.reason) == ("switch-broker", "ada", "moving")
    assert str(new_path) in entry.what
    assert str(old_path) in entry.detail


@pytest.mark.parametrize("database_name", ["sqlite", "postgres", "mysql"], indirect=True)
def test_a_relay_with_another_broker_publishes_nothing_until_the_outbox_is_switched(
    database_url: str, tmp_path: Path
) -> None:
    with world_at(database_url, log=False, prefix="shop_") as world:
        check_refusal_and_switch(world, tmp_path)


@pytest.mark.parametrize("database_name", ["sqlite", "postgres", "mysql", "mariadb102"], indirect=True)
def test_only_one_broker_is_recorded_when_relays_start_at_once(database_url: str, tmp_path: Path) -> None:
    barrier = threading.Barrier(4, timeout=60)

    def is_accepted(number: int) -> bool:
        relay = make_relay(world, f"embedded:{tmp_path}/{number}.db")
        barrier.wait()
        try:
            relay.run(until_empty=True)
        except BrokerMismatchError:
            return False
        return True

    with world_at(database_url, log=False) as world, ThreadPoolExecutor(4) as pool:
        assert sum(pool.map(is_accepted, range(4))) == 1


def test_another_broker_type_is_refused_even_while_it_is_unreachable(world: World) -> None:
    drain(world, world.broker)
    with pytest.raises(BrokerMismatchError, match=r"publishes to memory.*amqp at 127.0.0.1:1") as refusal:
        make_relay(world, "amqp://user:s3cret@127.0.0.1:1/").run(until_empty=True, broker_timeout=1)
    assert "s3cret" not in str(refusal.value)


def test_a_recreated_broker_is_used_and_reported_until_the_finding_is_closed(world: World, tmp_path: Path) -> None:
    path = tmp_path / "log.db"
    drain(world, f"embedded:{path}")
    path.unlink()
    world.add()
    drain(world, f"embedded:{path}")
    assert count_messages(path) == 1
    assert str(path) in findings(world)["broker-changed"]
    with world.engine.begin() as connection:
        acknowledge(connection, "broker-changed", by="ada", reason="checked", resolved=True)
    drain(world, f"embedded:{path}")
    assert "broker-changed" not in findings(world)


def test_kafka_is_recognised_by_its_cluster_id(world: World, kafka_url: str) -> None:
    first, second, _ = bootstrap_of(kafka_url).split(",")
    drain(world, f"kafka://{first}")
    drain(world, f"kafka://{second}")
    # librdkafka's built-in mock cluster is a second cluster with its own ID.
    with pytest.raises(BrokerMismatchError, match="Both the address and the cluster identity differ"):
        drain(world, "kafka://127.0.0.1:1?test.mock.num.brokers=1")


def test_rabbitmq_is_recognised_behind_a_proxy_but_not_with_another_virtual_host(
    world: World, rabbitmq_url: str
) -> None:
    drain(world, f"{rabbitmq_url}?heartbeat=33")
    with proxy_for(rabbitmq_url) as proxy:
        drain(world, proxy.through(rabbitmq_url))
    with pytest.raises(BrokerMismatchError, match=r"virtual host /[,)]"):
        drain(world, f"{rabbitmq_url.rpartition('/')[0]}/%2F")
    stored = str(world.sql("SELECT * FROM outbox_incident"))
    assert "guest" not in stored
    assert "heartbeat" not in stored


@pytest.mark.parametrize("is_same_broker", [True, False])
def test_a_broker_that_is_unreachable_at_start_up_is_checked_before_the_first_publish(
    world: World, rabbitmq_url: str, rabbitmq4_url: str, is_same_broker: bool
) -> None:
    """The two servers have the same cluster name, and both URLs have the same virtual host."""
    recorded, other = (f"{url.rpartition('/')[0]}/%2F" for url in (rabbitmq_url, rabbitmq4_url))
    drain(world, recorded)
    world.add(to="amq.fanout")
    with ExitStack() as stack:
        proxy = stack.enter_context(proxy_for(recorded if is_same_broker else other))
        proxy.refuse()
        relay = stack.enter_context(make_relay(world, proxy.through(recorded)).started())
        wait_until(lambda: relay.stats.partitions == 16)
        proxy.heal()
        if is_same_broker:  # RabbitMQ returns the message, because no queue is bound to the exchange
            wait_until(lambda: "NO_ROUTE" in str(world.sql("SELECT error FROM outbox_parked")))
        else:
            wait_until(lambda: "wrong-broker" in findings(world))
            wait_until(lambda: world.sql("SELECT DISTINCT owner FROM outbox_partition") == [("",)])
            assert (world.states(), world.count("outbox_parked")) == ({"PENDING": 1}, 0)


def test_nats_is_recognised_by_its_configured_name(world: World, nats_url: str) -> None:
    drain(world, nats_url)
    with proxy_for(nats_url) as proxy:
        drain(world, proxy.through(nats_url))
    with own_nats("server_name: staging") as other, pytest.raises(BrokerMismatchError, match="cluster staging"):
        drain(world, other.url)


def test_celery_is_identified_by_its_broker_url(world: World, rabbitmq_url: str, rabbitmq4_url: str) -> None:
    def publisher(url: str, events: str | None = None) -> CeleryPublisher:
        return CeleryPublisher(Celery(broker=url, set_as_current=False), events=events)

    drain(world, publisher(rabbitmq_url))
    drain(world, publisher(rabbitmq_url))
    for other in (publisher(rabbitmq4_url), publisher(rabbitmq_url, events="embedded:elsewhere.db")):
        with pytest.raises(BrokerMismatchError):
            drain(world, other)
    assert "guest" not in str(world.sql("SELECT * FROM outbox_incident"))
