"""Relays that publish to a broker and to webhook endpoints, and the operators' commands on such an outbox."""

import logging
import os
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import create_engine

from pillarbox import Event, Outbox, Relay, RelaySettings, RetryPolicy, install, relay_for
from pillarbox.brokers.memory.publisher import MemoryPublisher
from pillarbox.brokers.publishing import BrokerIdentity
from pillarbox.cdc.switching import use_log
from pillarbox.cli import main
from pillarbox.config import Config
from pillarbox.db.connections.engines import relay_engine
from pillarbox.doctor import Options, examine
from pillarbox.errors import BrokerUnavailableError
from pillarbox.ops.failures import actions
from pillarbox.relay import outages
from pillarbox.relay.sender import Sender
from pillarbox.wiring.monitoring import open_monitor
from pillarbox_lab.ports import free_port
from tests.deadlines import FOREVER
from tests.own_postgres import own_postgres
from tests.schemas import OrderCreated
from tests.waiting import wait_until
from tests.webhook_server import SECRET, TOKEN, Request, WebhookServer, webhook_server


class Shop:
    def __init__(self, url: str) -> None:
        self.url, self.engine, self.broker = url, create_engine(url), MemoryPublisher()
        install(self.engine)

    def add(self, to: Any, numbers: Any, keys: int = 10) -> None:
        events = [Event(number, type="counted", aggregate=("counter", number % keys)) for number in numbers]
        with self.engine.begin() as connection:
            Outbox().add_all(connection, events, to=to)

    def relay(self, webhooks: dict[str, Any], **settings: Any) -> Relay:
        return relay_for(self.url, self.broker, RelaySettings(**settings), webhooks=webhooks)

    def states(self, destination: str) -> dict[str, int]:
        with self.engine.connect() as connection:
            rows = connection.exec_driver_sql("SELECT destination, status FROM outbox_status")
            return Counter(status for name, status in rows if name == destination)

    def rows(self, sql: str) -> list[Any]:
        with self.engine.connect() as connection:
            return [*connection.exec_driver_sql(sql).scalars()]

    def wait_for(self, destination: str, **states: int) -> None:
        wait_until(
            lambda: self.states(destination) == states, what=lambda: f"{self.states(destination)}", interval=0.05
        )

    def findings(self) -> dict[str, Any]:
        with open_monitor(Config(database=self.url)) as monitor:
            return {finding.subject: finding for finding in monitor.backlog().findings}

    def run(self, *arguments: str, code: int = 0, **environment: str) -> str:
        command = [sys.executable, "-m", "pillarbox", *arguments]
        environment = {**os.environ, "PILLARBOX_DATABASE": self.url, **environment}
        result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=100, check=False)
        assert result.returncode == code, result.stdout + result.stderr
        return result.stdout + result.stderr


@pytest.fixture
def server() -> Iterator[WebhookServer]:
    with webhook_server() as server:
        yield server


@pytest.fixture
def shop(sqlite_url: str) -> Iterator[Shop]:
    shop = Shop(sqlite_url)
    yield shop
    shop.engine.dispose()


def assert_once_and_in_order(requests: list[Request], count: int) -> None:
    numbers = [request.data for request in requests]
    assert sorted(numbers, key=lambda number: number % 10) == sorted(range(count), key=lambda number: number % 10)


def check_slow_endpoints_delay_only_themselves(shop: Shop, server: WebhookServer) -> None:
    """The slow endpoints do not finish a response until the other destinations have received everything."""
    others_are_done = threading.Event()

    def trickle(request: Request) -> Iterator[bytes]:
        yield b"HTTP/1.1 200 OK\r\nconnection: close\r\nslow: "
        while not others_are_done.wait(0.1):
            yield b"x"
        yield b"x\r\n\r\n"

    server.behaviors["slow"] = lambda request: others_are_done.wait(FOREVER) and 200
    server.behaviors["trickling"] = trickle
    webhooks = server.endpoints("fast", "slow", "trickling", timeout=FOREVER)
    webhooks |= server.endpoints("down", url=f"http://127.0.0.1:{free_port()}")
    with shop.relay(webhooks, batch=50, broker_timeout=FOREVER).started():
        shop.add("webhook:slow", range(60))  # more than a batch, in front of all other events
        shop.add(["orders", *(f"webhook:{name}" for name in webhooks)], range(60, 90))
        shop.wait_for("webhook:fast", SENT=30)
        shop.wait_for("orders", SENT=30)
        wait_until(lambda: "webhook:down" in shop.findings(), interval=0.1)
        assert all(
            finding.cause != "destination-rejects"
            for name, finding in shop.findings().items()
            if name != "webhook:down"
        )
        others_are_done.set()
        shop.wait_for("webhook:slow", SENT=90)
        shop.wait_for("webhook:trickling", SENT=30)
    assert_once_and_in_order(server.accepted["slow"], 90)
    assert {message.destination for message in shop.broker.arrived} == {"orders"}


@pytest.mark.parametrize(
    "database_name",
    ["postgres", *(pytest.param(name, marks=pytest.mark.long) for name in ("sqlite", "mysql", "mariadb"))],
    indirect=True,
)
@pytest.mark.long
def test_slow_and_failing_endpoints_delay_only_themselves(database_url: str, server: WebhookServer) -> None:
    shop = Shop(database_url)
    check_slow_endpoints_delay_only_themselves(shop, server)
    shop.engine.dispose()


@pytest.mark.long
@pytest.mark.services
def test_slow_endpoints_delay_only_themselves_with_cdc(server: WebhookServer) -> None:
    with own_postgres(wal_level="logical") as database:
        shop = Shop(database.url)
        use_log(engine := relay_engine(shop.url))
        engine.dispose()
        check_slow_endpoints_delay_only_themselves(shop, server)
        shop.engine.dispose()


def test_relay_that_runs_until_the_outbox_is_empty_waits_for_a_slow_endpoint(shop: Shop, server: WebhookServer) -> None:
    server.behaviors["slow"] = lambda request: time.sleep(0.3) or 200
    shop.add("webhook:slow", range(20))
    shop.relay(server.endpoints("slow", timeout=FOREVER)).run(until_empty=True)
    assert shop.states("webhook:slow") == {"SENT": 20}
    assert_once_and_in_order(server.accepted["slow"], 20)


@pytest.mark.parametrize("cause", ["webhook", "missing schema ID"])
def test_event_that_does_not_reach_the_broker_does_not_end_its_outage(
    shop: Shop, server: WebhookServer, cause: str
) -> None:
    shop.broker.down = True
    shop.add("orders", [0])
    with shop.relay(server.endpoints("shop"), probe_interval=0.02).started() as relay:
        wait_until(lambda: not relay.broker_reachable)
        with shop.engine.begin() as connection:  # Otherwise this event would start the outage again.
            connection.exec_driver_sql("DELETE FROM outbox_ready")
            if cause == "webhook":
                Outbox().add(connection, Event(1, type="t"), "webhook:shop")
            else:
                Outbox().add(connection, Event(OrderCreated(1)), "typed")
        wait_until(lambda: relay.stats.sent or relay.stats.retried)
        assert not relay.broker_reachable
        shop.broker.down = False
        shop.add("orders", [2])
        wait_until(lambda: relay.health().ready)


def test_webhooks_return_to_full_batches_if_no_event_is_left_to_end_a_broker_outage(
    shop: Shop, server: WebhookServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes, submit = list[int](), Sender.submit
    monkeypatch.setattr(
        Sender, "submit", lambda self, batch: sizes.append(len(batch.deliveries)) or submit(self, batch)
    )
    shop.broker.down = True
    shop.add("orders", [0])
    with shop.relay(server.endpoints("shop"), probe_interval=0.02).started() as relay:
        wait_until(lambda: not relay.broker_reachable)
        with shop.engine.begin() as connection:  # as if another relay had taken over this event's partition
            connection.exec_driver_sql("DELETE FROM outbox_ready")
        shop.add("webhook:shop", range(40))
        shop.wait_for("webhook:shop", SENT=40)
    assert sizes[:33] == [1] * 33
    assert max(sizes) > 1


@pytest.mark.parametrize("has_identity", [True, False])
def test_relay_with_only_webhooks_recovers_once_it_has_connected_to_the_broker(
    shop: Shop, server: WebhookServer, has_identity: bool
) -> None:
    class LateBroker(MemoryPublisher):
        refusals = 3

        if has_identity:

            def identity(self) -> BrokerIdentity:
                return BrokerIdentity("memory")

        def open(self) -> None:
            if self.refusals:
                self.refusals -= 1
                raise BrokerUnavailableError("The broker is starting.")

    shop.broker = LateBroker()
    shop.add("webhook:shop", range(3))
    with shop.relay(server.endpoints("shop"), probe_interval=0.02).started() as relay:
        wait_until(lambda: relay.stats.sent == 3 and relay.health().ready)
    assert shop.broker.refusals == 0


def test_relay_without_the_endpoint_keeps_the_event_instead_of_publishing_it_to_the_broker(shop: Shop) -> None:
    shop.add(["orders", "webhook:new"], range(1))
    shop.relay({}).run(until_empty=True)
    assert (shop.states("orders"), shop.states("webhook:new")) == ({"SENT": 1}, {"RETRY": 1})
    assert "has no endpoint with this name" in shop.findings()["webhook:new"].evidence[0]


def test_an_event_cannot_choose_a_url(shop: Shop, server: WebhookServer) -> None:
    shop.add(destination := f"webhook:{server.url}/shop/{TOKEN}", range(1))
    shop.relay(server.endpoints("shop")).run(until_empty=True)
    assert shop.states(destination) == {"RETRY": 1}
    assert not server.requests


def test_event_that_the_endpoint_always_fails_becomes_a_dead_letter_and_can_be_replayed(
    shop: Shop, server: WebhookServer, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    server.behaviors["shop"] = lambda request: 500 if request.data == 0 else 200
    shop.add("webhook:shop", [0, 10])
    with shop.relay(server.endpoints("shop"), retry=RetryPolicy(max_attempts=1)).started():
        shop.wait_for("webhook:shop", RETRY=1, HELD=1)
        shop.add("webhook:shop", [1])
        shop.wait_for("webhook:shop", DEAD=1, HELD=1, SENT=1)
        server.behaviors["shop"] = lambda request: 200
        shop.run("failures", "replay", "--destination", "webhook:shop", "--reason", "fixed", "--yes")
        shop.wait_for("webhook:shop", SENT=3)
    assert [request.data for request in server.accepted["shop"]] == [1, 0, 10]
    assert "HTTP 500 Internal Server Error" in caplog.text
    assert TOKEN not in caplog.text
    assert SECRET not in caplog.text


@pytest.fixture
def quick_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outages, "MIN_PROBE_DELAY", 0.05)
    monkeypatch.setattr(outages, "MAX_PROBE_DELAY", 0.05)


@pytest.mark.usefixtures("quick_probes")
@pytest.mark.parametrize(
    "response",
    [302, 410, 429, 503, b"", b"HTTP/1.1 500 X\r\nRetry-After: 0.01\r\n\r\n"],
    ids=["302", "410", "429", "503", "no-response", "retry-after"],
)
def test_event_that_fails_alone_uses_attempts_and_blocks_only_its_key(
    shop: Shop, server: WebhookServer, response: int | bytes
) -> None:
    server.behaviors["shop"] = lambda request: response if request.data == 0 else 200
    shop.add("webhook:shop", [0, 1_000], keys=1_000)
    with shop.relay(server.endpoints("shop"), retry=RetryPolicy(max_attempts=1), poll_max=0.02).started():
        shop.wait_for("webhook:shop", RETRY=1, HELD=1)
        shop.add("webhook:shop", range(1, 65), keys=1_000)
        shop.wait_for("webhook:shop", DEAD=1, HELD=1, SENT=64)


@pytest.mark.usefixtures("quick_probes")
@pytest.mark.parametrize("status", [410, 503])
def test_outage_of_an_endpoint_uses_no_attempts(
    shop: Shop, server: WebhookServer, status: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pillarbox.brokers.webhooks.health._MAX_GONE_PAUSE", 0.02)
    server.behaviors["shop"] = lambda request: 200 if len(server.requests["shop"]) not in range(10, 32) else status
    shop.add("webhook:shop", range(60))
    with shop.relay(server.endpoints("shop"), retry=RetryPolicy(max_attempts=1), poll_max=0.02).started():
        shop.wait_for("webhook:shop", SENT=60)
    assert_once_and_in_order(server.accepted["shop"], 60)


def test_responses_that_cannot_be_parsed_cause_a_limited_number_of_duplicates(
    shop: Shop, server: WebhookServer
) -> None:
    server.behaviors["shop"] = lambda request: b"HTTP/1.1 200 OK\r\ncontent-length: many\r\n\r\n"
    shop.add("webhook:shop", range(20), keys=20)
    with shop.relay(server.endpoints("shop"), retry=RetryPolicy(max_attempts=1), poll_max=0.02).started():
        shop.wait_for("webhook:shop", DEAD=20)
    assert len(server.requests["shop"]) == 20


def check_waiting_events_can_be_discarded(shop: Shop, server: WebhookServer) -> None:
    """Events 0 and 10 are parked, because their endpoint fails. Event 1 is pending, because the broker is down."""
    server.behaviors["shop"] = lambda request: 503 if request.data == 0 else 200
    with shop.relay(server.endpoints("shop"), probe_interval=0.05).started() as relay:
        shop.add("webhook:shop", [0, 10, 20])
        shop.wait_for("webhook:shop", RETRY=1, HELD=2)
        shop.broker.down = True
        shop.add("orders", [1, 11])
        wait_until(lambda: not relay.broker_reachable)
        retried, held, _, pending, _ = shop.rows("SELECT event_id FROM outbox_event ORDER BY id")
        output = shop.run("failures", "discard", retried, held, pending, "--reason", "obsolete")
        assert "Discarded 3 events." in output
        shop.broker.down = False
        shop.wait_for("webhook:shop", DISCARDED=2, SENT=1)
        shop.wait_for("orders", DISCARDED=1, SENT=1)
    assert [request.data for request in server.accepted["shop"]] == [20]
    assert [message.payload for message in shop.broker.arrived] == [b"11"]
    assert shop.rows("SELECT action FROM outbox_repair") == ["discard"] * 3


@pytest.mark.parametrize(
    "database_name",
    ["postgres", *(pytest.param(name, marks=pytest.mark.long) for name in ("sqlite", "mysql", "mariadb"))],
    indirect=True,
)
def test_waiting_events_can_be_discarded(database_url: str, server: WebhookServer) -> None:
    shop = Shop(database_url)
    check_waiting_events_can_be_discarded(shop, server)
    shop.engine.dispose()


def test_event_is_not_published_while_it_is_discarded_together_with_the_failure_that_holds_it(
    shop: Shop, server: WebhookServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    apply = actions.apply

    def apply_and_wait_for_the_relay(*arguments: Any, **options: Any) -> Iterator[int]:
        yield from apply(*arguments, **options)
        wait_until(lambda: server.accepted["shop"])

    monkeypatch.setattr(actions, "apply", apply_and_wait_for_the_relay)
    server.behaviors["shop"] = lambda request: 503 if request.data == 0 else 200
    with shop.relay(server.endpoints("shop"), probe_interval=0.05).started():
        shop.add("webhook:shop", [0, 10, 20])
        shop.wait_for("webhook:shop", RETRY=1, HELD=2)
        retried, held, _ = shop.rows("SELECT event_id FROM outbox_event ORDER BY id")
        with pytest.raises(SystemExit, match="0"):
            main(["failures", "discard", retried, held, "--reason", "obsolete", "--database", shop.url])
    assert [request.data for request in server.accepted["shop"]] == [20]


@pytest.mark.long
@pytest.mark.services
def test_waiting_events_can_be_discarded_with_cdc(server: WebhookServer) -> None:
    with own_postgres(wal_level="logical") as database:
        shop = Shop(database.url)
        use_log(engine := relay_engine(shop.url))
        engine.dispose()
        check_waiting_events_can_be_discarded(shop, server)
        shop.engine.dispose()


@pytest.mark.long
@pytest.mark.parametrize(
    ("failure", "event_type"),
    [*((failure, "counted") for failure in (400, 422, 500, b"", "timeout")), ("timeout", "other")],
)
def test_thousand_failing_events_do_not_block_other_keys(
    shop: Shop, server: WebhookServer, failure: Any, event_type: str
) -> None:
    def respond(request: Request) -> int | bytes:
        if request.data < 0:
            return 200
        time.sleep(3 if failure == "timeout" else 0.02)
        return b"" if failure == "timeout" else failure

    server.behaviors["shop"] = respond
    shop.add("webhook:shop", range(1_000), keys=1_000)
    with shop.relay(server.endpoints("shop", timeout=2)).started() as relay:
        wait_until(lambda: relay.stats.retried > 3)
        with shop.engine.begin() as connection:
            Outbox().add_all(connection, [Event(-1, type=event_type, key=key) for key in "abcde"], to="webhook:shop")
        wait_until(lambda: relay.stats.sent == 5, 40, lambda: f"five sent events: {relay.stats}")


def test_doctor_reports_unknown_and_unreachable_endpoints(shop: Shop, server: WebhookServer) -> None:
    shop.add(["webhook:shop", "webhook:shpo"], range(1))
    webhooks = server.endpoints("shop") | server.endpoints("down", url=f"http://127.0.0.1:{free_port()}")
    (result,) = examine(Config(database=shop.url, webhooks=webhooks), Options(only=["webhook-endpoints"])).results
    assert [(str(item.verdict), item.text.split("'")[1]) for item in result.evidence] == [
        ("fail", "shpo"),
        ("fail", "down"),
        ("pass", "shop"),
    ]
    assert not server.requests
    assert TOKEN not in repr(result)


@pytest.mark.long
def test_commands_do_not_look_for_webhooks_on_kafka(
    shop: Shop, server: WebhookServer, kafka_url: str, make_topic: Any, tmp_path: Path
) -> None:
    topic, config = make_topic(1, min_insync_replicas="2"), tmp_path / "settings.toml"
    config.write_text(f'broker = "{kafka_url}"\n[webhooks.shop]\nurl = "{server.url}/shop/{TOKEN}"\n')
    environment = {"PILLARBOX_CONFIG": str(config), "PILLARBOX_WEBHOOKS__SHOP__SECRET": SECRET}
    shop.add([topic, "webhook:shop"], range(20))
    output = shop.run("relay", "--until-empty", **environment)
    assert (shop.states(topic), shop.states("webhook:shop")) == ({"SENT": 20}, {"SENT": 20})
    output += shop.run("reconcile", "--since", "1h", code=7, **environment)  # 7: There is no consumer to check.
    assert "no discrepancy was found" in output
    output += shop.run("trace", server.accepted["shop"][0].headers["webhook-id"], code=7, **environment)
    assert "topic webhook:" not in output
    assert "offset is not recorded" not in output
    checks = Options(only=["kafka-topics", "broker-confirms"])
    assert {str(result.verdict) for result in examine(Config(database=shop.url, broker=kafka_url), checks).results} == {
        "pass"
    }
    assert TOKEN not in output
