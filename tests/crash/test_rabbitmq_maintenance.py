"""Consumers and relays continue through routine work on RabbitMQ, without an operator and without a false alarm."""

from __future__ import annotations

import signal
from contextlib import closing

import pika
import pytest

from pillarbox_lab.ports import free_port
from pillarbox_lab.proxy import FaultProxy
from services.rabbitmq import AMQP
from tests.support.cli.fixtures import cli as cli
from tests.support.cli.processes import Cli
from tests.support.cli.rabbitmq_service import APP, Service, make_service
from tests.support.servers.own_rabbitmq import upgradable_rabbitmq
from tests.support.servers.rabbitmq_cluster import Node4, rabbitmq_cluster

pytestmark = [pytest.mark.services, pytest.mark.long, pytest.mark.timeout(600)]

STOCK = [("stock", "orders")]
TEN_EVENTS = ["order.created"] * 10


def publish_one_event(service: Service) -> None:
    service.add("order.created")
    service.cli.run(*APP, "relay", "--until-empty").assert_stderr()
    assert service.shop.rows("SELECT COUNT(*) FROM pillarbox_receipt") == [(service.added,)]


def return_messages(url: str, *, count: int, times: int) -> None:
    """Fetch the first messages and disconnect, as a consumer does that keeps crashing."""
    for _ in range(times):
        with closing(pika.BlockingConnection(pika.URLParameters(url))) as connection:
            channel = connection.channel()
            channel.basic_qos(prefetch_count=count)
            deliveries = channel.consume("stock.orders", inactivity_timeout=30)
            assert all(next(deliveries)[0] for _ in range(count))
            # Without this, pika unsubscribes first, which Pillarbox does not.
            channel._impl._consumers.clear()  # noqa: SLF001 - pika has no option for it
            channel._consumer_infos.clear()  # noqa: SLF001 - pika has no option for it


def test_a_process_that_starts_while_a_node_is_frozen_handles_every_event(cli: Cli, postgres_url: str) -> None:
    """The management API of the healthy nodes waits for the frozen one."""
    with rabbitmq_cluster(node_class=Node4) as cluster:
        service = make_service(cli, postgres_url, f"{cluster.url}?management={cluster.nodes[0].management}")
        service.deploy(STOCK)
        assert cli.run(*APP, "run", "--until-empty").code == 0
        service.add(*TEN_EVENTS)
        cluster.nodes[2].process.send(signal.SIGSTOP)
        with cli.started(*APP, "run") as running:
            running.until(lambda: service.handled("stock") == [*range(10)], timeout=240)


def test_a_queue_from_rabbitmq_3_is_read_in_order_after_an_upgrade_to_4(cli: Cli, postgres_url: str) -> None:
    with upgradable_rabbitmq() as node:
        service = make_service(cli, postgres_url, node.url)
        service.deploy(STOCK)
        assert cli.run(*APP, "init").code == 0

        def redeliver_ten_events() -> None:
            service.add(*TEN_EVENTS)
            assert cli.run(*APP, "relay", "--until-empty").code == 0
            return_messages(service.url, count=5, times=25)  # more often than RabbitMQ 4 allows by default

        redeliver_ten_events()
        with cli.started(*APP, "run") as running:
            running.until(lambda: service.handled("stock") == [*range(10)])
            node.upgrade()
            service.add(*TEN_EVENTS)
            running.until(lambda: service.handled("stock") == [*range(20)])
            running.process.terminate()
            running.ended()
        redeliver_ten_events()
        assert cli.run(*APP, "run", "--until-empty").code == 0
        assert service.handled("stock") == [*range(30)]
        assert service.shop.rows("SELECT detail FROM pillarbox_inbox_audit") == []


def test_a_relay_that_moves_to_another_node_of_its_url_causes_no_alert(cli: Cli, postgres_url: str) -> None:
    with rabbitmq_cluster() as cluster:
        assert len({node.ask("cluster-name")["name"] for node in cluster.nodes}) > 1
        service = make_service(cli, postgres_url, f"{cluster.url}?declare=classic")
        service.deploy(STOCK)
        assert cli.run(*APP, "init").code == 0
        for node in cluster.nodes:
            hosts = ",".join(other.host for other in (node, *cluster.others(node)))
            service.deploy(STOCK, broker=f"amqp://guest:guest@{hosts}/")
            publish_one_event(service)
        assert "broker-changed" not in service.findings()


@pytest.mark.parametrize("setting", ["", "cluster_name = shop\n"], ids=["default", "named"])
def test_behind_a_load_balancer_the_finding_names_the_setting_that_prevents_it(
    cli: Cli, postgres_url: str, setting: str
) -> None:
    with rabbitmq_cluster(setting) as cluster:
        port = free_port()
        service = make_service(cli, postgres_url, f"amqp://guest:guest@127.0.0.1:{port}/")
        service.deploy(STOCK)
        for node in cluster.nodes:
            with FaultProxy("127.0.0.1", node.layout.port(AMQP), listen_on=port):
                assert cli.run(*APP, "init").code == 0
                publish_one_event(service)
        findings = [item for item in service.status()["findings"] if item["cause"] == "broker-changed"]
        assert ["`cluster_name`" in str(item) for item in findings] == ([] if setting else [True])
