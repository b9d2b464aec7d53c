"""The shipped alerts, Grafana dashboard and runbooks match the existing findings, metrics and commands."""

import json
import re
from pathlib import Path

import pytest
import typer

from pillarbox.cli.app import make_app
from pillarbox.ops.status.causes import CAUSES
from pillarbox.ops.status.diagnose import runbook, runbooks
from tests.support.ops.metrics import metric_names
from tests.support.ops.prometheus import DEPLOY, assert_alerts_fire, assert_keda_sees, promtool


@pytest.mark.integration  # downloads promtool
@pytest.mark.long
def test_each_alert_fires_for_its_cause_and_none_fires_during_a_rolling_update() -> None:
    promtool("test", "rules", DEPLOY / "alerts.test.yaml")


@pytest.mark.integration  # downloads promtool
def test_each_cause_that_needs_an_operator_fires_one_alert(tmp_path: Path) -> None:
    causes = set(CAUSES) - {"backlog", "retries"}  # OutboxLate fires if these persist
    assert_alerts_fire(
        "\n".join(f'pillarbox_outbox_finding{{outbox="a",cause="{cause}"}} 2' for cause in causes), causes, tmp_path
    )


@pytest.mark.integration  # downloads promtool
def test_grafana_dashboard_uses_valid_promql_and_existing_metrics(tmp_path: Path) -> None:
    text = (DEPLOY / "grafana.json").read_text().replace("$__rate_interval", "1m").replace("$__range", "1h")
    assert set(re.findall(r"pillarbox_\w+", text)) <= set(metric_names())
    queries = [target["expr"] for panel in json.loads(text)["panels"] for target in panel["targets"]]
    rules = [{"record": f"query{n}", "expr": query} for n, query in enumerate(queries)]
    (tmp_path / "board.yaml").write_text(json.dumps({"groups": [{"name": "board", "rules": rules}]}))
    promtool("check", "rules", tmp_path / "board.yaml")


@pytest.mark.integration  # downloads promtool
def test_keda_counts_replayed_events_that_the_relay_cannot_see(tmp_path: Path) -> None:
    samples = [
        'pillarbox_outbox_finding{outbox="a",job="relay",cause="partial-view"} 1',
        'pillarbox_subscription_ready_events{outbox="a",job="relay",consumer="stock",source="orders"} 0',
        'pillarbox_subscription_ready_events{outbox="a",job="metrics",consumer="stock",source="orders"} 1000',
    ]
    assert_keda_sees("\n".join(samples), 1000, tmp_path)


@pytest.mark.integration  # downloads promtool
def test_keda_ignores_the_lag_that_a_relay_reports_during_a_pause(tmp_path: Path) -> None:
    samples = [
        'pillarbox_outbox_finding{outbox="a",job="relay",cause="partial-view"} 1',
        'pillarbox_subscription_ready_events{outbox="a",job="relay",consumer="stock",source="orders"} 1000',
        'pillarbox_outbox_finding{outbox="a",job="metrics",cause="consumer-paused"} 1',
        'pillarbox_subscription_ready_events{outbox="a",job="metrics",consumer="stock",source="orders"} 0',
    ]
    assert_keda_sees("\n".join(samples), 0, tmp_path)


def test_each_cause_has_a_runbook() -> None:
    assert set(CAUSES) <= set(runbooks())


def test_the_runbooks_name_only_commands_options_and_runbooks_that_exist() -> None:
    root = typer.main.get_command(make_app())
    for line in re.findall(r"(?:`|until )pillarbox ([^`;]+)", "".join(map(runbook, runbooks()))):
        command, words = root, line.split()
        while words and hasattr(command, "commands"):
            command = command.commands[words.pop(0)]
        known = {name for parameter in command.params for name in (*parameter.opts, *parameter.secondary_opts)}
        assert {word for word in words if word.startswith("--")} <= known, line
        assert command.name != "runbook" or words[0] in runbooks(), line
