"""On RabbitMQ, a source means what it means on other brokers: each consumer receives every event."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from contextlib import ExitStack

import pika
import pytest
from sqlalchemy import make_url

from pillarbox.brokers.rabbitmq.subscriptions import read_subscriptions
from pillarbox.events.destination import Destination
from pillarbox_lab.proxy import FaultProxy
from services.waiting import wait_until
from tests.support.cli.processes import Cli
from tests.support.cli.rabbitmq_service import APP, Service, make_service
from tests.support.paths import ROOT
from tests.support.servers.rabbitmq_broker import bind_queue
from tests.support.servers.rabbitmq_management import Management, with_api

BOTH = [("stock", "orders"), ("billing", "orders")]


@pytest.fixture
def on_each_version(cli: Cli, postgres_url: str, each_rabbitmq_url: str) -> Service:
    return make_service(cli, postgres_url, with_api(each_rabbitmq_url))


@pytest.fixture
def service(cli: Cli, postgres_url: str, rabbitmq4_url: str) -> Service:
    return make_service(cli, postgres_url, with_api(rabbitmq4_url))


@pytest.mark.matrix("once")
def test_two_consumers_of_one_source_both_get_the_backlog_and_every_type(on_each_version: Service) -> None:
    service = on_each_version
    service.deploy(BOTH)
    service.add(*["order.created", "order.viewed"] * 5)
    with service.cli.started(*APP, "run") as running:
        running.until(lambda: len(service.handled("stock") + service.handled("billing")) == 20, timeout=60)
        running.process.terminate()
        log = running.ended().err
    assert service.handled("stock") == service.handled("billing") == [*range(10)]
    assert service.shop.rows("SELECT DISTINCT source FROM handled") == [("orders",)]
    assert "no earlier events" not in log


@pytest.mark.long
def test_with_a_typed_binding_another_type_waits_and_status_names_its_routing_key(on_each_version: Service) -> None:
    service = on_each_version
    bind_queue(service.url, "orders", "created", "order.created")
    service.deploy([("stock", "queue:created")])
    service.add("order.created", "order.viewed", "order.created")
    with service.cli.started(*APP, "run") as running:
        outage = "SELECT 1 FROM pillarbox_hold WHERE cause IS NOT NULL"
        running.until(lambda: service.handled("stock") and service.shop.rows(outage), timeout=60)
        (finding,) = [item for item in service.status()["findings"] if item["cause"] == "destination-missing"]
        assert finding["title"] == "No queue accepts some events of the exchange 'orders'"
        assert "exchange 'orders' has no queue for routing key 'order.viewed'" in finding["evidence"][0]
        assert service.handled("stock") == [0]
        bind_queue(service.url, "orders", "created", "order.viewed")
        running.until(lambda: service.handled("stock") == [0, 1, 2], timeout=60)


@pytest.fixture
def documented_users(on_each_version: Service) -> Iterator[dict[str, str]]:
    """Create the users of the reference's commands, and provide their URLs by name."""
    guide = (ROOT / "docs/reference/brokers.md").read_text().replace("\\\n", "")
    tags = dict(re.findall(r"rabbitmqctl set_user_tags (\w+) (\w+)", guide))
    api, urls = Management.of(on_each_version.url), {}
    with ExitStack() as stack:
        for arguments in re.findall(r"rabbitmqctl set_permissions -p shop (.*)", guide):
            name, *patterns = shlex.split(arguments)
            user, password = stack.enter_context(api.user_with(*patterns, tags=tags.get(name, "")))
            url = make_url(on_each_version.url).set(username=user, password=password)
            urls[name] = with_api(url.render_as_string(hide_password=False))
        yield urls


@pytest.mark.long
def test_the_documented_permissions_are_enough(on_each_version: Service, documented_users: dict[str, str]) -> None:
    service = on_each_version
    service.deploy([("stock", "orders", documented_users["stock"])], broker=documented_users["relay"])
    service.add("order.created", "order.viewed")
    with service.cli.started(*APP, "run") as running:
        running.until(lambda: service.handled("stock") == [0, 1], timeout=60)
        running.process.terminate()
        log = running.ended().err
    assert not re.search("WARNING|ERROR", log), log

    lag = read_subscriptions(documented_users["relay"], [Destination("orders")], [], timeout=20)  # Pruning needs it.
    assert ([item.source for item in lag.subscriptions], lag.problem) == (["queue:stock.orders"], "")


@pytest.mark.long
def test_init_creates_the_queues_and_status_shows_them_without_inventing_consumers(service: Service) -> None:
    service.deploy(BOTH[:1])
    assert "Created the queue 'stock.orders'" in service.cli.run(*APP, "init").out
    service.deploy([("amq", "orders"), *BOTH])  # RabbitMQ reserves the names that start with "amq."
    failed, again = (service.cli.run(*APP, "init") for _ in range(2))
    assert failed.code != 0
    assert "Create the durable queue 'amq.orders'" in failed.err
    assert re.search(r"'billing.orders' .* no earlier events.* runbook new-consumer", failed.out)
    assert "no earlier events" not in again.out

    service.add("order.created", "order.viewed")
    with service.cli.started(*APP, "run", "amq", "stock") as running:  # The failure stops only `amq`.
        running.until(lambda: service.handled("stock") == [0, 1], timeout=60)
    (unread,) = [item for item in service.status()["consumers"] if item["source"] != "orders"]
    assert (unread["consumer"], unread["source"], unread["waiting"]) == (None, "queue:billing.orders", 2)


@pytest.mark.long
def test_both_consumers_get_the_backlog_if_the_broker_starts_after_them(service: Service) -> None:
    url = make_url(service.url)
    with FaultProxy(url.host, url.port) as proxy:
        proxy.refuse()
        service.deploy(BOTH, broker=service.shop.broker.replace(f":{url.port}/", f":{proxy.port}/", 1))
        service.add(*["order.created"] * 10)
        with service.cli.started(*APP, "run") as running:
            wait_until(lambda: service.shop.rows("SELECT 1 FROM pillarbox_relay"), 60)
            proxy.heal()
            running.until(lambda: service.handled("stock") == service.handled("billing") == [*range(10)], timeout=60)


@pytest.mark.long
def test_retire_lists_the_abandoned_queues_and_warns_about_the_last_one(service: Service) -> None:
    service.deploy(BOTH)
    assert service.cli.run(*APP, "run", "--until-empty").code == 0
    service.add("order.created")
    assert service.cli.run(*APP, "relay", "--until-empty").code == 0
    backlog = {item["consumer"]: item["waiting"] for item in service.status()["consumers"]}
    assert backlog == {"stock": 1, "billing": 1}
    with pika.BlockingConnection(pika.URLParameters(service.url)) as connection:
        for name, is_last in (("stock", False), ("billing", True)):
            output = service.cli.run(*APP, "retire", name, "--reason", "removed").out
            assert re.findall(r"rabbitmqctl delete_queue -p \S+ (\S+)", output) == [f"{name}.orders"]
            assert ("No other queue receives all events of the exchange 'orders'" in output) == is_last
            assert connection.channel().queue_delete(f"{name}.orders").method.message_count == 1


@pytest.mark.long
def test_retire_lists_only_the_queue_of_a_source_that_a_running_consumer_has_dropped(service: Service) -> None:
    service.deploy([("stock", "returns"), ("stock.eu", "returns")])
    assert service.cli.run(*APP, "init").code == 0
    service.deploy([("stock", "orders")])
    service.add("order.created")
    with service.cli.started(*APP, "run") as running:
        running.until(lambda: service.handled("stock"))
        output = service.cli.run(*APP, "retire", "stock", "--reason", "moved").out
    assert re.findall(r"rabbitmqctl delete_queue -p \S+ (\S+)", output) == ["stock.returns"]


@pytest.mark.long
def test_until_empty_fails_while_the_management_api_is_unavailable(service: Service) -> None:
    service.deploy(BOTH[:1], broker=f"{service.url}?management=http://127.0.0.1:1")
    service.add("order.created")
    result = service.cli.run(*APP, "run", "--until-empty", "--timeout", "10")
    assert result.code == 4
    assert result.err.count("rabbitmq-plugins enable rabbitmq_management") == 1
    assert service.handled("stock") == []
