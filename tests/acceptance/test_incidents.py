"""For each incident, `status` reports the cause, an alert fires, and the suggested commands resolve it."""

import json
import shlex
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import pytest

from tests.support.cli.endpoints import HTTP_ON_ANY_PORT, get
from tests.support.cli.incidents import INCIDENTS, Deployment, Incident, until
from tests.support.cli.processes import Cli, Inline
from tests.support.ops.prometheus import assert_alerts_fire
from tests.support.outbox.state_query import DELIVERIES

WITHOUT_CONSUMER = ("consumer-down", "destination-unconsumed")  # most of these deployments run no consumer


@pytest.mark.services
@pytest.mark.timeout(600)
@pytest.mark.parametrize("database", ["postgres", "mysql"])
@pytest.mark.parametrize("cause_incident", INCIDENTS)
def test_incident_is_diagnosed_alerted_and_resolved(
    cause_incident: Callable[[Deployment], Incident],
    database: str,
    request: pytest.FixtureRequest,
    cli: Cli,
    inline: Inline,
) -> None:
    latest_findings: list[dict[str, Any]] = []

    def findings(expected_text: str = "") -> list[dict[str, Any]]:
        deployment.supervise()
        reported = inline.run("status", "--json", env=deployment.shop.env).json["findings"]
        latest_findings[:] = [item for item in reported if item["cause"] not in WITHOUT_CONSUMER]
        return [
            item
            for item in latest_findings
            if not expected_text or (item["cause"] == incident.cause and expected_text in json.dumps(item))
        ]

    with ExitStack() as stack:
        stack.callback(
            lambda: print(latest_findings, *(relay.err[-1500:] for relay in deployment.relays[-1:] if latest_findings))
        )
        deployment = Deployment(request, database, cli, stack)
        incident, started_at = cause_incident(deployment), time.monotonic()
        until(lambda: findings(incident.expected_text), incident.cause, 60)
        seconds, finding = time.monotonic() - started_at, findings(incident.expected_text)[0]
        status_text = inline.run("status", env=deployment.shop.env).out

        exporter = deployment.start("metrics", *HTTP_ON_ANY_PORT)
        exporter.wait_for(incident.cause, 60)
        assert incident.cause in get(exporter, "/ready")[1]
        assert_alerts_fire(get(exporter, "/metrics")[1], [incident.cause], cli.folder)

        incident.fix()
        to_resolve = [item for item in findings() if item["cause"] == incident.then] if incident.then else [finding]
        for item in to_resolve:
            for line in item["commands"]:
                run_suggested_command(deployment, inline, line)
        deployment.add(5)
        until(lambda: not deployment.count(f"{DELIVERIES} WHERE status <> 'SENT'") and not findings(), "recovery")
    print(f"diagnosed after {seconds:.1f} s\n{status_text}")


def run_suggested_command(deployment: Deployment, inline: Inline, line: str) -> None:
    _, *arguments = shlex.split(line)
    if arguments == ["relay"]:
        deployment.start_relay()
    elif arguments[0] == "reconcile":
        report = inline.run(*arguments, "--inbox", deployment.inbox, "--json", env=deployment.shop.env).json
        assert report["found"]["ghost"] == deployment.ghosts, report
    else:
        needs_confirmation = "replay" in arguments
        result = inline.run(*arguments, *["--yes"] * needs_confirmation, env=deployment.shop.env)
        assert result.code == 0 or (arguments == ["doctor"] and result.out), result
