"""Generate the documentation's benchmark tables and charts from the recorded results.

In the benchmarks page and in the READMEs, the text between ``<!-- figures: NAME -->`` and ``<!-- end -->`` is replaced.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from statistics import mean
from typing import Any, Literal

from bench.chart import Bar, bar_chart
from bench.commands import sizing
from bench.commands.record import load_results
from bench.handlers import report as handlers_report
from bench.peers import report
from bench.processes.child import CHECKOUT
from bench.runs import Summary

PAGE = CHECKOUT / "docs" / "internals" / "benchmarks.md"
IMAGES = CHECKOUT / "docs" / "images"
END = "<!-- end -->"
NOT_RECORDED = "This benchmark has no result from an idle machine yet."
SERVERS = {
    "postgres": "PostgreSQL",
    "mysql": "MySQL",
    "mysql57": "MySQL 5.7",
    "mariadb": "MariaDB",
    "mariadb102": "MariaDB 10.2",
    "sqlite": "SQLite",
    "kafka": "Kafka",
    "rabbitmq": "RabbitMQ",
    "nats": "NATS",
    "null": "no broker",
}
SENDERS = {
    "log": "Pillarbox, CDC",
    "polling": "Pillarbox, polling",
    "batching": "Debezium, large batches",
    "tuned": "Debezium, low latency",
}
CHINESE_SENDERS = {
    "log": "Pillarbox，CDC",
    "polling": "Pillarbox，轮询",
    "batching": "Debezium，大批次",
    "tuned": "Debezium，低延迟",
}
KINDS_WITH_ROUNDS = {
    "senders": "sources",
    "takeover": "takeover",
    "hand-written": "drain",
    "consumers": "consume",
    "handlers": "handlers",
    "brokers": "throughput",
}
"""The kind of result in each section that states its number of rounds."""
FAULTS = {
    "kill": "`kill -9`, with a second relay running",
    "restart": "`kill -9` and a restart, without its start-up time",
    "freeze": "A frozen process, with a second relay running",
}
WEB_VARIANTS = {
    "steady none": {"en": "No relay", "zh": "没有中继"},
    "steady separate": {"en": "Standalone relay", "zh": "独立中继"},
    "steady embedded": {"en": "Embedded relay", "zh": "内嵌中继"},
    "backlog separate": {"en": "Standalone relay, with a backlog", "zh": "独立中继，有积压"},
    "backlog embedded": {"en": "Embedded relay, with a backlog", "zh": "内嵌中继，有积压"},
}
WEB_HEADINGS = {"en": ("Request latency, median / p99", "Events/s"), "zh": ("请求延迟，中位数 / p99", "每秒发送数")}

Results = Mapping[str, Summary]
Row = Sequence[str]


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser("figures", help="write the recorded results into the docs")
    parser.set_defaults(run=run, table=format_table)


def run(_: argparse.Namespace) -> dict[str, Any]:
    """Write the pages and the charts. Return their names."""
    results = load_results()
    files = render_files(results)
    for path, text in files.items():
        path.write_text(text, encoding="utf-8")
    written = [str(path.relative_to(CHECKOUT)) for path in files]
    return {"bench": "figures", "written": written}


def format_table(summary: Summary) -> str:
    return "\n".join(summary["written"])


def render_files(results: Results) -> dict[Path, str]:
    """Return the new content of every chart, and of every page that has generated sections."""
    pages = {
        PAGE: render_sections(results),
        CHECKOUT / "docs/operations/sizing.md": render_sizing_sections(results),
        CHECKOUT / "README.md": _readme_sections(results, "en"),
        CHECKOUT / "README.zh-CN.md": _readme_sections(results, "zh"),
    }
    files = {path: replace_figures(path.read_text(encoding="utf-8"), sections) for path, sections in pages.items()}
    return files | {IMAGES / name: svg for name, svg in render_charts(results).items()}


def _readme_sections(results: Results, language: Literal["en", "zh"]) -> dict[str, str]:
    headings, rows = handlers_report.overview(results, language)
    return {
        "peers": _table(*report.overview(results["peers"], language)) if "peers" in results else "",
        "handlers": _table(headings, rows) if rows else "",
        "web": _web(results["web"], language) if "web" in results else "",
    }


def replace_figures(text: str, sections: Mapping[str, str]) -> str:
    """Replace the text between each section's markers. Raise ValueError if a marker is missing."""
    for name, content in sections.items():
        begin = f"<!-- figures: {name} -->"
        before, rest = text.split(begin, 1)
        _, after = rest.split(END, 1)
        text = f"{before}{begin}\n\n{content}\n\n{END}{after}"
    return text


def render_charts(results: Results) -> dict[str, str]:
    """Return the SVG charts by file name."""

    def groups(metric: str, labels: Mapping[str, str] = SENDERS) -> dict[str, list[Bar]]:
        return {
            _route(summary): [
                Bar(label, summary["median"][sender][metric], highlighted=label.startswith("Pillarbox"))
                for sender, label in labels.items()
                if sender in summary["median"]
            ]
            for summary in _of_kind(results, "sources")
        }

    charts = report.render_charts(results["peers"]) if "peers" in results else {}
    if not _of_kind(results, "sources"):
        return charts
    return charts | {
        "zh/benchmark-throughput.svg": bar_chart(
            "发送积压事件的速度（个/秒）",
            "越高越好。所有服务共用两个 CPU 核。",
            groups("events_per_second", CHINESE_SENDERS),
            language="zh-CN",
        ),
        "benchmark-throughput.svg": bar_chart(
            "Events per second from a backlog",
            "Higher is better. All servers share two CPU cores.",
            groups("events_per_second"),
        ),
        "benchmark-latency.svg": bar_chart(
            "Milliseconds from commit to consumer",
            "Median at 1,000 events per second. Lower is better.",
            groups("p50_ms"),
        ),
    }


def render_sections(results: Results) -> dict[str, str]:
    """Return the generated Markdown by section name."""
    sections = {
        "peers": _peers(results["peers"]) if "peers" in results else NOT_RECORDED,
        "senders": _table(("Route", "Sender", "Events/s", "Median, ms", "p99, ms"), _senders(results)),
        "web": _web(results["web"], "en") + _describe_web_run(results["web"]) if "web" in results else NOT_RECORDED,
        "idle": _table(("Database", "Relay, share of a core", "Database server, share of a core"), _idle(results)),
        "takeover": _table(("Failure", "Database", "Median wait, s"), _takeover(results)),
        "consumers": _table(("Events per second", "Pillarbox", "Hand-written loop", "Ratio"), _consumers(results)),
        "writes": _table(
            ("Database", "Without Pillarbox, ms", "With an event, ms", "Increase", "CPU increase without an event"),
            _writes(results),
        ),
        "hand-written": _table(("Events per second", "Pillarbox", "Hand-written loop", "Ratio"), _relays(results)),
        "brokers": _table(("Events per second", "Pillarbox", "Hand-written loop", "Ratio"), _brokers(results)),
        "shards": _table(("", "One outbox", "32 outboxes"), _shards(results)),
        "handlers": _table(*handlers_report.overview(results, "en")),
        "machine": _machine(results),
    }
    for section, kind in KINDS_WITH_ROUNDS.items():
        if counts := sorted({_count_rounds(summary) for summary in _of_kind(results, kind)}):
            sections[section] += f"\n\nEach figure is the median of {' or '.join(map(str, counts))} rounds."
    return sections


def render_sizing_sections(results: Results) -> dict[str, str]:
    """Return the tables of the sizing page by section name."""
    summaries = _of_kind(results, "sizing")
    headings = ("", *(f"{SERVERS[name]} {version}" for run in summaries for name, version in run["versions"].items()))
    sections = {}
    for section, describe in (("event", sizing.describe_event), ("day", sizing.describe_day)):
        columns = [*map(describe, summaries)]
        labels = columns[0] if columns else ()
        sections[section] = _table(headings, ((label, *(column[label] for column in columns)) for label in labels))
    return sections


def _count_rounds(summary: Summary) -> int:
    match summary["bench"]:
        case "handlers":
            return min(map(len, summary["rounds"].values()))
        case "takeover":
            return len(summary["results"][0]["seconds"])
        case _:
            return int(summary["rounds"])


def _table(headings: Row, rows: Iterable[Row]) -> str:
    if not (rows := list(rows)):
        return NOT_RECORDED
    return "\n".join(f"| {' | '.join(row)} |" for row in (headings, ["---"] * len(headings), *rows))


def _peers(summary: Summary) -> str:
    charts = (f"![{description}](../images/{name})" for name, description in report.CHARTS.items())
    return "\n\n".join([*charts, _table(*report.overview(summary, "en")), report.describe_run(summary)])


def _web(summary: Summary, language: Literal["en", "zh"]) -> str:
    """Return the table of request latencies. Its last column is the mean of the frameworks' rates."""
    rows = []
    for variant, labels in WEB_VARIANTS.items():
        cells = [variants[variant] for variants in summary["results"].values()]
        rate = mean(cell["events_per_second"] for cell in cells)
        rows.append(
            (labels[language], *(f"{cell['p50']:.1f} / {cell['p99']:.0f} ms" for cell in cells), f"{rate:,.0f}")
        )
    title, rate_heading = WEB_HEADINGS[language]
    return _table((title, *summary["results"], rate_heading), rows)


def _describe_web_run(summary: Summary) -> str:
    return (
        f"\n\nEach figure covers {summary['rounds']} rounds of {summary['seconds']:g} s,"
        f" at {summary['requests_per_second']:g} requests per second."
    )


def _of_kind(results: Results, kind: str) -> list[Summary]:
    return [summary for summary in results.values() if summary["bench"] == kind]


def _route(summary: Summary) -> str:
    return f"{SERVERS[summary['database']]} → {SERVERS[summary['broker']]}"


def _senders(results: Results) -> Iterator[Row]:
    for summary in _of_kind(results, "sources"):
        route = _route(summary)
        for sender, label in SENDERS.items():
            if median := summary["median"].get(sender):
                keys = ("events_per_second", "p50_ms", "p99_ms")
                yield route, label, *(f"{median[key]:,.0f}" if key in median else "-" for key in keys)
                route = ""


def _idle(results: Results) -> Iterator[Row]:
    for summary in _of_kind(results, "idle"):
        shares = (summary["processor_share"], summary["server_processor_share"])
        yield SERVERS[summary["database"]], *("not measured" if share is None else f"{share:.1%}" for share in shares)


def _takeover(results: Results) -> Iterator[Row]:
    cases = [case for summary in _of_kind(results, "takeover") for case in summary["results"]]
    for fault, label in FAULTS.items():
        for case in (case for case in cases if case["fault"] == fault):
            mode = "CDC" if case["source"] == "log" else "polling"
            yield label, f"{SERVERS[case['database']]}, {mode}", f"{case['median_seconds']:.1f}"


def _shards(results: Results) -> Iterator[Row]:
    labels = {"rss_mib": "memory, MiB", "threads": "threads", "database_connections": "database connections"}
    for summary in _of_kind(results, "shards"):
        yield "`pillarbox status`, s", *(f"{summary['status_seconds'][case]:.1f}" for case in ("one", "all"))
        for name, label in labels.items():
            yield f"A relay's {label}", *(f"{summary['relay'][case][name]:,.0f}" for case in ("one", "all"))


def _writes(results: Results) -> Iterator[Row]:
    for summary in _of_kind(results, "write"):
        mode = "CDC" if summary.get("source") == "log" else "polling"
        times = (f"{summary['p50_microseconds'][side] / 1000:.1f}" for side in ("without", "with"))
        increases = (f"{summary[ratio] - 1:.0%}" for ratio in ("ratio", "listeners_cpu_ratio"))
        yield f"{SERVERS[summary['database']]}, {mode}", *times, *increases


def _relays(results: Results) -> Iterator[Row]:
    for summary in _of_kind(results, "drain"):
        label = f"Relay, {_route(summary)}{', one key' if summary.get('keys') == 1 else ''}"
        yield _comparison(label, summary["product"]["events_per_second"], summary["raw"]["events_per_second"])
        if "unordered" in summary:
            yield f"{label}, `ordered=False`", f"{summary['unordered']['events_per_second']:,}", "-", "-"


def _consumers(results: Results) -> Iterator[Row]:
    for summary in _of_kind(results, "consume"):
        mode = "single events" if summary["batch"] == 1 else f"batches of {summary['batch']}"
        for broker, figures in summary["brokers"].items():
            rates, route = figures["events_per_second"], f"{SERVERS[broker]} → {SERVERS[summary['database']]}"
            yield _comparison(f"{route}, {mode}", rates["product"], rates["raw"])


def _brokers(results: Results) -> Iterator[Row]:
    for summary in _of_kind(results, "throughput"):
        database, broker = SERVERS[summary["database"]], summary["title"]
        labels = {"relay": f"Relay, {database} → {broker}", "consumer": f"Consumer, {broker} → {database}"}
        for part, label in labels.items():
            if part in summary:
                rates = summary[part]["events_per_second"]
                yield _comparison(label, rates["product"], rates["raw"])


def _comparison(label: str, pillarbox: float, hand_written: float) -> Row:
    return label, f"{pillarbox:,.0f}", f"{hand_written:,.0f}", f"{pillarbox / hand_written:.2f}"


def _machine(results: Results) -> str:
    results = {name: summary for name, summary in results.items() if summary["bench"] != "sizing"}  # It times nothing.
    machines = [summary["machine"] for summary in results.values()]
    processors = " or ".join(sorted({machine["processor"] for machine in machines}))
    days, facts = sorted(machine["at"][:10] for machine in machines), machines[0]
    when = f"on {days[0]}" if days[0] == days[-1] else f"between {days[0]} and {days[-1]}"
    commits = " and ".join(sorted({summary.get("commit", "unknown") for summary in results.values()}))
    busy = max(machine["busy_before"] for machine in machines)
    return (
        f"The results were recorded {when} (commit: {commits}), with {facts['cores']} cores ({processors}),"
        f" {facts['memory_gib']} GiB of memory, Linux and Python {facts['python']}."
        f" Before each run, the CPU was at most {busy:.0%} busy."
    )
