"""Check the alert rules in ``deploy/`` with Prometheus's promtool."""

import json
import subprocess
from collections.abc import Collection, Mapping
from pathlib import Path

import yaml

from services.apt import unpack
from services.layout import Layout
from tests.support.paths import ROOT

DEPLOY = ROOT / "deploy"


def program(name: str) -> Path:
    """Return `prometheus` or `promtool` from Debian's package, which is unpacked into the download cache."""
    return unpack(Layout.of_checkout(), ["prometheus"], "prometheus") / "usr" / "bin" / name


def promtool(*arguments: str | Path) -> None:
    result = subprocess.run([program("promtool"), *arguments], capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


def assert_alerts_fire(scrape: str, causes: Collection[str], folder: Path) -> None:
    """Assert that an alert fires for each cause if the metrics keep the values of this scrape."""
    firing = {
        "expr": f'count by (cause) (ALERTS{{alertstate="firing", cause=~"{"|".join(causes)}"}})',
        "eval_time": "12m",
        "exp_samples": [{"labels": f'{{cause="{cause}"}}', "value": 1} for cause in causes],
    }
    _test_rules(scrape, firing, folder)


def assert_only_these_alerts_fire(scrape: str, alerts: Collection[str], folder: Path) -> None:
    firing = {
        "expr": 'group by (alertname) (ALERTS{alertstate="firing"})',
        "eval_time": "12m",
        "exp_samples": [{"labels": f'{{alertname="{alert}"}}', "value": 1} for alert in alerts],
    }
    _test_rules(scrape, firing, folder)


def assert_keda_sees(scrape: str, events: int, folder: Path) -> None:
    """Assert the result of the query on which ``keda.yaml`` scales the consumer."""
    (trigger,) = yaml.safe_load((DEPLOY / "keda.yaml").read_text())["spec"]["triggers"]
    samples = [{"labels": "{}", "value": events}]
    _test_rules(scrape, {"expr": trigger["metadata"]["query"], "eval_time": "1m", "exp_samples": samples}, folder)


def _test_rules(scrape: str, firing: Mapping[str, object], folder: Path) -> None:
    prefixes = ("pillarbox_outbox", "pillarbox_subscription")
    samples = [line.rpartition(" ") for line in scrape.splitlines() if line.startswith(prefixes)]
    series = [{"series": name, "values": f"{float(value):f}x15"} for name, _, value in samples]
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [firing]}
    file = folder / "alerts_test.yaml"
    file.write_text(json.dumps({"rule_files": [str(DEPLOY / "alerts.yaml")], "tests": [test]}))  # which is YAML, too
    promtool("test", "rules", file)
