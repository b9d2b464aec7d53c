"""Buildah builds the Dockerfile and runs the image, and Docker Compose accepts compose.yaml. Buildah needs root.

The tests use no container registry. Debian 13 with conda-forge's Python takes the place of the official base image.
"""

import json
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from pillarbox_lab.ports import free_port
from services import apt, conda
from services.cache import kept
from services.layout import Layout
from services.process import run
from tests.support.cli.processes import Started
from tests.support.paths import ROOT
from tests.support.servers.rabbitmq_management import with_api

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

CLIENTS = "psycopg, pymysql, confluent_kafka, pika, nats, redis, boto3, uvicorn, prometheus_client"


class Buildah:
    """Buildah with its own storage. Its containers use the host's network and process IDs."""

    def __init__(self, folder: Path) -> None:
        if missing := apt.missing([apt.Package("buildah", command="buildah"), apt.MMDEBSTRAP]):
            apt.install(missing, Layout.of_checkout())
        self.command = ["buildah", "--storage-driver=vfs", f"--root={folder}/storage", f"--runroot={folder}/run"]

    def __call__(self, *arguments: str | Path) -> str:
        result = subprocess.run([*self.command, *arguments], capture_output=True, text=True, timeout=900)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout.strip()


def create_base_image(buildah: Buildah) -> None:
    layout = Layout.of_checkout()
    ((name, version),) = set(re.findall(r"^FROM (python:([\d.]+)-slim)", (ROOT / "Dockerfile").read_text(), re.M))

    def install_debian(folder: Path) -> None:
        command = ["mmdebstrap", "--variant=essential", "--include=passwd,ca-certificates,libstdc++6", "trixie"]
        run([*command, folder], layout.path("log") / "trixie-essential.log", seconds=900)

    container = buildah("from", "scratch")
    buildah("add", container, kept(layout.cache / "trixie-essential", install_debian), "/")
    buildah("add", container, conda.unpack(layout, f"python={version}", f"python{version}"), "/usr/local")
    variables = ["PATH=/usr/local/bin:/usr/sbin:/usr/bin", "PIP_CERT=/etc/ssl/certs/ca-certificates.crt"]
    variables += [f"PIP_INDEX_URL={index}"] if (index := os.environ.get("PIP_INDEX_URL")) else []
    buildah("config", *(f"--env={variable}" for variable in variables), container)
    buildah("commit", "--rm", container, name)


@pytest.fixture
def buildah(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Buildah]:
    monkeypatch.setenv("BUILDAH_ISOLATION", "chroot")
    buildah = Buildah(tmp_path)
    try:
        create_base_image(buildah)
        yield buildah
    finally:  # The images take gigabytes, and pytest keeps its temporary folders.
        buildah("rm", "--all")
        buildah("rmi", "--all", "--force")


def test_the_image_publishes_and_consumes_an_order(
    buildah: Buildah, postgres_url: str, rabbitmq4_url: str, tmp_path: Path
) -> None:
    certificates = "--volume=/etc/ssl/certs:/etc/ssl/certs:ro"  # for a package index with a private certificate
    buildah("build", "--format=docker", "--pull-never", certificates, "--tag=shop", ROOT)
    config = json.loads(buildah("inspect", "--type=image", "shop"))["Docker"]["config"]
    urls = [f"--env=PILLARBOX_DATABASE={postgres_url}", f"--env=PILLARBOX_BROKER={with_api(rabbitmq4_url)}"]
    in_container = ["run", "--cap-drop=ALL", *urls, buildah("from", "--pull-never", "shop"), "--"]
    port = str(free_port())
    command, health_check = (
        [word.replace("0.0.0.0", "127.0.0.1").replace("9464", port) for word in words]
        for words in (config["Cmd"], config["Healthcheck"]["Test"][1:])
    )

    def is_healthy() -> bool:
        check = subprocess.run([*buildah.command, *in_container, *health_check], capture_output=True, timeout=60)
        return check.returncode == 0

    assert buildah(*in_container, "id", "-u") == "10001"
    buildah(*in_container, "python", "-c", f"import {CLIENTS}")
    buildah(*in_container, "sh", "-c", "pillarbox --app shop:box init && python shop.py setup && python shop.py order")
    assert not is_healthy()

    out, err = tmp_path / "relay.out", tmp_path / "relay.err"
    print_pid = ["sh", "-c", 'echo $$; exec "$@"', "sh"]  # An engine sends SIGTERM to the container's process.
    with out.open("wb") as out_file, err.open("wb") as err_file:
        arguments = [*buildah.command, *in_container, *print_pid, *command]
        relay = Started(subprocess.Popen(arguments, stdout=out_file, stderr=err_file), out, err)
    relay.until(lambda: relay.out)
    try:
        relay.until(is_healthy, timeout=120)
        consume = [*in_container, "pillarbox", "consume", "shop:consumer", "--until-empty"]
        relay.until(lambda: "Reserving stock for order 1" in buildah(*consume), timeout=120)
    finally:
        if relay.process.poll() is None:
            os.kill(int(relay.out), signal.SIGTERM)
        result = relay.ended()
    assert result.code == 0, result.err


@pytest.mark.parametrize("file", ["compose.yaml", "services/compose.yaml"])
def test_docker_compose_accepts_the_file_without_a_warning(file: str) -> None:
    installation = conda.unpack(Layout.of_checkout(), "docker-compose=5", "docker-compose-5")
    command = [installation / "bin" / "docker-compose", "--file", ROOT / file, "--profile=*", "config", "--quiet"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert (result.returncode, result.stderr) == (0, "")
