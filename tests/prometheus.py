"""The shipped alerts, judged by Prometheus' own promtool."""

import json
import subprocess
from collections.abc import Collection
from pathlib import Path

from services.apt import unpack
from services.place import Place
from tests.paths import ROOT

DEPLOY = ROOT / "deploy"


def promtool(*arguments: str | Path) -> None:
    """Out of Debian's prometheus, unpacked into the cache of downloads: nothing has to be installed."""
    program = unpack(Place.of_checkout(), ["prometheus"], "prometheus") / "usr" / "bin" / "promtool"
    done = subprocess.run([program, *arguments], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def assert_rings(scrape: str, causes: Collection[str], folder: Path) -> None:
    """If the metrics stay as they are in this scrape, an alert rings for each of the causes."""
    samples = [line.rpartition(" ") for line in scrape.splitlines() if line.startswith("pillarbox_outbox")]
    firing = {
        "expr": f'count by (cause) (ALERTS{{alertstate="firing", cause=~"{"|".join(causes)}"}})',
        "eval_time": "12m",
        "exp_samples": [{"labels": f'{{cause="{one}"}}', "value": 1} for one in causes],
    }
    series = [{"series": name, "values": f"{float(value):f}x15"} for name, _, value in samples]
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [firing]}
    file = folder / "rings.yaml"
    file.write_text(json.dumps({"rule_files": [str(DEPLOY / "alerts.yaml")], "tests": [test]}))  # which is YAML, too
    promtool("test", "rules", file)
