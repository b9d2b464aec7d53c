"""Check that several relays on the same tables are about as fast as one, and examine no more rows.

The relays start and divide the partitions first. Then the whole backlog becomes ready in one commit.
"""

from __future__ import annotations

import argparse
import time
from contextlib import ExitStack
from statistics import median
from typing import Any

from sqlalchemy import create_engine, text

from bench import machine
from bench.bulk import BulkSpec, bulk, make_ready
from bench.counters import Counters, dedicated_account, difference, per_event
from bench.processes.child import Child, start_child
from bench.servers import (
    BROKERS,
    DATABASES,
    describe_servers,
    fresh_broker,
    fresh_database,
    install_tables,
    log_progress,
    wait_for_arrival,
)


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser("relays", help="drain one backlog with 1, 2 and 4 relays")
    parser.add_argument("--database", choices=DATABASES, default="postgres")
    parser.add_argument("--broker", choices=BROKERS, default="null")
    parser.add_argument("--events", type=int, default=100_000)
    parser.add_argument("--batch", type=int, default=2000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--relays", type=int, nargs="+", default=[1, 2, 4])
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Return the rate for each number of relays, and its ratio to the first rate."""
    rounds: dict[int, list[dict[str, Any]]] = {count: [] for count in options.relays}
    for number in range(options.rounds):
        for count in options.relays if number % 2 == 0 else options.relays[::-1]:
            results = run_round(options, count)
            rounds[count].append(results)
            log_progress(
                f"round {number + 1}, {count} relays: {results['events_per_second']:,} events/s,"
                f" shares {results['shares']}"
            )
    rates = {count: median(result["events_per_second"] for result in results) for count, results in rounds.items()}
    first = rates[options.relays[0]]
    return {
        "bench": "relays",
        **describe_servers(options.database, options.broker),
        "events": options.events,
        "batch": options.batch,
        "rounds": options.rounds,
        "events_per_second": {str(count): round(rate) for count, rate in rates.items()},
        "every_round": {str(count): results for count, results in rounds.items()},
        "rows_examined_per_event": {
            str(count): max(
                (result["database_work_per_event"].get("rows_examined", 0.0) for result in results), default=0.0
            )
            for count, results in rounds.items()
        },
        "ratio": {str(count): round(rate / first, 3) for count, rate in rates.items()},
        "machine": machine.facts(),
    }


def run_round(options: argparse.Namespace, count: int) -> dict[str, Any]:
    """Measure from the commit that makes the events ready to the last settlement."""
    with (
        fresh_database(options.database) as url,
        fresh_broker(options.broker) as broker,
        dedicated_account(url) as account_url,
    ):
        install_tables(url)
        bulk(url, BulkSpec(0, options.events, broker.destination, ready=False))
        config = broker.child_config(account_url) | {"batch": options.batch}
        with ExitStack() as stack:
            relays = [
                stack.enter_context(start_child("relay", config | {"relay_id": f"bench-{number}"}))
                for number in range(count)
            ]
            wait_until_balanced(url, count)
            counters = Counters(url, account_url)
            before = counters.read_when_stable()
            make_ready(url)
            begin = time.monotonic()
            wait_until_confirmed(relays, options.events)
            wait_until_empty(url)
            seconds = time.monotonic() - begin
            work = difference(counters.read_when_stable(), before)
            counters.close()
            final_states = [relay.end() for relay in relays]
        wait_for_arrival(broker, options.events)
    return {
        "events_per_second": round(options.events / seconds),
        "shares": [result["confirmed"] for result in final_states],
        "duplicates": sum(result["confirmed"] for result in final_states) - options.events,
        "database_work_per_event": per_event(work, options.events),
    }


def wait_until_confirmed(relays: list[Child], events: int, timeout: float = 300.0) -> None:
    """Wait until the relays have received ``events`` confirmations in total."""
    deadline = time.monotonic() + timeout
    while sum(relay.request("state")["confirmed"] for relay in relays) < events:
        if time.monotonic() > deadline:
            raise RuntimeError(f"not all of {events} events were confirmed in {timeout:g} s")
        time.sleep(0.05)


def wait_until_empty(url: str, table: str = "outbox_ready", timeout: float = 60.0) -> None:
    """Wait until the table is empty."""
    _wait_for_query(
        url, f"SELECT count(*) FROM (SELECT 1 FROM {table} LIMIT 1) AS one", lambda count: count == 0, timeout
    )


def wait_until_balanced(url: str, relays: int, timeout: float = 60.0) -> None:
    """Wait until the partitions are divided evenly between the relays."""
    owners = "SELECT count(DISTINCT owner) * 100 + count(*) FROM outbox_partition WHERE owner <> ''"
    _wait_for_query(url, owners, lambda value: value == relays * 100 + 16, timeout)
    fair = "SELECT max(c) FROM (SELECT count(*) AS c FROM outbox_partition GROUP BY owner) AS shares"
    _wait_for_query(url, fair, lambda largest: largest <= -(-16 // relays), timeout)


def _wait_for_query(url: str, sql: str, condition: Any, timeout: float) -> None:
    engine = create_engine(url)
    deadline = time.monotonic() + timeout
    try:
        with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            while not condition(value := connection.execute(text(sql)).scalar_one()):
                if time.monotonic() > deadline:
                    raise RuntimeError(f"timed out: {sql} still returns {value}")
                time.sleep(0.01)
    finally:
        engine.dispose()


def format_table(summary: dict[str, Any]) -> str:
    lines = [f"{summary['database']} -> {summary['broker']}, {summary['events']:,} events"]
    for count, rate in summary["events_per_second"].items():
        examined = summary["rows_examined_per_event"][count]
        lines.append(
            f"{count} relays {rate:>8,} events/s  ratio {summary['ratio'][count]:.2f}  rows examined {examined}"
        )
    return "\n".join(lines)
