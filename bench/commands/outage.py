"""Measure how fast a relay recovers from a broker outage, and count dead letters and used attempts.

A proxy in front of RabbitMQ refuses connections for a while. The full rate is measured first, on the same backlog
without an outage. The relay has recovered in the first second in which it reaches 80% of that rate.
"""

from __future__ import annotations

import argparse
import time
from typing import Any

from sqlalchemy import create_engine, make_url, text

from bench import machine
from bench.bulk import BulkSpec, bulk, make_ready
from bench.commands.relays import wait_until_balanced, wait_until_confirmed, wait_until_empty
from bench.processes.child import Child, start_child
from bench.servers import (
    DATABASES,
    Broker,
    describe_servers,
    fresh_broker,
    fresh_database,
    install_tables,
    log_progress,
)
from pillarbox_lab.proxy import FaultProxy

RECOVERED_FRACTION = 0.8


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser("outage", help="measure recovery from a broker outage")
    parser.add_argument("--database", choices=DATABASES, default="postgres")
    parser.add_argument("--events", type=int, default=100_000)
    parser.add_argument("--seconds", type=float, default=20, help="duration of the outage")
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Return the seconds from the end of the outage to the first confirmation and to the full rate."""
    normal = run_with_outage(options, 0)
    result = run_with_outage(options, options.seconds)
    full = RECOVERED_FRACTION * normal["events_per_second"]
    return {
        "bench": "outage",
        **describe_servers(options.database, "rabbitmq"),
        "events": options.events,
        "outage_seconds": options.seconds,
        "events_per_second_without_outage": normal["events_per_second"],
        "first_confirmation_after_seconds": _first_time(result["progress"], lambda _before, now: now[1] > 0),
        "full_rate_after_seconds": _first_time(
            result["progress"], lambda before, now: (now[1] - before[1]) / max(0.001, now[0] - before[0]) >= full
        ),
        "dead": result["dead"],
        "with_failed_attempts": result["with_failed_attempts"],
        "duplicates": result["duplicates"],
        "stats": result["stats"],
        "machine": machine.facts(),
    }


def run_with_outage(options: argparse.Namespace, outage: float) -> dict[str, Any]:
    """Make the events ready while the broker is unavailable, then end the outage and measure the drain."""
    with fresh_database(options.database) as url, fresh_broker("rabbitmq") as broker:
        install_tables(url)
        bulk(url, BulkSpec(0, options.events, broker.destination, ready=False))
        address = make_url(broker.url)
        with FaultProxy(address.host or "", address.port or 5672) as proxy:
            proxied_url = address.set(port=proxy.port).render_as_string(hide_password=False)
            return _run(url, Broker(proxied_url, broker.destination, broker.arrived), proxy, options.events, outage)


def _run(url: str, broker: Broker, proxy: FaultProxy, events: int, outage: float) -> dict[str, Any]:
    config = broker.child_config(url) | {"batch": 2000}
    with start_child("relay", config) as relay:
        wait_until_balanced(url, 1)
        if outage:
            proxy.refuse()
        make_ready(url)
        time.sleep(outage)
        proxy.heal()
        begin = time.monotonic()
        progress = _sample_progress(relay, begin, events)
        wait_until_confirmed([relay], events)
        wait_until_empty(url)
        seconds = time.monotonic() - begin
        dead, attempted = _count_failures(url)
        last = relay.end()
    log_progress(f"{events:,} events in {seconds:.1f} s after an outage of {outage:g} s")
    return {
        "events_per_second": round(events / seconds),
        "progress": progress,
        "dead": dead,
        "with_failed_attempts": attempted,
        "duplicates": last["confirmed"] - events,
        "stats": last["stats"],
    }


def _sample_progress(relay: Child, begin: float, events: int) -> list[tuple[float, int]]:
    """Sample (seconds since the outage ended, confirmed events) about five times per second."""
    progress: list[tuple[float, int]] = [(0.0, 0)]
    while progress[-1][1] < events:
        time.sleep(0.2)
        progress.append((time.monotonic() - begin, relay.request("state")["confirmed"]))
        if progress[-1][0] > 300:
            raise RuntimeError(f"only {progress[-1][1]} of {events} events were confirmed in 300 s")
    return progress


def _first_time(progress: list[tuple[float, int]], condition: Any) -> float | None:
    """Return the time of the first sample that meets ``condition(sample one second earlier, sample)``."""
    for index, now in enumerate(progress):
        before = progress[max(0, index - 5)]
        if index and condition(before, now):
            return round(now[0], 1)
    return None


def _count_failures(url: str) -> tuple[int, int]:
    engine = create_engine(url)
    try:
        with engine.connect() as connection:
            dead = connection.execute(text("SELECT count(*) FROM outbox_parked WHERE state = 'DEAD'")).scalar_one()
            attempted = connection.execute(text("SELECT count(*) FROM outbox_parked WHERE attempts > 0")).scalar_one()
    finally:
        engine.dispose()
    return int(dead), int(attempted)


def format_table(summary: dict[str, Any]) -> str:
    counts = f"{summary['events']:,} events, outage of {summary['outage_seconds']:g} s"
    return (
        f"{summary['database']} -> rabbitmq, {counts}\n"
        f"first confirmation {summary['first_confirmation_after_seconds']} s after the outage, full rate after"
        f" {summary['full_rate_after_seconds']} s; {summary['dead']} dead letters,"
        f" {summary['with_failed_attempts']} events with failed attempts, {summary['duplicates']} duplicates"
    )
