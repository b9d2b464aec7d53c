"""Compare many outboxes with one: the time of `pillarbox status`, and a relay's memory, threads and connections."""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from sqlalchemy import bindparam, make_url, text

from bench import machine
from bench.bulk import BulkSpec, bulk
from bench.servers import Broker, describe_servers, fresh_broker, fresh_database, install_tables, log_progress
from pillarbox.db.connections.engines import create_own_engine
from services import access

_COMMAND = (sys.executable, "-m", "pillarbox")
_EVENTS_PER_SHARD = 100
_DRAIN_TIMEOUT = 60.0
_COUNT_CONNECTIONS = {
    "postgresql": "SELECT COUNT(*) FROM pg_stat_activity WHERE backend_type = 'client backend' AND datname IN :names",
    "mysql": "SELECT COUNT(*) FROM information_schema.processlist WHERE db IN :names",
}


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser("shards", help="compare many outboxes with one")
    parser.add_argument("--database", choices=access.DATABASES, default="postgres")
    parser.add_argument("--broker", choices=("kafka", "rabbitmq", "database"), default="kafka")
    parser.add_argument("--shards", type=int, default=32, help="the number of databases, at least 2")
    parser.add_argument("--rounds", type=int, default=3, help="how often to run each status command")
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Time `status` while events are waiting, including Python's start-up. Then let one relay publish them."""
    with ExitStack() as stack:
        broker = stack.enter_context(fresh_broker(options.broker))
        urls = [stack.enter_context(fresh_database(options.database)) for _ in range(options.shards)]
        for url in urls:
            install_tables(url)
            bulk(url, BulkSpec(0, _EVENTS_PER_SHARD, broker.destination, 300))
        log_progress(f"{len(urls)} outboxes are ready")
        cases = {"one": urls[:1], "all": urls}
        _time_status(urls[:1], broker)  # The first run compiles the modules.
        rounds = [{name: _time_status(case, broker) for name, case in cases.items()} for _ in range(options.rounds)]
        relay = {name: _measure_relay(case, broker) for name, case in cases.items()}

    seconds = {name: round(statistics.median(times[name] for times in rounds), 3) for name in cases}
    relay["each additional"] = {
        name: round((relay["all"][name] - value) / (len(urls) - 1), 2) for name, value in relay["one"].items()
    }
    return {
        "bench": "shards",
        **describe_servers(options.database, options.broker),
        "shards": len(urls),
        "status_seconds": seconds,
        "rounds": options.rounds,
        "status_rounds": {name: [round(times[name], 3) for times in rounds] for name in cases},
        "status_ratio": round(seconds["all"] / seconds["one"], 2),
        "relay": relay,
        "machine": machine.facts(),
    }


def _environment(urls: Sequence[str], broker: Broker) -> dict[str, str]:
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("PILLARBOX_")}
    outboxes = {f"PILLARBOX_OUTBOXES__S{number}__DATABASE": url for number, url in enumerate(urls)}
    return inherited | outboxes | {"PILLARBOX_BROKER": broker.url, "PILLARBOX_LOG__LEVEL": "error"}


def _time_status(urls: Sequence[str], broker: Broker) -> float:
    started_at = time.monotonic()
    result = subprocess.run([*_COMMAND, "status"], env=_environment(urls, broker), check=False, capture_output=True)
    if result.returncode != 1 or b"No relay is running" not in result.stdout:  # the expected critical finding
        result.check_returncode()
    return time.monotonic() - started_at


def _measure_relay(urls: Sequence[str], broker: Broker) -> dict[str, float]:
    """Return a relay's resources after it has published the events of all these outboxes."""
    assert broker.arrived is not None
    with subprocess.Popen([*_COMMAND, "relay"], env=_environment(urls, broker), stdout=subprocess.DEVNULL) as relay:
        try:
            deadline = time.monotonic() + _DRAIN_TIMEOUT
            while (arrived := broker.arrived()) < _EVENTS_PER_SHARD * len(urls):
                if time.monotonic() > deadline or relay.poll() is not None:
                    raise RuntimeError(f"the relay published only {arrived} events")
                time.sleep(0.2)

            time.sleep(2)  # Let the relay become idle.
            status = dict(line.split(":", 1) for line in Path(f"/proc/{relay.pid}/status").read_text().splitlines())
            return {
                "rss_mib": round(int(status["VmRSS"].split()[0]) / 1024, 1),
                "threads": int(status["Threads"]),
                "database_connections": _count_connections(urls),
            }
        finally:
            relay.terminate()


def _count_connections(urls: Sequence[str]) -> int:
    engine = create_own_engine(urls[0])
    sql = _COUNT_CONNECTIONS["postgresql" if engine.dialect.name == "postgresql" else "mysql"]
    query = text(sql).bindparams(bindparam("names", [make_url(url).database for url in urls], expanding=True))
    try:
        with engine.connect() as connection:
            return int(connection.execute(query).scalar_one()) - 1  # One connection is this query's own.
    finally:
        engine.dispose()


def format_table(summary: dict[str, Any]) -> str:
    seconds = summary["status_seconds"]
    return "\n".join(
        [
            f"{summary['database']} -> {summary['broker']}, {summary['shards']} outboxes",
            f"status: {seconds['one']:.2f} s for one, {seconds['all']:.2f} s for all ({summary['status_ratio']} times)",
            f"{'relay':16} {'MiB':>7} {'threads':>8} {'connections':>12}",
            *(
                f"{name:16} {row['rss_mib']:>7g} {row['threads']:>8g} {row['database_connections']:>12g}"
                for name, row in summary["relay"].items()
            ),
        ]
    )
