"""Measure what publishing a Django model costs: CPU time for `save()`, `update()` and building, and the latency.

The server's CPU time is that of the connection's process or thread. It needs a local PostgreSQL or MySQL on Linux.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

from bench import machine
from bench.servers import DATABASES, find_server, fresh_database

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

    return {
        "bench": "rows",
        "rounds": options.rounds,
        "milliseconds": json.loads(output),
        "versions": {options.database: find_server(options.database).version.partition(" ")[0]},
        "machine": machine.facts(),
    }


def describe(summary: dict[str, Any]) -> dict[str, str]:
    """Return the cells of the reference's table, by their labels."""
    times = summary["milliseconds"]

    def compare(name: str) -> str:
        if f"plain {name}" not in times:
            return "-"
        return f"{times[f'plain {name}']:.2f} and {times[f'published {name}']:.2f} ms"

    return {
        "Python's CPU time for `save()`, not published and published": compare("save"),
        "The server's CPU time for it": compare("save, server"),
        "Python's CPU time for an `update()` of 1,000 rows": compare("update"),
        "The server's CPU time for that": compare("update, server"),
        "The relay's CPU time to build their events": f"{times['build']:.0f} ms",
        "From a commit to the broker, idle and without notifications": (
            f"{times['latency median']:.0f} ms, and at most {times['latency max']:.0f} ms"
        ),
    }


def format_table(summary: dict[str, Any]) -> str:
    return "\n".join(f"{name:26}{value:8.2f} ms" for name, value in summary["milliseconds"].items())
