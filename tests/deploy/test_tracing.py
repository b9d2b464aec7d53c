"""The commands of docs/operations/monitoring.md, with a Jaeger server."""

import os
import re
import shlex
import sys
from pathlib import Path
from typing import Any

import pytest

from pillarbox_lab.ports import free_port
from services import jaeger
from services.layout import Layout
from services.waiting import wait_until
from tests.support.cli.processes import COMMAND
from tests.support.docs.guides import read_section
from tests.support.extra_packages import install_packages
from tests.support.ops.orders_deployment import TIMEOUT, Orders, deploy_orders, get_data, is_ready, stop
from tests.support.paths import ROOT, python_path

pytestmark = [pytest.mark.long, pytest.mark.timeout(1500)]  # The first run builds Jaeger.

REQUIREMENTS = ROOT / "requirements" / "tracing.in"
JAEGER_LISTENERS = [
    *("admin.http", "query.http-server", "query.grpc-server", "http-server"),
    *("collector.otlp.grpc", "collector.otlp.http", "collector.grpc-server", "collector.http-server"),
]
JAEGER_UDP_LISTENERS = ["jaeger-binary", "jaeger-compact", "zipkin-compact"]
REQUEST = """
from opentelemetry import trace
from orders_app import change_order

with trace.get_tracer("shop").start_as_current_span("POST /orders"):
    change_order(1)
"""


def start_jaeger(orders: Orders) -> tuple[str, str]:
    """Return the URLs of the query API and of the OTLP receiver."""
    addresses = {name: f"127.0.0.1:{free_port()}" for name in JAEGER_LISTENERS}
    options = [f"--{name}.host-port={address}" for name, address in addresses.items()]
    options += [f"--processor.{name}.server-host-port=127.0.0.1:{free_port()}" for name in JAEGER_UDP_LISTENERS]
    server = orders.start([jaeger.program(Layout.of_checkout()), "--collector.otlp.enabled", *options])
    server.until(lambda: is_ready(f"http://{addresses['admin.http']}"), TIMEOUT)
    return f"http://{addresses['query.http-server']}/api", f"http://{addresses['collector.otlp.grpc']}"


def test_one_trace_leads_from_the_request_through_the_relay_to_the_handler(tmp_path: Path, postgres_url: str) -> None:
    page = read_section(ROOT / "docs/operations/monitoring.md", "Tracing")
    install, *exports, relay_command, consumer_command = map(shlex.split, re.findall(r"(?m)^\$ (.*)", page))
    assert install == ["pip", "install", *re.findall(r"(?m)^[\w-]+$", REQUIREMENTS.read_text())]
    packages = install_packages("tracing")
    launcher = [sys.executable, str(packages / "bin" / "opentelemetry-instrument")]

    with deploy_orders(tmp_path, postgres_url) as orders:
        api, receiver = start_jaeger(orders)
        env = dict(word.replace("http://jaeger:4317", receiver).split("=") for line in exports for word in line[1:])
        env |= {"PYTHONPATH": python_path(packages), "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        orders.run([*COMMAND, "init"])
        processes = []
        for service_name, program, *command in (relay_command, consumer_command):
            assert program == "opentelemetry-instrument"
            command = [word.replace("shop:", "orders_app:") for word in command]
            processes.append(orders.start([*launcher, *command], **env, **dict([service_name.split("=")])))
        orders.run([*launcher, sys.executable, "-c", REQUEST], **env, OTEL_SERVICE_NAME="shop")

        def find_complete_traces() -> list[Any]:
            return [trace for trace in get_data(f"{api}/traces", {"service": "shop"}) or () if len(trace["spans"]) >= 3]

        (trace,) = wait_until(find_complete_traces, TIMEOUT, lambda: str([p.err for p in processes]), interval=0.5)
        for process in processes:
            stop(process)
            assert not re.search("WARNING|ERROR", process.err), process.err

    names = {span["spanID"]: span["operationName"] for span in trace["spans"]}
    assert {
        (
            trace["processes"][span["processID"]]["serviceName"],
            span["operationName"],
            *(names[parent["spanID"]] for parent in span["references"] if parent["refType"] == "CHILD_OF"),
        )
        for span in trace["spans"]
    } == {
        ("shop", "POST /orders"),
        ("relay", "send orders", "POST /orders"),
        ("stock", "process orders", "POST /orders"),
    }
