"""Measure what publishing a Django model costs: CPU time for `save()`, `update()` and building, and the latency."""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

from bench import machine
from bench.servers import DATABASES, describe_servers, fresh_database

_SCRIPT = Path(__file__).parents[1] / "processes" / "rows.py"


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser("rows", help="measure the cost of publishing a model's rows")
    parser.add_argument("--database", choices=DATABASES, default="postgres")
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--python", default=sys.executable, help="an interpreter that has another release installed")
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Return medians in milliseconds. An update and a build have 1,000 rows."""
    with fresh_database(options.database) as url:
        command = [options.python, "-P", str(_SCRIPT), url, str(options.rounds)]
        output = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout

    servers = describe_servers(options.database, "database")
    return {"bench": "rows", **servers, "milliseconds": json.loads(output), "machine": machine.facts()}


def format_table(summary: dict[str, Any]) -> str:
    return "\n".join(f"{name:18}{value:8.2f} ms" for name, value in summary["milliseconds"].items())
