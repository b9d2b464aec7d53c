"""The commands and health checks of compose.yaml and the Dockerfile work, as local processes with real servers."""

import json
import os
import re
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
from sqlalchemy import NullPool, create_engine, text

from pillarbox_lab.ports import free_port
from tests.support.cli.processes import Started, environment
from tests.support.paths import ROOT
from tests.support.servers.rabbitmq_management import with_api

SERVICES = yaml.safe_load((ROOT / "compose.yaml").read_text())["services"]
DOCKERFILE = (ROOT / "Dockerfile").read_text()
IMAGE_HEALTH_CHECK, IMAGE_COMMAND = map(json.loads, re.findall(r"^ *CMD (\[.*\])$", DOCKERFILE, re.M))


class Service:
    """A service of compose.yaml. Only the servers' URLs and the listen address differ from the container's."""

    def __init__(self, name: str, folder: Path, urls: dict[str, str]) -> None:
        settings = SERVICES[name]
        assert urls.keys() <= settings["environment"].keys()
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        variables = environment({**settings["environment"], **urls, "PATH": path, "PYTHONUNBUFFERED": "1"})
        self._options: dict[str, Any] = {"cwd": folder, "env": variables}
        self._out, self._err = folder / f"{name}.out", folder / f"{name}.err"
        self.port = free_port()
        command = settings.get("command", IMAGE_COMMAND)
        ports = re.findall(r"\b\d{4}\b", " ".join(command))

        def localize(words: list[str]) -> list[str]:
            for port in ports:
                words = [word.replace(port, str(self.port)).replace("0.0.0.0", "127.0.0.1") for word in words]
            return words

        self._command = localize(command)
        self._health_check = localize(settings.get("healthcheck", {}).get("test", [])[1:] or IMAGE_HEALTH_CHECK)

    def run(self) -> str:
        result = subprocess.run(self._command, capture_output=True, text=True, timeout=60, **self._options)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def is_healthy(self) -> bool:
        return subprocess.run(self._health_check, capture_output=True, timeout=60, **self._options).returncode == 0

    @contextmanager
    def started(self) -> Iterator[Started]:
        with self._out.open("wb") as out, self._err.open("wb") as err:
            process = subprocess.Popen(self._command, stdout=out, stderr=err, **self._options)
        try:
            yield Started(process, self._out, self._err)
        finally:
            process.kill()
            process.wait(10)


@pytest.mark.long
@pytest.mark.timeout(400)
def test_an_order_reaches_the_consumer_and_the_dashboard(postgres_url: str, rabbitmq4_url: str, tmp_path: Path) -> None:
    (application,) = re.findall(r"^COPY (\S+/) \./$", DOCKERFILE, re.M)
    folder = shutil.copytree(ROOT / application, tmp_path / "app")
    urls = {"PILLARBOX_DATABASE": postgres_url, "PILLARBOX_BROKER": with_api(rabbitmq4_url)}
    services = {name: Service(name, folder, urls) for name, settings in SERVICES.items() if "build" in settings}
    init, order = services.pop("init"), services.pop("order")
    engine = create_engine(postgres_url, poolclass=NullPool)

    def reserved_orders() -> list[int]:
        with engine.connect() as connection:
            return list(connection.scalars(text("SELECT order_id FROM reservations")))

    init.run()
    init.run()  # as on every later `docker compose up`
    with ExitStack() as stack:
        running = {name: stack.enter_context(service.started()) for name, service in services.items()}
        for name, service in services.items():
            running[name].until(service.is_healthy, timeout=60)

        assert order.run() == "Saved order 1\n"
        running["consumer"].until(reserved_orders, timeout=60)
        assert running["consumer"].out == "Reserving stock for order 1\n"

        url = f"http://127.0.0.1:{services['dashboard'].port}/"
        admin = ("admin", SERVICES["dashboard"]["environment"]["DASHBOARD_PASSWORD"])
        # Not the overview: the health check has loaded it, so it may still be cached from before the order.
        assert "order.created" in httpx.get(f"{url}events", auth=admin, timeout=30).raise_for_status().text
        assert httpx.get(url, timeout=30).status_code == 401
        assert httpx.get(url, auth=("admin", "wrong"), timeout=30).status_code == 401
        assert httpx.get(url, auth=admin, headers={"Host": "shop.example"}, timeout=30).status_code == 400

        for name in ("relay", "consumer"):
            running[name].process.terminate()  # as `docker compose stop` does
            assert running[name].ended(timeout=40).code == 0

    assert reserved_orders() == [1]
    assert not any(service.is_healthy() for service in services.values())
