"""Run the orders example with forced failures, and measure how long its backlog takes to drain.

A third of the orders are out of stock, and a third roll back after their event was added. Each process is killed twice.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
from typing import Any

from bench import machine
from bench.processes.child import CHECKOUT
from bench.runs import Summary
from bench.servers import find_server, fresh_database, fresh_virtual_host

KILLS = 6


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser(
        "orders", help="force failures in the orders example", description=__doc__
    )
    parser.add_argument("--failures", type=int, default=1_000, help="orders that fail in each of the two ways")
    parser.add_argument("--rate", type=float, default=50, help="the maximum number of orders per second")
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> Summary:
    """Return the totals that the example prints. Raise RuntimeError if its audit fails."""
    orders = 3 * (options.failures + 1)  # Every third order uses the same voucher, and the first of them succeeds.
    arguments = (
        f"--orders {orders} --rate {options.rate} --short 0.5 --refused {1 / 3}"
        f" --kills {KILLS} --kill-every {orders / options.rate / (KILLS + 0.5)}"
    )
    with fresh_database("mysql") as mysql, fresh_database("postgres") as postgres, fresh_virtual_host() as broker:
        # The new virtual host has no policies, so the consumers need not look for a delivery limit.
        broker_url = f"{broker}?allow_delivery_limit=*"
        environment = os.environ | {"ORDERS_DATABASE": mysql, "STOCK_DATABASE": postgres, "ORDERS_BROKER": broker_url}
        command = [sys.executable, "-m", "examples.orders", *arguments.split()]
        process = subprocess.run(command, env=environment, cwd=CHECKOUT, stdout=subprocess.PIPE, text=True, check=False)
    if process.returncode:
        raise RuntimeError(f"The orders example failed:\n{process.stdout}")

    totals = re.findall(r"^(\S+(?: \S+)*) {2,}([\d.]+)$", process.stdout, re.MULTILINE)
    return {
        "bench": "orders",
        "orders": orders,
        "totals": {name: float(value) for name, value in totals},
        "versions": {name: find_server(name).version for name in ("mysql", "postgres", "rabbitmq")},
        "machine": machine.facts(),
    }


def format_table(summary: Summary) -> str:
    return "\n".join(f"{name:44} {value:>8,g}" for name, value in summary["totals"].items())
