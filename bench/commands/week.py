"""Time routine work after the sizing guide's week, and on empty tables. Then measure the cost of the index on keys.

The week needs about 15 GB of disk. The command restarts this checkout's database server, so run nothing else on it.
A successful run deletes the week's database.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from sqlalchemy import Engine, create_engine, make_url, text

from bench import machine
from bench.commands.sizing import EVENTS_PER_DAY
from bench.runs import Summary
from bench.servers import NoServerError, find_server
from bench.week.history import build_history
from bench.week.key_index import measure_key_index
from bench.week.operations import PRUNED_ORDERS, measure_operations
from services.layout import Layout
from services.registry import servers
from services.server import Server

_TRAFFIC_ORDERS = 150


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser(
        "week", help="routine work and searches after a week of orders", description=__doc__
    )
    parser.add_argument("--database", choices=("postgres", "mysql"), default="postgres")
    parser.add_argument("--events", type=int, default=7 * EVENTS_PER_DAY, help="a multiple of 16, at least 8000")
    step = parser.add_mutually_exclusive_group()
    step.add_argument("--fill-only", action="store_true", help="build the week, and keep it for --measure-only")
    step.add_argument("--measure-only", action="store_true", help="use the week that --fill-only has built")
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> Summary:
    """Build the week, and measure it beside empty tables."""
    if options.events % 16 or options.events < 8_000:
        raise SystemExit("--events must be a multiple of 16, and at least 8000.")

    database_server = find_server(options.database)
    server = _find_own_server(options.database, database_server.url)
    summary: Summary = {"bench": "week", "database": options.database, "events": options.events}

    def restart_server() -> None:
        server.end()
        server.start()

    if not options.measure_only:
        _fill_database(database_server.url, options.events)
    if options.fill_only:
        return summary

    busy = machine.busy(1.0)
    # The first step prunes these orders, which leaves the outbox empty.
    _fill_database(database_server.url, PRUNED_ORDERS)
    with _open_database(database_server.url, PRUNED_ORDERS) as engine:
        summary["empty"] = measure_operations(engine, restart_server, _TRAFFIC_ORDERS)

    with _open_database(database_server.url, options.events) as engine:
        summary["week"] = measure_operations(engine, restart_server, _TRAFFIC_ORDERS)
        summary["key_index"] = measure_key_index(engine)

    for orders in (PRUNED_ORDERS, options.events):
        _administer(database_server.url, f"DROP DATABASE {_database_name(orders)}")

    return summary | {
        "versions": {options.database: database_server.version},
        "machine": machine.facts() | {"busy_before": busy},
    }


def _find_own_server(name: str, url: str) -> Server:
    for server in servers(Layout.of_checkout()):
        if server.name == name and url in server.settings().values():
            return server
    raise NoServerError(f"This benchmark restarts its server. Use the one from `python -m services up {name}`.")


def _database_name(orders: int) -> str:
    return f"bench_week_{orders}"


def _fill_database(server_url: str, orders: int) -> None:
    _administer(server_url, f"DROP DATABASE IF EXISTS {_database_name(orders)}")
    _administer(server_url, f"CREATE DATABASE {_database_name(orders)}")
    with _open_database(server_url, orders) as engine:
        build_history(engine, orders)


@contextmanager
def _open_database(server_url: str, orders: int) -> Iterator[Engine]:
    engine = create_engine(make_url(server_url).set(database=_database_name(orders)))
    try:
        yield engine
    finally:
        engine.dispose()


def _administer(server_url: str, sql: str) -> None:
    engine = create_engine(server_url, isolation_level="AUTOCOMMIT")
    with engine.connect() as connection:
        connection.execute(text(sql))
    engine.dispose()


def describe_operations(summary: Summary) -> dict[str, str]:
    """Return the week's figures by label, with those of empty tables in parentheses."""
    week = _label_operations(summary["week"])
    empty = _label_operations(summary["empty"])
    return {label: f"{week[label]} ({empty[label]})" for label in week}


def _label_operations(result: Summary) -> dict[str, str]:
    return {
        "Handle an order, ms": f"{result['event'] * 1000:.0f}",
        "Resume after a database restart, s": f"{result['restart']:.1f}",
        f"Start and prune {PRUNED_ORDERS} orders, s": f"{result['prune']:.1f}",
        "Slowest dashboard page, s": f"{max(result['pages'].values()):.1f}",
        "Find the oldest order, s": f"{result['search']:.2f}",
        "Statement timeouts": str(len(result["timeouts"])),
    }


def describe_key_index(summary: Summary) -> dict[str, str]:
    """Return the figures for one event by label, with those without the index in parentheses."""

    def format_both(name: str, factor: float, spec: str) -> str:
        costs = summary["key_index"]
        return f"{costs['with'][name] * factor:{spec}} ({costs['without'][name] * factor:{spec}})"

    return {
        "`add` and commit, ms": format_both("add_seconds", 1e3, ".1f"),
        "Their WAL or redo log, kB": format_both("add_log_bytes", 1e-3, ".1f"),
        "Pruning, ms": format_both("prune_seconds", 1e3, ".2f"),
    }


def format_table(summary: Summary) -> str:
    if "week" not in summary:
        return "The week is built. Repeat the command with --measure-only."

    rows = {
        "After a week (empty tables)": "",
        **describe_operations(summary),
        "With the index on keys (without)": "",
        **describe_key_index(summary),
    }
    return "\n".join(f"{label:<40}{value}" for label, value in rows.items())
