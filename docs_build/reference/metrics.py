"""The Prometheus metrics, from the collectors, and the alert rules, from `deploy/alerts.yaml`."""

import re
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

import yaml
from prometheus_client import Metric

from docs_build.paths import ROOT
from docs_build.reference.descriptions import require
from docs_build.reference.markdown import code_list, prose, table
from pillarbox.ops.sql.snapshot import Backlog, Diagnosis, Facts
from pillarbox.ops.status.diagnose import runbooks
from pillarbox.ops.telemetry import metrics
from pillarbox.ops.telemetry.backlog import BacklogReading
from pillarbox.support.process.health import Health

SECTIONS = {
    "relay": "Relay metrics",
    "outbox": "Outbox metrics",
    "subscription": "Consumer lag metrics",
    "consumer": "Consumer metrics",
    "build": "Version",
}


class SampleMonitor:
    """Reports a value for every relay and outbox metric, because the collector omits metrics that have none."""

    def snapshots(self) -> list[metrics.RelaySnapshot]:
        return [metrics.RelaySnapshot("", "", dict.fromkeys(metrics.RELAY_COUNTERS, 0), _health(metrics.RELAY_GAUGES))]

    def backlogs(self, *, wait: bool = True) -> dict[str, BacklogReading]:
        facts = Facts(datetime.now(UTC), backlog=Backlog({}, None, relays=0, unowned=0))
        return {"": BacklogReading(Diagnosis([], facts), age=0, duration=0, errors=0)}


def generate() -> Iterator[str]:
    families = _collect()
    for prefix, title in SECTIONS.items():
        yield f"## {title}"
        rows = [_row(name, family) for name, family in families.items() if name.startswith(f"pillarbox_{prefix}_")]
        yield table(("Metric", "Description"), rows)
    yield "## List of alerts"
    yield "These Prometheus rules are in `deploy/alerts.yaml`."
    for group in yaml.safe_load((ROOT / "deploy" / "alerts.yaml").read_text(encoding="utf-8"))["groups"]:
        for rule in group["rules"]:
            yield from _describe_alert(rule)


def _health(gauges: Any) -> Health:
    return Health(True, True, (), dict.fromkeys(gauges, 0))


def _collect() -> dict[str, Metric]:
    """Return the metrics by the names that Prometheus shows."""
    counters = dict.fromkeys(metrics.CONSUMER_COUNTERS, 0)
    consumer = metrics.ConsumerCollector("", lambda: counters, lambda: _health(metrics.CONSUMER_GAUGES))
    families = [*metrics.RelayCollector(SampleMonitor()).collect(), *consumer.collect()]
    return {family.name + ("_total" if family.type == "counter" else ""): family for family in families}


def _row(name: str, family: Metric) -> tuple[str, str]:
    labels = family.samples[0].labels.keys() - {"le"} if family.samples else set()
    if name.startswith("pillarbox_outbox_"):  # Some of these have no sample while the outbox is empty.
        labels |= {"outbox", metrics.SECOND_LABELS.get(name.removeprefix("pillarbox_outbox_"), "outbox")}
    if name.startswith("pillarbox_subscription_"):
        labels |= {"outbox", "consumer", "source"}
    description = prose(require(family.documentation, name))
    return f"`{name}`<br><small>{family.type}; labels: {code_list(sorted(labels))}</small>", f"{description}."


def _describe_alert(rule: dict[str, Any]) -> Iterator[str]:
    yield f"### {rule['alert']}"
    summary = require(rule["annotations"].get("summary"), rule["alert"])
    summary = re.sub(r"\{\{ \$(?:labels\.)?(\w+).*?\}\}", r"`<\1>`", summary)
    delay = f"after {rule['for']}" if "for" in rule else "immediately"
    yield f"Message: {summary}."
    yield f"The alert fires {delay}, with the severity `{rule['labels']['severity']}`."
    yield f"```promql\n{rule['expr'].strip()}\n```"
    causes = re.search(r'cause=~?"(.*?)"', rule["expr"])
    if names := [name for name in runbooks() if causes and re.fullmatch(causes[1], name)]:
        yield "Runbooks: " + ", ".join(f"[{name}](../operations/runbooks.md#{name})" for name in names) + "."
