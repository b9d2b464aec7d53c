"""deploy/kubernetes.yaml on a real Kubernetes API server, with the controllers that create and protect pods.

There is no kubelet, so no container runs. `test_kubernetes_commands.py` runs the containers' commands.
"""

import json
import re
import secrets
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
import yaml

from pillarbox_lab.ports import free_port
from services import conda
from services.layout import Layout
from services.process import Process
from services.waiting import wait_until
from tests.support.paths import ROOT

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

VERSION = "1.34"
MANIFEST = (ROOT / "deploy" / "kubernetes.yaml").read_text()
WORKLOADS = [document["spec"] for document in yaml.safe_load_all(MANIFEST) if "template" in document["spec"]]
POD_COUNT = sum(workload.get("replicas", 1) for workload in WORKLOADS)


def fetch_program(package: str, version: str, name: str) -> Path:
    return conda.unpack(Layout.of_checkout(), f"{package}={version}", f"{package}-{version}") / "bin" / name


@dataclass(frozen=True)
class Kubectl:
    config: Path
    namespace: str = "default"

    def attempt(self, *arguments: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        program = fetch_program("kubernetes-client", VERSION, "kubectl")
        options = [f"--kubeconfig={self.config}", f"--cache-dir={self.config.parent}", f"--namespace={self.namespace}"]
        return subprocess.run([program, *options, *arguments], input=stdin, capture_output=True, text=True, timeout=120)

    def __call__(self, *arguments: str, stdin: str = "") -> str:
        result = self.attempt(*arguments, stdin=stdin)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def get(self, *arguments: str) -> list[Any]:
        return list(json.loads(self("get", *arguments, "--output=json"))["items"])

    def apply(self, manifest: str) -> None:
        self("apply", "--validate=strict", "--warnings-as-errors", "--filename=-", stdin=manifest)

    def evict(self, pod: str) -> subprocess.CompletedProcess[str]:
        """Send the request that `kubectl drain` sends for each pod of a node."""
        eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
        path = f"/api/v1/namespaces/{self.namespace}/pods/{pod}/eviction"
        return self.attempt("create", f"--raw={path}", "--filename=-", stdin=eviction)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kubectl]:
    folder, token, port = tmp_path_factory.mktemp("kubernetes"), secrets.token_hex(), free_port()
    etcd_url, key, kubectl = f"http://127.0.0.1:{free_port()}", folder / "key", Kubectl(folder / "config")
    subprocess.run(["openssl", "genrsa", "-out", key, "2048"], check=True, capture_output=True, timeout=60)
    (folder / "tokens").write_text(f"{token},admin,1,system:masters\n")
    server = {"server": f"https://127.0.0.1:{port}", "insecure-skip-tls-verify": True}
    config = {
        "clusters": [{"name": "test", "cluster": server}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    kubectl.config.write_text(json.dumps(config))

    with ExitStack() as stack:

        def start(program: Path, *options: str) -> Process:
            process = Process(program.name, folder / f"{program.name}.json", folder / f"{program.name}.log")
            process.spawn([program, *options])
            stack.callback(process.kill)
            return process

        start(
            fetch_program("etcd", "3.4", "etcd"),
            f"--data-dir={folder / 'etcd'}",
            f"--listen-client-urls={etcd_url}",
            f"--advertise-client-urls={etcd_url}",
            f"--listen-peer-urls=http://127.0.0.1:{free_port()}",
        )
        api_server = start(
            fetch_program("kubernetes-server", VERSION, "kube-apiserver"),
            f"--etcd-servers={etcd_url}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            f"--secure-port={port}",
            f"--cert-dir={folder}",
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.0.0.0/24",
            f"--token-auth-file={folder / 'tokens'}",
            "--service-account-issuer=test",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
        )
        api_server.wait(lambda: kubectl.attempt("get", "--raw=/readyz").returncode == 0, 180)
        start(
            fetch_program("kubernetes-server", VERSION, "kube-controller-manager"),
            f"--kubeconfig={kubectl.config}",
            "--secure-port=0",
            "--leader-elect=false",
            "--controllers=deployment,replicaset,job,disruption,serviceaccount",
        )
        yield kubectl


@pytest.fixture
def kubectl(cluster: Kubectl) -> Kubectl:
    """A client for a new namespace."""
    kubectl = replace(cluster, namespace=f"shop-{secrets.token_hex(4)}")
    kubectl("create", "namespace", kubectl.namespace)
    wait_until(lambda: kubectl.get("serviceaccounts"), 120, "the account that pods need")
    return kubectl


def wait_for_pods(kubectl: Kubectl, count: int) -> None:
    wait_until(lambda: len(kubectl.get("pods")) == count, what=lambda: f"{count} pods: {kubectl('get', 'events')}")


def start_relays(kubectl: Kubectl, *, ready: bool) -> list[str]:
    """Apply the manifest, report the relays' state as a kubelet would, and return the names of their pods."""
    kubectl.apply(MANIFEST)
    wait_for_pods(kubectl, POD_COUNT)
    pods = [pod["metadata"]["name"] for pod in kubectl.get("pods", "--selector=app=pillarbox-relay")]
    status = {"phase": "Running", "conditions": [{"type": "Ready", "status": str(ready)}]}
    for pod in pods:
        kubectl("patch", "pod", pod, "--subresource=status", "--patch", json.dumps({"status": status}))

    def is_budget_current() -> bool:
        (budget,) = kubectl.get("poddisruptionbudgets")
        return (budget["status"]["expectedPods"], budget["status"]["currentHealthy"]) == (2, 2 if ready else 0)

    wait_until(is_budget_current)
    return pods


def test_a_restricted_namespace_admits_every_pod(kubectl: Kubectl) -> None:
    labels = [f"pod-security.kubernetes.io/{mode}=restricted" for mode in ("enforce", "warn")]
    kubectl("label", "namespace", kubectl.namespace, *labels)
    kubectl.apply(MANIFEST)
    wait_for_pods(kubectl, POD_COUNT)


def test_each_pod_of_a_second_release_runs_its_init_first(kubectl: Kubectl) -> None:
    kubectl.apply(MANIFEST)
    wait_for_pods(kubectl, POD_COUNT)

    kubectl.apply(re.sub(r"image: \S+", "image: shop:next", MANIFEST))

    # No new pod becomes ready, as if `init` had failed. Each Deployment adds one pod, and keeps all old ones.
    wait_for_pods(kubectl, POD_COUNT + len(WORKLOADS))
    new_pods = [pod["spec"] for pod in kubectl.get("pods") if pod["spec"]["containers"][0]["image"] == "shop:next"]
    assert sorted(pod["containers"][0]["command"][1] for pod in new_pods) == ["consume", "metrics", "relay"]
    for pod in new_pods:
        (init,) = pod["initContainers"]
        assert (init["image"], init["command"]) == ("shop:next", ["pillarbox", "init"])


def test_a_release_keeps_the_number_of_consumers_that_an_autoscaler_has_set(kubectl: Kubectl) -> None:
    target = yaml.safe_load((ROOT / "deploy" / "keda.yaml").read_text())["spec"]["scaleTargetRef"]["name"]
    kubectl.apply(MANIFEST)
    kubectl("scale", "deployment", target, "--replicas=3")
    kubectl.apply(re.sub(r"image: \S+", "image: shop:next", MANIFEST))
    assert kubectl("get", "deployment", target, "--output=jsonpath={.spec.replicas}") == "3"


def test_a_broker_outage_does_not_block_a_node_drain(kubectl: Kubectl) -> None:
    for pod in start_relays(kubectl, ready=False):
        result = kubectl.evict(pod)
        assert result.returncode == 0, result.stderr


def test_a_node_drain_does_not_evict_the_last_ready_relay(kubectl: Kubectl) -> None:
    first, second = start_relays(kubectl, ready=True)
    assert kubectl.evict(first).returncode == 0
    assert "disruption budget" in kubectl.evict(second).stderr
