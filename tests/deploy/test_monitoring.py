"""The Grafana dashboard and the alerts, with a Prometheus server that scrapes real processes."""

import json
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from pillarbox_lab.ports import free_port
from services.waiting import wait_until
from tests.support.cli.processes import COMMAND, Started
from tests.support.ops.orders_deployment import (
    APPLICATION,
    CONSUMER,
    RELAY,
    TIMEOUT,
    Orders,
    deploy_orders,
    get_data,
    is_ready,
    stop,
)
from tests.support.ops.prometheus import DEPLOY, program

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

DASHBOARD = json.loads((DEPLOY / "grafana.json").read_text())
PANELS = {panel["title"]: [target["expr"] for target in panel["targets"]] for panel in DASHBOARD["panels"]}


@dataclass(frozen=True)
class Monitored:
    prometheus: str
    relay: Started
    consumer: Started

    def get(self, path: str, parameters: dict[str, str]) -> Any:
        return get_data(f"{self.prometheus}/api/v1/{path}", parameters)

    def query(self, expression: str) -> list[float]:
        """Return the current values. The dashboard's variables are replaced as in Grafana."""
        expression = expression.replace("$outbox", "default").replace("$__rate_interval", "1m")
        expression = expression.replace("$__range", "1m")
        return [float(series["value"][1]) for series in self.get("query", {"query": expression})["result"]]

    def wait_for_data(self, *expressions: str) -> None:
        empty = list(expressions)

        def have_data() -> bool:
            empty[:] = [expression for expression in empty if not self.query(expression)]
            return not empty

        wait_until(have_data, TIMEOUT, lambda: f"data from {empty}", interval=0.5)


def start_monitored(orders: Orders) -> Monitored:
    """Start the processes of docs/operations/monitoring.md, and wait until Prometheus sees their traffic."""
    address, *targets = (f"127.0.0.1:{free_port()}" for _ in range(4))
    config = {
        "global": {"scrape_interval": "2s", "evaluation_interval": "2s"},
        "rule_files": [str(DEPLOY / "alerts.yaml")],
        "scrape_configs": [{"job_name": "pillarbox", "static_configs": [{"targets": targets}]}],
    }
    (orders.folder / "prometheus.yml").write_text(json.dumps(config))
    server = orders.start(
        [
            program("prometheus"),
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=data",
            f"--web.listen-address={address}",
        ]
    )
    orders.run([*COMMAND, "init"])
    relay, consumer, _ = (
        orders.start([*command, "--http", target])
        for command, target in zip((RELAY, CONSUMER, [*COMMAND, "metrics"]), targets, strict=True)
    )
    orders.start(APPLICATION)
    server.until(lambda: is_ready(f"http://{address}/-/ready"), TIMEOUT)
    monitored = Monitored(f"http://{address}", relay, consumer)
    monitored.wait_for_data("pillarbox_consumer_applied_total > 0", "count(pillarbox_outbox_relays) == 2")
    return monitored


def test_every_query_of_the_dashboard_and_every_metric_of_the_alerts_has_data(
    tmp_path: Path, postgres_url: str
) -> None:
    with deploy_orders(tmp_path, postgres_url) as orders:
        monitored = start_monitored(orders)
        (variable,) = (variable for variable in DASHBOARD["templating"]["list"] if variable["type"] == "query")
        ((metric, label),) = re.findall(r"^label_values\((\w+), (\w+)\)$", variable["query"])
        assert variable["name"] == "outbox"
        assert monitored.get(f"label/{label}/values", {"match[]": metric}) == ["default"]
        need_a_problem = (
            "Findings",
            "Oldest waiting event, in the relay or a consumer",
            "Relay: unsent events, by destination",
        )
        monitored.wait_for_data(*(query for title in PANELS.keys() - need_a_problem for query in PANELS[title]))

        stop(monitored.relay)

        monitored.wait_for_data(*(query for title in need_a_problem for query in PANELS[title]))
        monitored.wait_for_data(*set(re.findall(r"pillarbox_\w+", (DEPLOY / "alerts.yaml").read_text())))
        monitored.wait_for_data('ALERTS{alertname="OutboxWithoutRelay"}', 'ALERTS{alertname="OutboxLate"}')
        rules = [rule for group in monitored.get("rules", {})["groups"] for rule in group["rules"]]
        assert {rule["health"] for rule in rules} == {"ok"}, rules


@pytest.mark.parametrize("broker_name", ["database", "kafka"])
def test_the_lag_panels_show_the_growing_lag_of_a_killed_consumer(
    tmp_path: Path, postgres_url: str, broker_name: str, request: pytest.FixtureRequest
) -> None:
    broker, topic = "database", "orders"
    if broker_name == "kafka":
        broker, topic = request.getfixturevalue("kafka_url"), request.getfixturevalue("make_topic")(3)
    with deploy_orders(tmp_path, postgres_url, broker, topic) as orders:
        monitored = start_monitored(orders)

        monitored.consumer.process.kill()

        monitored.wait_for_data("absent(pillarbox_consumer_live)")
        for (query,) in (PANELS["Consumers: lag in seconds"], PANELS["Consumers: lag in events"]):
            monitored.wait_for_data(query)
            (lag,) = monitored.query(query)
            monitored.wait_for_data(f"({query}) > {lag + 5}")
        monitored.wait_for_data('ALERTS{alertname="OutboxConsumerDown"}')
