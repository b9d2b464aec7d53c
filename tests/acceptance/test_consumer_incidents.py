"""For each incident on the way to a handler, `status` reports the cause, an alert fires, and the advice works.

The incidents mostly wait, so run them with `-n 4`. With `-rP`, pytest prints how long each diagnosis took.
"""

import json
import shlex
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import pytest

from services.waiting import wait_until
from tests.support.cli.consumer_incidents import (
    GAPS_ON_KAFKA,
    INCIDENTS,
    LOSING_EVENTS,
    ConsumerDeployment,
    read_only_inbox,
)
from tests.support.cli.endpoints import HTTP_ON_ANY_PORT, get
from tests.support.cli.incidents import Incident
from tests.support.cli.processes import Cli, Inline
from tests.support.ops.prometheus import assert_alerts_fire


@pytest.mark.long
@pytest.mark.services
@pytest.mark.timeout(600)
@pytest.mark.parametrize("broker", [pytest.param("kafka", marks=pytest.mark.kafka), "rabbitmq"])
@pytest.mark.parametrize("cause_incident", INCIDENTS)
def test_incident_is_diagnosed_alerted_and_resolved(
    cause_incident: Callable[[ConsumerDeployment], Incident | None],
    broker: str,
    request: pytest.FixtureRequest,
    cli: Cli,
    inline: Inline,
) -> None:
    log: list[str] = []  # printed at the end, because each command discards the captured output
    has_gap = broker == "kafka" and cause_incident in GAPS_ON_KAFKA

    def run(*arguments: str) -> Any:
        return inline.run(*arguments, env=deployment.shop.env)

    def findings(cause: str = "", text: str = "") -> list[dict[str, Any]]:
        deployment.supervise()
        reported = run("status", "--json", *deployment.options).json["findings"]
        if (line := f"findings: {[(item['title'], item['evidence'][:1]) for item in reported]}") not in log[-1:]:
            log.append(line)
        if cause_incident not in LOSING_EVENTS and not has_gap:
            assert "consumer-missed-events" not in str(reported), reported
        return [item for item in reported if cause in ("", item["cause"]) and text in json.dumps(item)]

    def follow(finding: dict[str, Any]) -> None:
        for line in finding["commands"]:
            if not line.startswith("pillarbox"):
                deployment.shop.execute(line)
                continue
            _, *arguments = shlex.split(line)
            result = run(*arguments, *["--yes"] * bool({"replay", "redirect", "requeue"} & {*arguments}))
            log.append(f"$ {line}\n{result.out}{result.err}")
            if arguments[:2] == ["failures", "replay"] and "No failed event matches" in result.out:
                continue  # The consumer has already retried the events automatically.
            assert result.code == (1 if arguments[0] == "reconcile" else 0)  # 1 means that it found the events

    with ExitStack() as stack:
        stack.callback(lambda: print(*log, deployment.consumer.err[-1500:], sep="\n"))
        deployment = ConsumerDeployment(request, "postgres", cli, stack)
        deployment.begin(broker, separate_inbox=cause_incident is read_only_inbox)
        assert not findings()
        if incident := cause_incident(deployment):
            started_at = time.monotonic()
            # A finding can disappear again for a few seconds, until a heartbeat shows that no event has succeeded.
            finding, *_ = wait_until(
                lambda: findings(incident.cause, incident.expected_text), 60, incident.cause, interval=1
            )
            log.append(f"diagnosed after {time.monotonic() - started_at:.1f} s")
            log.append(run("status", *deployment.options).out)

            exporter = deployment.start("metrics", *HTTP_ON_ANY_PORT, *deployment.options)
            exporter.until(lambda: deployment.supervise() or incident.cause in exporter.err, 60)
            assert_alerts_fire(get(exporter, "/metrics")[1], [incident.cause], cli.folder)
            exporter.process.kill()

            incident.fix()
            follow(findings(incident.then)[0] if incident.then else finding)
        deployment.add(5)
        if has_gap:  # It is reported even after the repair, until an operator runs the runbook's last step.
            wait_until(lambda: findings(text="may have missed") and deployment.is_all_handled(), 90, "gap", interval=1)
            assert run("ack", "consumer-missed-events", "--resolved", "--reason", "repaired").code == 0
        wait_until(lambda: not findings() and deployment.is_all_handled(), 90, "recovery", interval=1)
