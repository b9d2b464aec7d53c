"""The files in deploy/ match the program: options exist, probes use real endpoints, and stop timeouts suffice."""

import re
import shlex
from typing import Any

import pytest
import typer.main
import yaml

from pillarbox import RelaySettings
from pillarbox.cli.app import make_app
from pillarbox.cli.exit_codes import ExitCode
from pillarbox.ops.telemetry.server import monitoring_routes
from pillarbox.support.listen_address import ListenAddress
from tests.support.paths import ROOT

FOLDER = ROOT / "deploy"
UNIT = (FOLDER / "pillarbox-relay.service").read_text()
TEMPLATES: dict[str, Any] = {
    document["metadata"]["name"]: document["spec"]["template"]
    for document in yaml.safe_load_all((FOLDER / "kubernetes.yaml").read_text())
    if document["kind"] == "Deployment"
}
PATHS = set(monitoring_routes(None))  # type: ignore[arg-type]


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


@pytest.mark.parametrize("name", TEMPLATES)
def test_the_probes_and_prometheus_use_the_port_of_the_command(name: str) -> None:
    (container,) = TEMPLATES[name]["spec"]["containers"]
    port = ListenAddress.parse(check_command(container["command"])["--http"]).port
    assert container["ports"] == [{"name": "http", "containerPort": port}]
    annotations = TEMPLATES[name]["metadata"]["annotations"]
    assert (annotations["prometheus.io/port"], annotations["prometheus.io/path"]) == (str(port), "/metrics")
    expected = {"livenessProbe": "/health", "readinessProbe": "/ready", "startupProbe": "/health"}
    for probe, path in expected.items():
        assert container[probe]["httpGet"] == {"path": path, "port": "http"}
        assert path in PATHS


def test_the_grace_period_exceeds_the_shutdown_timeout() -> None:
    assert TEMPLATES["pillarbox-relay"]["spec"]["terminationGracePeriodSeconds"] > RelaySettings().shutdown_timeout


def test_no_pod_gets_a_token_for_the_kubernetes_api() -> None:
    documents = yaml.safe_load_all((FOLDER / "kubernetes.yaml").read_text())
    pods = [document["spec"]["template"]["spec"] for document in documents if document["kind"] == "Deployment"]
    assert {pod.get("automountServiceAccountToken") for pod in pods} == {False}


@pytest.mark.parametrize("name", TEMPLATES)
def test_the_command_is_not_pid_1_and_can_write_temporary_files(name: str) -> None:
    pod = TEMPLATES[name]["spec"]
    (container,) = pod["containers"]
    writable = {volume["name"] for volume in pod["volumes"] if "emptyDir" in volume}
    assert pod["shareProcessNamespace"] is True
    assert [mount["mountPath"] for mount in container["volumeMounts"] if mount["name"] in writable] == ["/tmp"]


def test_the_unit_hides_home_folders_without_denying_access_to_them() -> None:
    """After "Permission denied" for ~/.postgresql/postgresql.crt, libpq connects without TLS."""
    assert [line for line in UNIT.splitlines() if line.startswith("ProtectHome")] == ["ProtectHome=tmpfs"]
