"""`pillarbox run` as a real process: the relay and all consumers start, stop and fail together."""

import json
import signal

import pytest
from prometheus_client.parser import text_string_to_metric_families

from pillarbox import install, relay_for
from pillarbox.brokers.resolved import ResolvedBroker
from tests.support.cli.endpoints import get
from tests.support.cli.processes import Cli, Inline
from tests.support.cli.shop import Shop

APP = """
import time
from pillarbox import Pillarbox, Received

pillarbox = Pillarbox("sqlite:///shop.db", broker="database")
stock = pillarbox.consumer("stock", sources=["orders"])
mail = pillarbox.consumer("mail", sources=["orders"])

@stock.on("order.created")
@mail.on("order.created")
def handle(event: Received) -> None:
    pass
"""
ENV = {"PILLARBOX_APP": "shop:pillarbox"}


@pytest.fixture
def shop(cli: Cli) -> Shop:
    (cli.folder / "shop.py").write_text(APP)
    return Shop.create(f"sqlite:///{cli.folder / 'shop.db'}", "database")


def test_one_process_publishes_and_consumes_and_reports_on_all_its_parts(cli: Cli, shop: Shop) -> None:
    shop.add_events(5)
    with cli.started("run", "--json", "--http", "127.0.0.1:0", env=ENV) as process:
        process.until(lambda: shop.rows("SELECT COUNT(*) FROM pillarbox_inbox_event") == [(10,)], 60)
        process.until(lambda: get(process, "/ready")[0] == 200, 60)
        health = json.loads(get(process, "/health")[1])
        metrics = list(text_string_to_metric_families(get(process, "/metrics")[1]))
        process.process.send_signal(signal.SIGTERM)
        result = process.ended(60)
    assert result.code == 0, result.err
    assert (result.json["sent"], [consumer["applied"] for consumer in result.json["consumers"]]) == (5, [5, 5])
    assert (len(health["relays"]), [state["consumer"] for state in health["consumers"]]) == (1, ["stock", "mail"])
    samples = {metric.name: metric.samples for metric in metrics}
    assert len(samples) == len(metrics)
    assert [sample.labels["consumer"] for sample in samples["pillarbox_consumer_applied"]] == ["stock", "mail"]
    assert len(samples["pillarbox_build_info"]) == len(samples["pillarbox_relay_ready"]) == 1


@pytest.mark.long
@pytest.mark.parametrize(
    ("change", "error"),
    [
        ("pillarbox.consumer('audit', sources=['orders'])", "[PB-041] The consumer 'audit' has no handlers"),
        ("pillarbox.broker = 'kafka://'", "[PB-002]"),  # The consumers keep their broker.
    ],
    ids=["consumer", "relay"],
)
def test_an_error_in_one_part_stops_the_process(cli: Cli, shop: Shop, change: str, error: str) -> None:
    (cli.folder / "shop.py").write_text(APP + change)
    assert cli.run("run", env=ENV).assert_stderr(error).code == 3


@pytest.mark.long
def test_a_handler_that_exceeds_the_shutdown_timeout_is_rolled_back_with_exit_code_1(cli: Cli, shop: Shop) -> None:
    app = APP.replace("    pass", "    print('started', flush=True)\n    time.sleep(600)")
    (cli.folder / "shop.py").write_text(app)
    shop.add_events(1)
    with cli.started("run", "stock", "--shutdown-timeout", "0.2", env=ENV) as process:
        process.until(lambda: "started" in process.out, 60)
        process.interrupt()
        assert process.ended(60).assert_stderr("consumer stock: reading").code == 1
        assert "consumer mail" not in process.err
    assert shop.rows("SELECT COUNT(*) FROM pillarbox_inbox_event") == [(0,)]


def test_run_without_consumers_is_refused(inline: Inline, shop: Shop) -> None:
    assert inline.run("run", env=shop.env).assert_stderr("no consumer to run", "--app").code == 3


@pytest.mark.long
def test_a_service_with_only_an_inbox_runs_without_a_relay(cli: Cli, shop: Shop) -> None:
    broker = f"database+sqlite:///{cli.folder / 'broker.db'}"
    ResolvedBroker.of(broker).install()
    install(f"sqlite:///{cli.folder / 'stock.db'}", ["inbox"])
    (cli.folder / "shop.py").write_text(APP.replace("shop.db", "stock.db").replace('"database"', repr(broker)))
    shop.add_events(2)
    relay_for(shop.database, broker).run(until_empty=True)
    result = cli.run("run", "--until-empty", "--scheduled-every", "300", "--json", env=ENV)
    assert result.code == 0, result.err
    assert [consumer["applied"] for consumer in result.json["consumers"]] == [2, 2]
    with cli.started("run", "--http", "127.0.0.1:0", env=ENV) as process:
        process.until(lambda: "no relay runs" in process.err and get(process, "/ready")[0] == 200, 60)
        assert "pillarbox_consumer_applied" in get(process, "/metrics")[1]
        process.process.send_signal(signal.SIGTERM)
        assert process.ended(60).code == 0
