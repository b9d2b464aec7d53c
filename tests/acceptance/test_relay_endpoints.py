"""`pillarbox relay --http` serves probes and metrics, also during an outage."""

import json
import signal
import socket
import urllib.error
import urllib.request
from pathlib import Path

import pytest
from sqlalchemy import make_url

from tests.support.cli.endpoints import HTTP_ON_ANY_PORT, address, get, metric
from tests.support.cli.processes import Cli
from tests.support.cli.shop import Shop

pytestmark = pytest.mark.matrix("each_case")

QUOTING_PUBLISHER = """
from pillarbox.brokers import Publisher, PublisherCapabilities
from pillarbox.errors import BrokerUnavailableError

class QuotingPublisher(Publisher):
    capabilities = PublisherCapabilities(scheme="quoting", positions=False, headers=True)

    def publish(self, messages, unordered=()):
        raise BrokerUnavailableError(f"Cannot send {messages[0].key} with {messages[0].payload} [PB-008].")

publisher = QuotingPublisher()
"""

APPLICATION = """
import os
from pillarbox import Pillarbox

box = Pillarbox(os.environ["PILLARBOX_DATABASE"], broker=os.environ["PILLARBOX_BROKER"])
box.consumer("stock", sources=["orders"]).on("order.created")(lambda event: None)
"""


@pytest.mark.long
def test_relay_becomes_ready_counts_published_events_and_stops_cleanly(cli: Cli, shop: Shop) -> None:
    with cli.started("relay", *HTTP_ON_ANY_PORT, "--json", env=shop.env) as relay:
        relay.until(lambda: get(relay, "/ready")[0] == 200)
        assert get(relay, "/health")[0] == 200
        shop.add_events(20)
        relay.until(lambda: metric(relay, "pillarbox_relay_sent_total") == 20)
        assert metric(relay, "pillarbox_outbox_relays") == 1
        relay.process.send_signal(signal.SIGTERM)
        result = relay.ended()
    assert (result.code, result.json["sent"]) == (0, 20)


def test_the_probes_report_an_outage_without_the_error_that_quotes_an_event(cli: Cli, tmp_path: Path) -> None:
    shop = Shop.create(f"sqlite:///{tmp_path}/shop.db", "quoting:publisher")
    shop.add_events(1)
    (cli.folder / "quoting.py").write_text(QUOTING_PUBLISHER)

    with cli.started("relay", *HTTP_ON_ANY_PORT, env=shop.env) as relay:
        relay.wait_for("Cannot send")
        relay.until(lambda: "broker is unreachable" in get(relay, "/ready")[1])
        bodies = [get(relay, path)[1] for path in ("/health", "/ready", "/metrics")]

    assert not [body for body in bodies if "Cannot send" in body or "PB-008" in body]
    assert json.loads(bodies[1])["relays"][0]["cause"] == "broker-unavailable"


@pytest.mark.long
@pytest.mark.parametrize(("command", "server"), [("run", "broker"), ("relay", "database"), ("run", "database")])
def test_the_readiness_probe_names_a_wrong_password(
    cli: Cli, mysql_url: str, rabbitmq4_url: str, command: str, server: str
) -> None:
    shop = Shop.create(mysql_url, rabbitmq4_url)
    url = make_url(mysql_url if server == "database" else rabbitmq4_url).set(password="wrong")
    env = shop.env | {f"PILLARBOX_{server.upper()}": url.render_as_string(hide_password=False)}
    (cli.folder / "app.py").write_text(APPLICATION)

    def list_causes() -> list[str]:
        ready = json.loads(get(process, "/ready")[1])
        return [part["cause"] for part in (*ready["relays"], *ready.get("consumers", ()))]

    with cli.started("--app", "app:box", command, *HTTP_ON_ANY_PORT, env=env) as process:
        process.until(lambda: list_causes() == ["access-denied"] * (2 if command == "run" else 1))


@pytest.mark.long
def test_broker_outage_fails_the_readiness_probe_but_not_the_health_probe(cli: Cli, shop: Shop) -> None:
    shop.add_events(3)
    with cli.started("relay", *HTTP_ON_ANY_PORT, "--broker", "amqp://127.0.0.1:1", env=shop.env) as relay:
        relay.until(lambda: "broker is unreachable" in get(relay, "/ready")[1])
        assert get(relay, "/ready")[0] == 503
        assert get(relay, "/health")[0] == 200
        assert metric(relay, "pillarbox_relay_broker_reachable") == 0
        assert metric(relay, "pillarbox_outbox_unsent_deliveries") == 3
        assert metric(relay, "pillarbox_outbox_oldest_unsent_seconds") > 0


@pytest.mark.long
def test_frozen_relay_does_not_respond_until_it_is_resumed(cli: Cli, shop: Shop) -> None:
    with cli.started("relay", *HTTP_ON_ANY_PORT, env=shop.env) as relay:
        listen_address = address(relay)
        relay.process.send_signal(signal.SIGSTOP)
        with pytest.raises((TimeoutError, OSError)):
            urllib.request.urlopen(f"http://{listen_address}/health", timeout=0.5)
        relay.process.send_signal(signal.SIGCONT)
        relay.until(lambda: get(relay, "/health")[0] == 200)


@pytest.mark.long
def test_used_port_stops_the_relay_at_startup(cli: Cli, shop: Shop) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        result = cli.run("relay", "--http", f"127.0.0.1:{taken.getsockname()[1]}", "--json", env=shop.env)
    assert result.code == 4
    assert json.loads(result.err.splitlines()[-1])["code"] == "PB-080"


@pytest.mark.long
@pytest.mark.parametrize("value", ["nonsense", "127.0.0.1:99999", "127.0.0.1:-1", "::1:80"])
def test_invalid_listen_address_is_rejected(cli: Cli, shop: Shop, value: str) -> None:
    result = cli.run("relay", "--http", value, env=shop.env)
    assert result.code == 3
    result.assert_stderr("PB-001", "not a valid listen address")


@pytest.mark.long
@pytest.mark.parametrize("value", ["-1", "0", "nan", "inf", "soon"])
def test_invalid_timeout_is_rejected(cli: Cli, shop: Shop, value: str) -> None:
    result = cli.run("relay", "--until-empty", "--timeout", value, env=shop.env)
    assert result.code == 2
    assert "--timeout" in result.err
