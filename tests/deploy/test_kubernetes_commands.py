"""The commands, ports and probes of deploy/kubernetes.yaml and the query of deploy/keda.yaml work with real servers.

The containers run as local processes. Only their listen addresses differ from those in the manifest.
"""

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest
import yaml

from pillarbox_lab.ports import free_port
from services import apt
from services.layout import Layout
from services.process import Process
from services.waiting import wait_until
from tests.support.cli.processes import Cli, Started, environment
from tests.support.paths import ROOT
from tests.support.servers.rabbitmq_management import with_api

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

DEPLOY = ROOT / "deploy"
TEMPLATES = {
    document["metadata"]["name"].removeprefix("pillarbox-"): document["spec"]["template"]
    for document in yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text())
    if document["kind"] == "Deployment"
}


class Pod:
    """Runs the containers of a pod in order, as a kubelet does. ``secret`` has the keys of the Secret `pillarbox`."""

    def __init__(self, name: str, cli: Cli, secret: dict[str, str]) -> None:
        self._template, self._cli, self._secret = TEMPLATES[name], cli, secret
        (self._container,) = self._template["spec"]["containers"]
        self.address = f"127.0.0.1:{free_port()}"

    def _start(self, container: dict[str, Any], stack: ExitStack) -> Started:
        required = [source["secretRef"] for source in container["envFrom"] if not source["secretRef"].get("optional")]
        assert required == [{"name": "pillarbox"}]
        program, *arguments = container["command"]
        assert program == "pillarbox"
        for port in container.get("ports", []):
            arguments[arguments.index(f"0.0.0.0:{port['containerPort']}")] = self.address
        return stack.enter_context(self._cli.started(*arguments, env=self._secret | {"PYTHONUNBUFFERED": "1"}))

    def start_init_containers(self, stack: ExitStack) -> list[Started]:
        return [self._start(container, stack) for container in self._template["spec"]["initContainers"]]

    def start_container(self, stack: ExitStack) -> None:
        self.running = self._start(self._container, stack)

    def probe(self, kind: str) -> int | None:
        """Return the status code of a probe, or None if the port is closed."""
        request = self._container[f"{kind}Probe"]["httpGet"]
        try:
            return httpx.get(f"http://{self.address}{request['path']}", timeout=30).status_code
        except httpx.ConnectError:
            return None

    def wait_for_probe(self, kind: str) -> None:
        self.running.until(lambda: self.probe(kind) == 200, timeout=120)

    def stop(self) -> None:
        self.running.process.terminate()
        result = self.running.ended()
        assert result.code == 0, result.err


@pytest.fixture
def cli(tmp_path: Path) -> Cli:
    """Runs commands in a folder with the files of the image's working directory."""
    return Cli(shutil.copytree(DEPLOY / "compose", tmp_path / "app"))


@contextmanager
def started_pods(cli: Cli, secret: dict[str, str]) -> Iterator[dict[str, Pod]]:
    """Start one pod of each Deployment. Their init containers run at the same time, as after `kubectl apply`."""
    pods = {name: Pod(name, cli, secret) for name in TEMPLATES}
    with ExitStack() as stack:
        for init in [init for pod in pods.values() for init in pod.start_init_containers(stack)]:
            assert init.ended(timeout=120).code == 0, init.err
        for pod in pods.values():
            pod.start_container(stack)
        for pod in pods.values():
            pod.wait_for_probe("startup")
        yield pods


@contextmanager
def started_prometheus(targets: list[str], folder: Path) -> Iterator[str]:
    program = apt.unpack(Layout.of_checkout(), ["prometheus"], "prometheus") / "usr" / "bin" / "prometheus"
    job = {"job_name": "pods", "scrape_interval": "2s", "static_configs": [{"targets": targets}]}
    config, address = folder / "prometheus.yaml", f"127.0.0.1:{free_port()}"
    config.write_text(json.dumps({"scrape_configs": [job]}))
    process = Process("prometheus", folder / "prometheus.json", folder / "prometheus.log")
    process.spawn(
        [program, f"--config.file={config}", f"--web.listen-address={address}", f"--storage.tsdb.path={folder}/data"]
    )
    try:
        process.wait(lambda: "Server is ready" in process.log.read_text(), 120)
        yield f"http://{address}"
    finally:
        process.kill()


def test_the_pods_process_an_order_and_the_autoscaler_sees_the_lag(
    cli: Cli, postgres_url: str, rabbitmq4_url: str, tmp_path: Path
) -> None:
    secret = {"PILLARBOX_DATABASE": postgres_url, "PILLARBOX_BROKER": with_api(rabbitmq4_url)}
    (trigger,) = yaml.safe_load((DEPLOY / "keda.yaml").read_text())["spec"]["triggers"]

    def run_shop(command: str) -> None:
        arguments = [sys.executable, "shop.py", command]
        subprocess.run(arguments, cwd=cli.folder, env=environment(secret), check=True, timeout=60)

    def query(expression: str) -> list[str]:
        response = httpx.get(f"{prometheus}/api/v1/query", params={"query": expression}, timeout=30)
        return [series["value"][1] for series in response.raise_for_status().json()["data"]["result"]]

    def wait_for_value(expression: str, value: int) -> None:
        wait_until(lambda: query(expression) == [str(value)], 120, lambda: f"{expression}: {query(expression)}")

    run_shop("setup")
    with (
        started_pods(cli, secret) as pods,
        started_prometheus([pod.address for pod in pods.values()], tmp_path) as prometheus,
    ):
        for pod in pods.values():
            pod.wait_for_probe("readiness")
            assert pod.probe("liveness") == 200
        run_shop("order")
        wait_for_value("sum(up)", 3)
        wait_for_value(trigger["metadata"]["query"], 0)
        pods["consumer"].running.until(lambda: "Reserving stock for order 1" in pods["consumer"].running.out)

        pods["consumer"].stop()
        run_shop("order")
        run_shop("order")
        # The relay and the metrics process both report the two events. The query must count them once.
        wait_for_value("count(pillarbox_subscription_ready_events == 2)", 2)
        assert query(trigger["metadata"]["query"]) == ["2"]

        pods["relay"].stop()
        pods["metrics"].stop()


def test_the_pods_start_and_are_not_restarted_during_a_broker_outage(cli: Cli, postgres_url: str) -> None:
    secret = {"PILLARBOX_DATABASE": postgres_url, "PILLARBOX_BROKER": f"amqp://shop:shop@127.0.0.1:{free_port()}/%2F"}
    with started_pods(cli, secret) as pods:
        probes = {name: (pod.probe("liveness"), pod.probe("readiness")) for name, pod in pods.items()}
        assert probes == {"relay": (200, 503), "consumer": (200, 503), "metrics": (200, 200)}
        for pod in pods.values():
            pod.stop()
