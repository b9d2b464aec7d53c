"""The files in deploy/ match the program: options exist, probes use real endpoints, and stop timeouts suffice."""

import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import typer.main
import yaml

from pillarbox import RelaySettings
from pillarbox.cli.app import make_app
from pillarbox.cli.exit_codes import ExitCode
from pillarbox.telemetry.server import ListenAddress, relay_routes
from tests.paths import ROOT

FOLDER = ROOT / "deploy"
UNIT = (FOLDER / "pillarbox-relay.service").read_text()
DOCUMENTS: list[dict[str, Any]] = list(yaml.safe_load_all((FOLDER / "kubernetes.yaml").read_text()))
DEPLOYMENT = next(document for document in DOCUMENTS if document["kind"] == "Deployment")
POD = DEPLOYMENT["spec"]["template"]["spec"]
(CONTAINER,) = POD["containers"]
PATHS = set(relay_routes(None))  # type: ignore[arg-type]


def check_command(words: list[str]) -> dict[str, str]:
    """Check that every option in a ``pillarbox`` command line exists, and return the options with their values."""
    command = typer.main.get_command(make_app()).commands[words[1]]  # type: ignore[attr-defined]
    options = {word for word in words if word.startswith("--")}
    known = {option for parameter in command.params for option in parameter.opts}
    assert options <= known
    return {option: words[words.index(option) + 1] for option in options if option != words[-1]}


def test_the_systemd_unit_has_a_valid_command_timeout_and_exit_codes() -> None:
    settings = dict(re.findall(r"^(\w+)=(.*)$", UNIT, re.MULTILINE))
    command = shlex.split(settings["ExecStart"])
    ListenAddress.parse(check_command(["pillarbox", *command[1:]])["--http"])
    assert int(settings["TimeoutStopSec"]) > RelaySettings().shutdown_timeout
    fatal_codes = {ExitCode.USAGE, ExitCode.CONFIG}
    assert set(map(int, settings["RestartPreventExitStatus"].split())) == fatal_codes


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd-analyze is not installed")
def test_systemd_finds_nothing_wrong_with_the_unit(tmp_path: Path) -> None:
    unit = tmp_path / "pillarbox-relay.service"
    local_unit = UNIT.replace("/opt/pillarbox/bin/pillarbox", sys.executable).replace("User=pillarbox", "User=root")
    unit.write_text(local_unit)
    result = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", str(unit)], capture_output=True, text=True, timeout=60, check=False
    )
    assert str(unit) not in result.stderr, result.stderr
    assert "pillarbox-relay.service:" not in result.stderr, result.stderr


def test_each_kubernetes_object_has_the_required_fields() -> None:
    assert [document["kind"] for document in DOCUMENTS] == ["Job", "Deployment", "PodDisruptionBudget"]
    for document in DOCUMENTS:
        assert document["apiVersion"]
        assert re.fullmatch(r"[a-z0-9-]+", document["metadata"]["name"])
        template = document["spec"].get("template")
        selector = document["spec"].get("selector")
        if template and selector:
            assert selector["matchLabels"].items() <= template["metadata"]["labels"].items()
    assert DOCUMENTS[2]["spec"]["selector"] == DEPLOYMENT["spec"]["selector"]


def test_the_probes_use_existing_endpoints() -> None:
    port = ListenAddress.parse(check_command(CONTAINER["command"])["--http"]).port
    assert CONTAINER["ports"] == [{"name": "http", "containerPort": port}]
    annotations = DEPLOYMENT["spec"]["template"]["metadata"]["annotations"]
    assert (annotations["prometheus.io/port"], annotations["prometheus.io/path"]) == (str(port), "/metrics")
    expected = {"livenessProbe": "/health", "readinessProbe": "/ready", "startupProbe": "/health"}
    for probe, path in expected.items():
        assert CONTAINER[probe]["httpGet"] == {"path": path, "port": "http"}
        assert path in PATHS


def test_the_grace_period_exceeds_the_shutdown_timeout() -> None:
    assert POD["terminationGracePeriodSeconds"] > RelaySettings().shutdown_timeout
