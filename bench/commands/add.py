"""Compare the application's CPU time for ``add`` with that of a hand-written INSERT, in SQLAlchemy and in Django.

The transaction loads a row and changes it. The number of Python calls does not depend on the machine's load.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from sqlalchemy import NullPool, create_engine

from bench import machine
from bench.runs import Summary
from bench.servers import find_server, fresh_database
from bench.tables import Figure, Row, markdown_table

SCRIPT = Path(__file__).parents[1] / "processes" / "add.py"
_DATABASES = {"postgres": "PostgreSQL", "mysql": "MySQL"}
_KINDS = {
    "without": "Without Pillarbox",
    "hand-written": "Hand-written INSERT",
    "no event": "Pillarbox, no event",
    "after": "`add` after the write",
    "before": "`add` before the write",
}
HEADINGS = ("CPU time in µs, and Python calls", *_KINDS.values())


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser("add", help="compare add with a hand-written INSERT")
    parser.add_argument("--database", choices=_DATABASES, default="postgres")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--transactions", type=int, default=200, help="for each kind and round")
    parser.add_argument("--baseline", metavar="PYTHON", help="also measure the Pillarbox of this interpreter")
    parser.set_defaults(run=run, table=lambda summary: markdown_table(HEADINGS, rows(summary)))


def run(options: argparse.Namespace) -> Summary:
    """Return the rounds of each kind of transaction, by framework. Each round starts new processes."""
    pythons = {"": sys.executable} | ({" (baseline)": options.baseline} if options.baseline else {})
    results: dict[str, dict[str, list[dict[str, float]]]] = {}
    with ExitStack() as stack:
        contenders = [
            (framework + suffix, framework, python, stack.enter_context(fresh_database(options.database)))
            for framework in ("SQLAlchemy", "Django")
            for suffix, python in pythons.items()
        ]
        for *_, url in contenders:
            create_tables(url)

        for name, framework, python, url in contenders * options.rounds:
            for side in ("hand-written", "pillarbox"):
                command = [python, "-P", str(SCRIPT), url, framework, side, str(options.transactions)]
                output = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
                for kind, result in json.loads(output).items():
                    results.setdefault(name, {}).setdefault(kind, []).append(result)

    return {
        "bench": "add",
        "database": options.database,
        "rounds": options.rounds,
        "results": results,
        "versions": {options.database: find_server(options.database).version},
        "machine": machine.facts(),
    }


def create_tables(url: str) -> None:
    with create_engine(url, poolclass=NullPool).begin() as connection:
        connection.exec_driver_sql("CREATE TABLE own_outbox (id varchar(36) PRIMARY KEY, body text)")
        connection.exec_driver_sql("CREATE TABLE shop_order (id integer PRIMARY KEY, total integer)")
        connection.exec_driver_sql("INSERT INTO shop_order VALUES (1, 0)")


def rows(summary: Summary) -> Iterator[Row]:
    for name, kinds in summary["results"].items():
        cells = []
        for kind in _KINDS:
            microseconds = Figure.median_of([result["microseconds"] for result in kinds[kind]])
            cells.append(f"{microseconds:,.0f}<br>{kinds[kind][-1]['calls']:,} calls")
        yield f"{name}, {_DATABASES[summary['database']]}", *cells
