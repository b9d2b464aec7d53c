"""Run the fault lab on MySQL and Kafka with Debezium, for the two tables that the documentation shows.

RocketMQ is included after ``python -m services up rocketmq``. ``--publish`` requires it.
"""

from __future__ import annotations

import argparse
import shutil
import subprocess
import sys
from typing import Any

from bench import machine
from bench.processes.child import CHECKOUT
from bench.runs import Summary
from bench.servers import describe_servers, find_server
from pillarbox_lab.model import NotRun
from pillarbox_lab.results import load_run
from services.access import PREFIX, read_settings
from services.connect import Connect
from services.layout import Layout

OUTPUT = CHECKOUT / ".bench" / "lab"


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser("lab", help="run the fault lab", description=__doc__)
    parser.add_argument("--events", type=int, default=5, help="events per cell")
    parser.add_argument("--strategies", nargs="+", default=(), metavar="ID", help="default: all")
    parser.add_argument(
        "--publish", action="store_true", help="require every strategy, as the documentation's tables do"
    )
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> Summary:
    """Return the tables of results. Raise CalledProcessError if a cell fails or has an unexpected result."""
    settings = read_settings()
    if options.publish and not settings.get(f"{PREFIX}ROCKETMQ"):
        raise SystemExit("The published tables need RocketMQ. Start it with: python -m services up rocketmq")

    needs_debezium = not options.strategies or "S6" in options.strategies
    arguments = {
        "database": find_server("mysql").url,
        "broker": find_server("kafka").url,
        "kafka-address-map": settings.get(f"{PREFIX}KAFKA_VIA"),
        "rocketmq": settings.get(f"{PREFIX}ROCKETMQ"),
        "debezium": Connect(Layout.of_checkout()).home() if needs_debezium else None,
        "rounds": options.events,
        "out": OUTPUT,
    }
    command = [sys.executable, "-m", "pillarbox", "lab", "run"]
    command += [f"--{name}={value}" for name, value in arguments.items() if value]
    command += [f"--strategy={strategy}" for strategy in options.strategies]
    if OUTPUT.exists():
        shutil.rmtree(OUTPUT)
    OUTPUT.mkdir(parents=True)
    subprocess.run(command, stdout=sys.__stderr__, check=True)

    cells = load_run(OUTPUT).cells
    return {
        "bench": "lab",
        **describe_servers("mysql", "kafka"),
        "events": options.events,
        "measured": sum(cell.ran for cell in cells),
        "not_run": sum(isinstance(cell.plan, NotRun) for cell in cells),
        "tables": read_tables((OUTPUT / "report.md").read_text(encoding="utf-8")),
        "machine": machine.facts(),
    }


def read_tables(report: str) -> list[list[str]]:
    """Return the lines of the report's tables of results, which precede the details of the first cell."""
    overview = report.partition("\n### ")[0]
    return [block.splitlines() for block in overview.split("\n\n") if block.startswith("| ")]


def format_table(summary: Summary) -> str:
    return f"{summary['measured']} cells ran. The report is in {OUTPUT}."
