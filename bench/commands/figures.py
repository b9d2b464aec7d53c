"""Generate the documentation's benchmark tables and charts from the recorded results.

The text between ``<!-- figures -->`` and ``<!-- end of figures -->`` in ``docs/benchmarks.md`` is replaced.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple
from xml.sax.saxutils import escape

from bench.commands import sources
from bench.commands.record import FIGURES, load_results
from bench.processes.child import CHECKOUT
from bench.runs import RUNS, Summary

PAGE = CHECKOUT / "docs" / "benchmarks.md"
HEADING = 2  # Number of header lines in a Markdown table.
BEGIN, END = "<!-- figures -->", "<!-- end of figures -->"
NAMES = {
    "postgres": "PostgreSQL",
    "mysql": "MySQL",
    "mysql57": "MySQL 5.7",
    "mariadb": "MariaDB",
    "mariadb102": "MariaDB 10.2",
    "sqlite": "SQLite",
    "kafka": "Kafka",
    "rabbitmq": "RabbitMQ",
    "embedded": "embedded log",
    "null": "no broker",
}
MAX_IDLE_UTILIZATION = 0.15
"""Timings are only checked against their targets if CPU utilization before the run was at most this fraction."""

WIDTH, LABELS, BAR, GAP, HEAD = 760, 250, 13, 12, 46
STYLE = (
    "text{font:13px system-ui,sans-serif;fill:#333}.small{font-size:11px}.product{fill:#2f6fb3}.raw{fill:#b9c0c8}"
    "@media(prefers-color-scheme:dark){text{fill:#ddd}.product{fill:#6aa7e8}.raw{fill:#5c6670}}"
)

Results = Mapping[str, Summary]


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser("figures", help="write the recorded results into the docs")
    parser.set_defaults(run=run, table=lambda summary: "\n".join(summary["written"]))


def run(_: argparse.Namespace) -> dict[str, Any]:
    """Write the page and the charts, and return the names of the files."""
    results = load_results()
    graphs = {name: svg for name, svg in render_charts(results).items() if svg}
    for name, svg in graphs.items():
        (FIGURES / f"{name}.svg").write_text(svg)
    PAGE.write_text(replace_figures(PAGE.read_text(), render_page(results, graphs)))
    return {"bench": "figures", "written": [str(PAGE.relative_to(CHECKOUT)), *(f"{name}.svg" for name in graphs)]}


def replace_figures(text: str, figures: str) -> str:
    """Replace the text between the markers. Raise ValueError if the start marker is missing."""
    before, rest = text.split(BEGIN, 1)
    return f"{before}{BEGIN}\n\n{figures}\n\n{END}{rest.split(END, 1)[1]}"


def render_charts(results: Results) -> dict[str, str]:
    """Return the SVG charts by name. A chart without recorded results is an empty string."""
    drains = [
        Pair(_route_label(summary), summary["product"]["events_per_second"], summary["raw"]["events_per_second"])
        for name, summary in results.items()
        if name.startswith("drain-")
    ]
    lags = [
        Pair(
            f"{_route_label(summary)}, {summary['rate']}/s, {percentile}",
            *(_lag(summary, side, percentile) for side in ("product", "raw")),
        )
        for name, summary in results.items()
        if name.startswith("latency-")
        for percentile in ("p50", "p99")
    ]
    sides = ("Pillarbox", "raw loop")
    return {
        "drain": bar_chart("A backlog", sides, drains, "/s") if drains else "",
        "latency": bar_chart("From commit to consumer", sides, lags, "ms") if lags else "",
    }


def render_page(results: Results, graphs: Mapping[str, str]) -> str:
    """Return the Markdown that goes between the markers."""
    pictures = [f"![{name}](figures/{name}.svg)" for name in graphs]
    tables = [list(make(results)) for make in (_targets, _drains, _hot_keys, _sources, _latencies, _writes)]
    limits, *rest = ["\n".join(lines) if len(lines) > HEADING else "" for lines in tables]
    return "\n\n".join(part for part in (_machine(results), limits, *pictures, *rest) if part)


def _machine(results: Results) -> str:
    if not results:
        return "Nothing was recorded yet."
    facts = next(iter(results.values()))["machine"]
    packages = ", ".join(f"{name} {version}" for name, version in facts["packages"].items())
    processors = " or ".join(sorted({summary["machine"]["processor"] for summary in results.values()}))
    days = sorted({summary["machine"]["at"][:10] for summary in results.values()})
    return (
        f"Measured {' to '.join(dict.fromkeys((days[0], days[-1])))} on {facts['cores']} cores of {processors},"
        f" {facts['memory_gib']} GiB, Linux {facts['kernel']}, Python {facts['python']}, {packages}. Database, broker,"
        " product and raw loop share these cores."
    )


def _targets(results: Results) -> Iterator[str]:
    yield "| run | metric | target | measured | | CPU use before the run |"
    yield "| --- | --- | --- | --- | --- | --- |"
    for benchmark in RUNS:
        summary = results.get(benchmark.name, {})
        for target in benchmark.targets if summary else ():
            try:
                value, used = target.measured(summary), busy_before(summary)
            except KeyError:  # The result was recorded before this target existed.
                continue
            sign, verdict = "≥" if target.at_least else "≤", "met" if target.is_met(summary) else "**missed**"
            if used > MAX_IDLE_UTILIZATION and not target.counted:
                verdict = "no verdict, busy"
            limit = f"{sign} {target.limit:g}"
            yield f"| {benchmark.name} | {target.metric} | {limit} | {value:g} | {verdict} | {used:.0%} |"


def busy_before(summary: Summary) -> float:
    """Return the CPU utilization before the run. For older results, estimate it from the load average."""
    facts = summary["machine"]
    used: float | None = facts.get("busy_before")
    return min(facts["load_average_before"][0] / facts["cores"], 1.0) if used is None else used


def _drains(results: Results) -> Iterator[str]:
    yield "| a backlog, µs per event | product, events/s | raw | ratio | product: take, publish, settle, cpu | raw |"
    yield "| --- | --- | --- | --- | --- | --- |"
    for summary in results.values():
        if summary["bench"] == "drain":
            product, raw = summary["product"], summary["raw"]
            yield (
                f"| {_route_label(summary)}{_keys(summary)} | {product['events_per_second']:,} |"
                f" {raw['events_per_second']:,} | {summary['ratio']:.2f} | {_costs(product)} | {_costs(raw)} |"
            )


def _hot_keys(results: Results) -> Iterator[str]:
    yield "| a backlog of one key, events/s | in order | with `ordered=False` | ratio |"
    yield "| --- | --- | --- | --- |"
    for summary in results.values():
        if "unordered" in summary:
            rates = " | ".join(f"{summary[side]['events_per_second']:,}" for side in ("product", "unordered"))
            yield f"| {_route_label(summary)} | {rates} | {summary['unordered_ratio']:.2f} |"


def _sources(results: Results) -> Iterator[str]:
    yield "| sources | | backlog, events/s | p50, ms | p99 | CPU µs per event: sender | database | broker |"
    yield "| --- | --- | --- | --- | --- | --- | --- | --- |"
    for summary in results.values():
        if summary["bench"] == "sources":
            shape = ", one replica" if summary.get("replicas") == 1 else ""
            for side, medians in summary["median"].items():
                cells = " | ".join(sources.cells(medians))
                yield f"| {_route_label(summary)}{shape} | {sources.SIDES[side]} | {cells} |"


def _latencies(results: Results) -> Iterator[str]:
    yield "| commit to consumer, ms | rate | product p50, p99 | raw p50, p99 |"
    yield "| --- | --- | --- | --- |"
    for summary in results.values():
        if summary["bench"] == "latency":
            lags = [
                f"{_lag(summary, side, 'p50'):.1f}, {_lag(summary, side, 'p99'):.1f}" for side in ("product", "raw")
            ]
            yield f"| {_route_label(summary)} | {summary['rate']}/s | {lags[0]} | {lags[1]} |"


def _writes(results: Results) -> Iterator[str]:
    yield "| a transaction, p50 in µs | without | with | ratio | ratio of one bare INSERT |"
    yield "| --- | --- | --- | --- | --- |"
    for summary in results.values():
        if summary["bench"] in ("add", "write"):
            names = ("raw", "add") if summary["bench"] == "add" else ("without", "with")
            before, after = (summary["p50_microseconds"][name] for name in names)
            metric = "two raw inserts, or `add`" if summary["bench"] == "add" else "five statements"
            metric += ", CDC mode" if summary.get("source") == "log" else ""
            bare = (
                f"{summary['p50_microseconds']['insert'] / before:.2f}"
                if "insert" in summary["p50_microseconds"]
                else "-"
            )
            label = f"{NAMES[summary['database']]}, {metric}"
            yield f"| {label} | {before:,} | {after:,} | {summary['ratio']:.2f} | {bare} |"


def _route_label(summary: Summary) -> str:
    return f"{NAMES[summary['database']]} → {NAMES[summary['broker']]}"


def _keys(summary: Summary) -> str:
    return ", one key" if summary.get("keys") == 1 else ""


def _lag(summary: Summary, side: str, percentile: str) -> float:
    return float(summary["milliseconds"][side]["consumer"][percentile])


def _costs(side: Summary) -> str:
    costs = (*side["microseconds_per_event"].values(), side["cpu_microseconds_per_event"])
    return ", ".join(f"{cost:.0f}" for cost in costs)


class Pair(NamedTuple):
    """The same metric, measured for the product and for the raw loop."""

    label: str
    product: float
    raw: float


def bar_chart(title: str, names: tuple[str, str], pairs: Sequence[Pair], unit: str) -> str:
    """Render an SVG chart with two bars per pair, the product's on top. It supports light and dark themes."""
    step = 2 * BAR + GAP
    height = HEAD + step * len(pairs) + 8
    scale = (WIDTH - LABELS - 90) / (max((max(pair.product, pair.raw) for pair in pairs), default=1.0) or 1.0)
    body = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" role="img"'
        f' aria-label="{escape(title)}"><style>{STYLE}</style>',
        f'<text x="8" y="18" font-weight="600">{escape(title)}</text>',
        _legend(names),
    ]
    for index, pair in enumerate(pairs):
        top = HEAD + index * step
        body.append(f'<text x="{LABELS - 10}" y="{top + BAR + 4}" text-anchor="end">{escape(pair.label)}</text>')
        body += [_bar(top, pair.product, scale, "product", unit), _bar(top + BAR, pair.raw, scale, "raw", unit)]
    return "\n".join([*body, "</svg>\n"])


def _bar(top: int, value: float, scale: float, kind: str, unit: str) -> str:
    length = round(value * scale, 1)
    number = f"{value:,.0f}" if value >= 100 else f"{value:.1f}"
    return (
        f'<rect class="{kind}" x="{LABELS}" y="{top}" width="{length}" height="{BAR - 1}"/>'
        f'<text class="small" x="{LABELS + length + 5}" y="{top + BAR - 3}">{number} {escape(unit)}</text>'
    )


def _legend(names: tuple[str, str]) -> str:
    return "".join(
        f'<rect class="{kind}" x="{LABELS + 150 * index}" y="28" width="10" height="10"/>'
        f'<text class="small" x="{LABELS + 15 + 150 * index}" y="37">{escape(name)}</text>'
        for index, (kind, name) in enumerate(zip(("product", "raw"), names, strict=True))
    )
