"""Turn the results of ``python -m bench handlers`` into the documentation's tables."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial

from bench.handlers.cases import CASES, Contender
from bench.runs import Summary
from bench.tables import NOT_RECORDED, Figure, Row, format_contenders, recorded_table

LABELS = {
    "latency": "Commit to handler, median ms",
    "latency-session": "Commit to INSERT, one event per second, median ms",
    "latency-quiet": "Commit to INSERT, one event every {interval:g} s, median ms",
    "empty": "Empty handler",
    "wait": "Waits 50 ms",
    "session": "INSERT through a session",
    "network": "INSERT through a session, {delay_ms:g} ms network",
    "network-equal-connections": "INSERT through a session, {delay_ms:g} ms network, {connections} connections each",
    "connection": "INSERT through the cheapest connection",
    "batch": "INSERT through the cheapest connection, Pillarbox with `on_batch`",
    "connection-batch-20": "INSERT through the cheapest connection, Pillarbox with `batch=20`",
    "network-batch-20": "INSERT through a session, {delay_ms:g} ms network, Pillarbox with `batch=20`",
    "asyncpg": "INSERT through a session, Pillarbox on asyncpg",
    "equal-concurrency": "Waits 50 ms, then INSERT, 15 handlers at a time",
    "wait-session": "Waits 50 ms, then INSERT",
    "equal-connections": "Waits 50 ms, then INSERT, {connections} connections each",
    "read-wait": "Reads, waits 50 ms, then INSERT",
    "read-wait-equal-connections": "Reads, waits 50 ms, then INSERT, {connections} connections each",
}


def read_figures(summary: Summary) -> dict[str, Figure]:
    return {name: Figure.median_of(rounds) for name, rounds in summary["rounds"].items()}


def render_tables(summaries: Sequence[Summary]) -> str:
    """Return one table for the handlers that write nothing, and one for those that insert a row."""
    tables = []
    for inserts, contenders in ((False, CASES["wait"].contenders), (True, CASES["session"].contenders)):
        if shown := [summary for summary in summaries if bool(CASES[summary["case"]].insert) == inserts]:
            columns = [f"{contender.name}<br>*{_describe_guarantee(contender, inserts)}*" for contender in contenders]
            rows = partial(_rows, names=[contender.name for contender in contenders])
            tables.append(recorded_table(("Events per second", *columns, "Seconds per round"), shown, rows))
    return "\n\n".join(tables) or NOT_RECORDED


def _describe_guarantee(contender: Contender, inserts: bool) -> str:
    """Only a transaction can commit once. In every library, a handler without one may run again after a crash."""
    times = "once" if inserts and contender.commits_once else "at least once"
    return f"{times}, in order" if contender.keeps_order else times


def _rows(summary: Summary, names: Sequence[str]) -> Iterator[Row]:
    cells = format_contenders(read_figures(summary), names, is_rate=summary["unit"] != "ms")
    if "shortest_seconds" in summary:
        duration = f"at least {int(summary['shortest_seconds'])}"
    else:
        duration = f"about {summary['target_seconds']:g}" if "target_seconds" in summary else "-"

    label = LABELS[summary["case"]].format_map(summary)
    if "mysql" in summary.get("versions", ()):
        label = f"MySQL: {label}"
    yield label, *cells, duration
