"""Turn the results of ``python -m bench handlers`` into the documentation's table."""

from __future__ import annotations

from collections.abc import Iterator

from bench.handlers.cases import CASES
from bench.runs import Summary
from bench.tables import Figure, Row, format_contenders

LABELS = {
    "latency": "Commit to handler, median ms",
    "empty": "Empty handler",
    "wait": "Waits 50 ms",
    "session": "INSERT through a session",
    "network": "INSERT through a session, {delay_ms:g} ms network",
    "connection": "INSERT through the cheapest connection",
    "wait-session": "Waits 50 ms, then INSERT",
    "equal-connections": "Waits 50 ms, then INSERT, {connections} connections each",
}
NAMES = [contender.name for contender in CASES["wait"].contenders]
HEADINGS = ("Events per second", *NAMES, "Seconds per round")


def read_figures(summary: Summary) -> dict[str, Figure]:
    return {name: Figure.median_of(rounds) for name, rounds in summary["rounds"].items()}


def rows(summary: Summary) -> Iterator[Row]:
    cells = format_contenders(read_figures(summary), NAMES, is_rate=summary["unit"] != "ms")
    if "shortest_seconds" in summary:
        duration = f"at least {int(summary['shortest_seconds'])}"
    else:
        duration = f"about {summary['target_seconds']:g}" if "target_seconds" in summary else "-"
    yield LABELS[summary["case"]].format_map(summary), *cells, duration
