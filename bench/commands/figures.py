"""Generate the documentation's benchmark tables and charts from the recorded results.

In the benchmarks page and in the READMEs, the text between ``<!-- figures: NAME -->`` and ``<!-- end -->`` is replaced.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from bench.chart import Bar, bar_chart
from bench.commands import add, confirm, distance, rows, scale, sizing, sources, tasks, web, week
from bench.commands.record import load_results
from bench.handlers import report as handlers_report
from bench.handlers.cases import SYNC, WITHOUT_BATCH
from bench.peers import report
from bench.processes.child import CHECKOUT
from bench.readme import render_speed
from bench.runs import Summary
from bench.tables import NOT_RECORDED, Figure, Results, Row, describe_recordings, markdown_table, recorded_table

PAGE = CHECKOUT / "docs" / "internals" / "benchmarks.md"
IMAGES = CHECKOUT / "docs" / "images"
END = "<!-- end -->"
ON_OTHER_PAGES = ("sizing", "rows")
SERVERS = {
    "postgres": "PostgreSQL",
    "mysql": "MySQL",
    "mysql57": "MySQL 5.7",
    "mariadb": "MariaDB",
    "mariadb102": "MariaDB 10.2",
    "sqlite": "SQLite",
    "kafka": "Kafka",
    "rabbitmq": "RabbitMQ",
    "debezium": "Debezium",
    "null": "no broker",
}
SENDERS = {
    "polling": "Pillarbox, polling",
    "two": "Pillarbox, two relays",
    "batching": "Debezium, large batches",
    "tuned": "Debezium, low latency",
}
SENDER_CHARTS = {
    "benchmark-throughput.svg": "Events per second from a backlog, for Pillarbox and Debezium",
    "benchmark-latency.svg": "Median milliseconds from commit to consumer, for Pillarbox and Debezium",
}
BATCH_CONDITIONS = {
    "handlers-connection-batch-20": "with a `Connection`",
    "handlers-network-batch-20": "with a session across a {delay_ms:g} ms network",
}
FAULTS = {
    "kill": "`kill -9`, with a second relay running",
    "restart": "`kill -9` and a restart, without its start-up time",
    "freeze": "A frozen process, with a second relay running",
}
WEB_VARIANTS = {
    "steady none": "None",
    "steady separate": "Standalone",
    "steady embedded": "Embedded",
    "backlog separate": "Standalone, with a backlog",
    "backlog embedded": "Embedded, with a backlog",
}
SCENARIOS = {
    "recovery": "A called service is down for {seconds:g} s, while 2 events/s arrive",
    "slow-retries": "The retries of 20 events each take 30 s",
    "busy-key": "One key gets 600 events that take 100 ms each",
    "one-key": "One key has a backlog for at least {seconds:g} s, with a {delay_ms:g} ms network",
}
SCENARIO_METRICS = {
    "recovery_seconds": ("Time to catch up afterwards, s", ".1f"),
    "failed_calls": ("Failed calls", ",.0f"),
    "median_wait_seconds": ("Median wait of other keys, s", ".2f"),
    "longest_wait_seconds": ("Longest wait of other keys, s", ".2f"),
    "events_per_second": ("Events/s", ",.0f"),
}
ORDER_TOTALS = {
    "cancelled, no stock": "Cancelled for lack of stock",
    "refused by their own transaction (voucher)": "Rolled back after their event was added",
    "confirmed": "Confirmed",
    "ghosts": "Messages about orders that do not exist",
    "lost": "Orders that were never decided",
    "reserved twice": "Duplicate reservations",
    "longest backlog, events": "Largest backlog in the outboxes, events",
    "all orders sent after, s": "Time to send the orders, s",
    "all decided after, s more": "Time to drain: from the last order until all are decided, s",
}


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
    sizes = render_sizing_sections(results)
    pages = {
        PAGE: render_sections(results),
        CHECKOUT / "docs/operations/scaling.md": {"day": sizes["day"], "capacity": render_capacity(results)},
        CHECKOUT / "docs/reference/databases.md": {"event": sizes["event"]},
        CHECKOUT / "docs/reference/published-rows.md": {"rows": sizes["rows"]},
        CHECKOUT / "README.md": {"speed": render_speed(results, "en")},
        CHECKOUT / "README.zh-CN.md": {"speed": render_speed(results, "zh")},
    }
    files = {path: replace_figures(path.read_text(encoding="utf-8"), sections) for path, sections in pages.items()}
    return files | {IMAGES / name: svg for name, svg in render_charts(results).items()}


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

    def groups(metric: str) -> dict[str, list[Bar]]:
        return {
            _route(summary): [
                Bar(label, summary["median"][sender][metric], highlighted=label.startswith("Pillarbox"))
                for sender, label in SENDERS.items()
                if metric in summary["median"].get(sender, ())
            ]
            for summary in _of_kind(results, "sources")
        }

    peers = report.combine_cases(_of_kind(results, "peers"))
    charts = report.render_charts(peers) if peers else {}
    if not _of_kind(results, "sources"):
        return charts

    return charts | {
        "benchmark-throughput.svg": bar_chart(
            "Events per second from a backlog",
            "Higher is better. All servers share one machine.",
            groups("events_per_second"),
        ),
        "benchmark-latency.svg": bar_chart(
            "Milliseconds from commit to consumer",
            "Median under a steady load. Lower is better.",
            groups("p50_ms"),
        ),
    }


def render_sections(results: Results) -> dict[str, str]:
    """Return the generated Markdown by section name."""

    def table(kind: str, rows_of: Callable[[Summary], Iterable[Row]], *headings: str) -> str:
        return recorded_table(headings, _of_kind(results, kind), rows_of)

    comparison = ("Events per second", "Pillarbox", "Hand-written loop", "Ratio")
    writes = ("Without Pillarbox, ms", "With an event, ms", "Increase", "CPU increase without an event")
    history = ("Published events", "Read a batch, ms", "Record a batch, ms", "Rows examined per event")
    senders = ("Backlog, events/s", "Steady load, events/s", "Median, ms", "p99, ms")
    charts = _link_charts(SENDER_CHARTS) if _of_kind(results, "sources") else ""
    return {
        "peers": _peers(_of_kind(results, "peers")),
        "senders": charts + table("sources", _senders, "Route", "Sender", *senders),
        "confirm": table("confirm", confirm.rows, *confirm.HEADINGS),
        "distance": table("distance", distance.rows, *distance.HEADINGS),
        "web": _web(results["web"]) if "web" in results else NOT_RECORDED,
        "idle": table("idle", _idle, "Database", "Relay, share of a core", "Database server, share of a core"),
        "wake-cost": table("wake-cost", _wake_cost, "Commits per second", "With waking", "Without", "Ratio"),
        "takeover": table("takeover", _takeover, "Failure", "Database", "Wait, s"),
        "tasks": tasks.render_tables(results["tasks"]) if "tasks" in results else NOT_RECORDED,
        "writes": table("write", _writes, "Database", *writes),
        "add": table("add", add.rows, *add.HEADINGS),
        "history": table("history", _history, "Database", *history),
        "week": _week(_of_kind(results, "week")),
        "hand-written": table("drain", _relays, *comparison),
        "consumers": table("consume", _consumers, *comparison),
        "handlers": handlers_report.render_tables(_of_kind(results, "handlers")),
        "scale": _scale(results["scale"]) if "scale" in results else NOT_RECORDED,
        "scenarios": table("scenarios", _scenarios, "Situation", "Measurement", "Result"),
        "shards": table("shards", _shards, "", "One outbox", "32 outboxes"),
        "orders": table("orders", _orders, "Measurement", "Result"),
        "lab": _lab(results["lab"]) if "lab" in results else NOT_RECORDED,
        "servers": _servers(results),
    }


def render_sizing_sections(results: Results) -> dict[str, str]:
    """Return the tables that have one column for each database and stand outside the benchmarks page, by name."""
    sections = {}
    for section, kind, describe in (
        ("event", "sizing", sizing.describe_event),
        ("day", "sizing", sizing.describe_day),
        ("rows", "rows", rows.describe),
    ):
        summaries = _of_kind(results, kind)
        versions = [pair for summary in summaries for pair in summary["versions"].items()]
        headings = ("", *(f"{SERVERS[name]} {version}" for name, version in versions))
        columns = [*map(describe, summaries)]
        labels = columns[0] if columns else ()
        table = markdown_table(headings, ((label, *(column[label] for column in columns)) for label in labels))
        sections[section] = f"{table}\n\n{describe_recordings(summaries)}" if summaries else table

    return sections


def render_capacity(results: Results) -> str:
    """Return the scaling guide's sentence about the rate of one process."""
    if "handlers-session" not in results:
        return NOT_RECORDED
    rate = handlers_report.read_figures(results["handlers-session"])["Pillarbox, sync"].value
    link = "[benchmark](../internals/benchmarks.md#the-database-broker)"
    text = f"With one INSERT per event, a process handles **{rate:,.0f} events per second** in the {link}."

    gains = []
    for name, condition in BATCH_CONDITIONS.items():
        if summary := results.get(name):
            figures = handlers_report.read_figures(summary)
            gain = figures[SYNC.name].value / figures[WITHOUT_BATCH.name].value
            gains.append(f"{gain:.1f} {condition.format_map(summary)}")

    return f"{text} `batch=20` multiplied the rate by {', and by '.join(gains)}." if gains else text


def _of_kind(results: Results, kind: str) -> list[Summary]:
    return [summary for summary in results.values() if summary["bench"] == kind]


def _route(summary: Summary) -> str:
    return f"{SERVERS[summary['database']]} → {SERVERS[summary['broker']]}"


def _link_charts(descriptions: Mapping[str, str]) -> str:
    return "".join(f"![{description}](../images/{name})\n\n" for name, description in descriptions.items())


def _peers(summaries: list[Summary]) -> str:
    if not summaries:
        return NOT_RECORDED

    table = recorded_table((_route(summaries[0]), "Pillarbox", *summaries[0]["peers"]), summaries, report.rows)
    summary = report.combine_cases(summaries)
    if summary is None:
        return table

    return f"{_link_charts(report.CHARTS)}{table}\n\n{report.describe_run(summary)}"


def _scale(summary: Summary) -> str:
    return recorded_table(scale.headings(summary), [summary], scale.rows)


def _week(summaries: list[Summary]) -> str:
    headings = ("", *(SERVERS[summary["database"]] for summary in summaries))
    columns = [week.describe_operations(summary) for summary in summaries]
    labels = columns[0] if columns else ()
    table = markdown_table(headings, ((label, *(column[label] for column in columns)) for label in labels))

    return f"{table}\n\n{describe_recordings(summaries)}" if summaries else table


def _web(summary: Summary) -> str:
    table = recorded_table(("Application", "Relay", "Median, ms", "p99, ms", "Events/s"), [summary], _requests)
    rate = summary["requests_per_second"]
    seconds = summary["seconds"]
    return (
        f"{table}\n\nA round lasts {seconds:g} s, at {rate:g} requests per second."
        f" A row's percentiles cover the {round(rate * seconds) * summary['rounds']:,} requests of all its rounds."
    )


def _requests(summary: Summary) -> Iterator[Row]:
    specs = {"p50": ".1f", "p99": ".0f", "events_per_second": ",.0f"}
    for framework, variants in summary["results"].items():
        for number, (variant, figures) in enumerate(variants.items()):
            cells = (format(web.read_figure(figures, metric), spec) for metric, spec in specs.items())
            yield "" if number else framework, WEB_VARIANTS[variant], *cells


def _senders(summary: Summary) -> Iterator[Row]:
    route = _route(summary)
    metrics = ("events_per_second", "written_per_second", "p50_ms", "p99_ms")
    for sender, label in SENDERS.items():
        if medians := summary["median"].get(sender):
            cells = (f"{sources.read_figure(summary, sender, key):,.0f}" if key in medians else "-" for key in metrics)
            yield route, label, *cells
            route = ""


def _idle(summary: Summary) -> Iterator[Row]:
    shares = (summary["processor_share"], summary["server_processor_share"])
    yield SERVERS[summary["database"]], *("not measured" if share is None else f"{share:.1%}" for share in shares)


def _wake_cost(summary: Summary) -> Iterator[Row]:
    rates = (Figure.median_of(summary["rounds"][side]) for side in ("with", "without"))
    yield _comparison(f"{SERVERS[summary['database']]}, {summary['writers']} writers", *rates)


def _takeover(summary: Summary) -> Iterator[Row]:
    for fault, label in FAULTS.items():
        for case in (case for case in summary["results"] if case["fault"] == fault):
            yield label, SERVERS[case["database"]], f"{Figure.median_of(case['seconds']):.1f}"


def _shards(summary: Summary) -> Iterator[Row]:
    labels = {"rss_mib": "memory, MiB", "threads": "threads", "database_connections": "database connections"}
    cases = ("one", "all")
    seconds = summary["status_seconds"]
    rounds = summary.get("status_rounds", {})
    yield "`pillarbox status`, s", *(f"{Figure(seconds[case], rounds.get(case, ())):.1f}" for case in cases)
    for name, label in labels.items():
        yield f"A relay's {label}", *(f"{summary['relay'][case][name]:,.0f}" for case in cases)


def _writes(summary: Summary) -> Iterator[Row]:
    times = (f"{summary['p50_microseconds'][side] / 1000:.1f}" for side in ("without", "with"))
    increase = Figure(summary["ratio"] - 1, [ratio - 1 for ratio in summary["ratios"]])
    cpu_increase = summary["listeners_cpu_ratio"] - 1
    yield SERVERS[summary["database"]], *times, f"{increase:.0%}", f"{cpu_increase:.0%}"


def _history(summary: Summary) -> Iterator[Row]:
    label = f"{SERVERS[summary['database']]}, batches of up to {summary['batch']:,}"
    for published, result in ((0, summary["without"]), (summary["sent"], summary["with"])):
        medians = result["milliseconds"]
        ranges = result["range_milliseconds"]
        times = (f"{Figure(medians[part], ranges[part]):.1f}" for part in ("take", "settle"))
        examined = result["database_work_per_event"].get("rows_examined")
        yield label, f"{published:,}", *times, "-" if examined is None else f"{examined:.2f}"
        label = ""


def _scenarios(summary: Summary) -> Iterator[Row]:
    situation = SCENARIOS[summary["scenario"]].format_map(summary)
    for name, rounds in summary["rounds"].items():
        label, spec = SCENARIO_METRICS[name.removeprefix("Pillarbox: ")]
        yield situation, label, format(Figure.median_of(rounds), spec)
        situation = ""


def _orders(summary: Summary) -> Iterator[Row]:
    totals = summary["totals"]
    yield "Processes killed", f"{sum(count for name, count in totals.items() if name.startswith('kill')):g}"
    yield "Orders", f"{summary['orders']:,}"
    for name, label in ORDER_TOTALS.items():
        yield label, f"{totals[name]:,g}"


def _lab(summary: Summary) -> str:
    not_run = f" Another {summary['not_run']} did not run." if summary["not_run"] else ""
    introduction = (
        f"For {_route(summary)}, {summary['measured']} experiments ran with {summary['events']} events each,"
        f" and all had the expected result.{not_run}"
    )
    tables = ("\n".join(lines) for lines in summary["tables"])
    return "\n\n".join([introduction, *tables, describe_recordings([summary])])


def _relays(summary: Summary) -> Iterator[Row]:
    label = f"Relay, {_route(summary)}{', one key' if summary.get('keys') == 1 else ''}"
    _, *rates, ratio = _comparison(label, *(Figure.median_of(summary[side]["rates"]) for side in ("product", "raw")))
    if summary["broker"] == "kafka" and summary.get("keys") != 1:
        rates = ["-", "-"]  # The comparison with Debezium has this route's rate.
    yield label, *rates, ratio
    if "unordered" in summary:
        yield f"{label}, `ordered=False`", f"{Figure.median_of(summary['unordered']['rates']):,.0f}", "-", "-"


def _consumers(summary: Summary) -> Iterator[Row]:
    mode = "single events" if summary["batch"] == 1 else f"batches of {summary['batch']}"
    for broker, figures in summary["brokers"].items():
        yield _comparison(f"{SERVERS[broker]} → {SERVERS[summary['database']]}, {mode}", *_read_rates(figures))


def _read_rates(figures: Summary) -> list[Figure]:
    rounds = figures.get("rates", {})
    return [Figure(figures["events_per_second"][side], rounds.get(side, ())) for side in ("product", "raw")]


def _comparison(label: str, rate: Figure, baseline: Figure) -> Row:
    return label, f"{rate:,.0f}", f"{baseline:,.0f}", f"{rate.value / baseline.value:.2f}"


def _servers(results: Results) -> str:
    summaries = [summary for summary in results.values() if summary["bench"] not in ON_OTHER_PAGES]
    versions = {f"Python {summary['machine']['python']}" for summary in summaries}
    for summary in summaries:
        for name, version in summary.get("versions", {}).items():
            if name in SERVERS and version:
                number = f"({version})" if name == "kafka" else version.split()[0]
                versions.add(f"{SERVERS[name]} {number}")
    return f"The benchmarks used {', '.join(sorted(versions))}." if versions else ""
