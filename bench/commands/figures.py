"""``python -m bench figures``: tables and graphs of the documentation, from the recorded answers.

Replaces what stands between ``<!-- figures -->`` and ``<!-- end of figures -->`` in ``docs/benchmarks.md``.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple
from xml.sax.saxutils import escape

from bench.commands import sources
from bench.commands.record import FIGURES, kept
from bench.processes.child import CHECKOUT
from bench.runs import RUNS, Summary

PAGE = CHECKOUT / "docs" / "benchmarks.md"
HEADING = 2  # lines of a table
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
AT_REST = 0.15
"""Share of the cores that something else may use when a run begins; above it nothing that was timed is judged."""

WIDTH, LABELS, BAR, GAP, HEAD = 760, 250, 13, 12, 46
STYLE = (
    "text{font:13px system-ui,sans-serif;fill:#333}.small{font-size:11px}.product{fill:#2f6fb3}.raw{fill:#b9c0c8}"
    "@media(prefers-color-scheme:dark){text{fill:#ddd}.product{fill:#6aa7e8}.raw{fill:#5c6670}}"
)

Answers = Mapping[str, Summary]


def add_parser(commands: Any) -> None:
    """``python -m bench figures``."""
    parser: argparse.ArgumentParser = commands.add_parser("figures", help="write the recorded answers into the docs")
    parser.set_defaults(run=run, table=lambda summary: "\n".join(summary["written"]))


def run(_: argparse.Namespace) -> dict[str, Any]:
    """Write page and graphs; what was written."""
    answers = kept()
    graphs = {name: svg for name, svg in drawn(answers).items() if svg}
    for name, svg in graphs.items():
        (FIGURES / f"{name}.svg").write_text(svg)
    PAGE.write_text(replaced(PAGE.read_text(), page(answers, graphs)))
    return {"bench": "figures", "written": [str(PAGE.relative_to(CHECKOUT)), *(f"{name}.svg" for name in graphs)]}


def replaced(text: str, middle: str) -> str:
    """The page with new figures; ValueError if it has no place for them."""
    before, rest = text.split(BEGIN, 1)
    return f"{before}{BEGIN}\n\n{middle}\n\n{END}{rest.split(END, 1)[1]}"


def drawn(answers: Answers) -> dict[str, str]:
    """The graphs by name; an empty text where nothing was recorded."""
    drains = [
        Pair(_pair(one), one["product"]["events_per_second"], one["raw"]["events_per_second"])
        for name, one in answers.items()
        if name.startswith("drain-")
    ]
    lags = [
        Pair(f"{_pair(one)}, {one['rate']}/s, {share}", *(_lag(one, side, share) for side in ("product", "raw")))
        for name, one in answers.items()
        if name.startswith("latency-")
        for share in ("p50", "p99")
    ]
    sides = ("Pillarbox", "raw loop")
    return {
        "drain": bars("A backlog", sides, drains, "/s") if drains else "",
        "latency": bars("From commit to consumer", sides, lags, "ms") if lags else "",
    }


def page(answers: Answers, graphs: Mapping[str, str]) -> str:
    """What stands between the marks."""
    pictures = [f"![{name}](figures/{name}.svg)" for name in graphs]
    tables = [list(make(answers)) for make in (_limits, _drains, _hot_keys, _sources, _latencies, _writes)]
    limits, *rest = ["\n".join(lines) if len(lines) > HEADING else "" for lines in tables]
    return "\n\n".join(part for part in (_machine(answers), limits, *pictures, *rest) if part)


def _machine(answers: Answers) -> str:
    if not answers:
        return "Nothing was recorded yet."
    facts = next(iter(answers.values()))["machine"]
    packages = ", ".join(f"{name} {version}" for name, version in facts["packages"].items())
    processors = " or ".join(sorted({one["machine"]["processor"] for one in answers.values()}))
    days = sorted({one["machine"]["at"][:10] for one in answers.values()})
    return (
        f"Measured {' to '.join(dict.fromkeys((days[0], days[-1])))} on {facts['cores']} cores of {processors},"
        f" {facts['memory_gib']} GiB, Linux {facts['kernel']}, Python {facts['python']}, {packages}. Database, broker,"
        " product and raw loop share these cores."
    )


def _limits(answers: Answers) -> Iterator[str]:
    yield "| run | what | asked | measured | | busy before |"
    yield "| --- | --- | --- | --- | --- | --- |"
    for one in RUNS:
        summary = answers.get(one.name, {})
        for bar in one.bars if summary else ():
            try:
                found, used = bar.measured(summary), busy_before(summary)
            except KeyError:  # recorded before this was asked
                continue
            sign, verdict = "≥" if bar.at_least else "≤", "met" if bar.holds(summary) else "**missed**"
            if used > AT_REST and not bar.counted:
                verdict = "no verdict, busy"
            yield f"| {one.name} | {bar.what} | {sign} {bar.limit:g} | {found:g} | {verdict} | {used:.0%} |"


def busy_before(summary: Summary) -> float:
    """Share of the cores that was used when the run began; of older answers their load, by core."""
    facts = summary["machine"]
    used: float | None = facts.get("busy_before")
    return min(facts["load_average_before"][0] / facts["cores"], 1.0) if used is None else used


def _drains(answers: Answers) -> Iterator[str]:
    yield "| a backlog, µs per event | product, events/s | raw | ratio | product: take, publish, settle, cpu | raw |"
    yield "| --- | --- | --- | --- | --- | --- |"
    for one in answers.values():
        if one["bench"] == "drain":
            product, raw = one["product"], one["raw"]
            yield (
                f"| {_pair(one)}{_keys(one)} | {product['events_per_second']:,} |"
                f" {raw['events_per_second']:,} | {one['ratio']:.2f} | {_costs(product)} | {_costs(raw)} |"
            )


def _hot_keys(answers: Answers) -> Iterator[str]:
    yield "| a backlog of one key, events/s | in order | with `ordered=False` | ratio |"
    yield "| --- | --- | --- | --- |"
    for one in answers.values():
        if "unordered" in one:
            rates = " | ".join(f"{one[side]['events_per_second']:,}" for side in ("product", "unordered"))
            yield f"| {_pair(one)} | {rates} | {one['unordered_ratio']:.2f} |"


def _sources(answers: Answers) -> Iterator[str]:
    yield "| sources | | backlog, events/s | p50, ms | p99 | CPU µs per event: sender | database | broker |"
    yield "| --- | --- | --- | --- | --- | --- | --- | --- |"
    for one in answers.values():
        if one["bench"] == "sources":
            shape = ", one replica" if one.get("replicas") == 1 else ""
            for side, found in one["median"].items():
                yield f"| {_pair(one)}{shape} | {sources.SIDES[side]} | {' | '.join(sources.cells(found))} |"


def _latencies(answers: Answers) -> Iterator[str]:
    yield "| commit to consumer, ms | rate | product p50, p99 | raw p50, p99 |"
    yield "| --- | --- | --- | --- |"
    for one in answers.values():
        if one["bench"] == "latency":
            lags = [f"{_lag(one, side, 'p50'):.1f}, {_lag(one, side, 'p99'):.1f}" for side in ("product", "raw")]
            yield f"| {_pair(one)} | {one['rate']}/s | {lags[0]} | {lags[1]} |"


def _writes(answers: Answers) -> Iterator[str]:
    yield "| a transaction, p50 in µs | without | with | ratio | ratio of one bare INSERT |"
    yield "| --- | --- | --- | --- | --- |"
    for one in answers.values():
        if one["bench"] in ("add", "write"):
            names = ("raw", "add") if one["bench"] == "add" else ("without", "with")
            before, after = (one["p50_microseconds"][name] for name in names)
            what = "two raw inserts, or `add`" if one["bench"] == "add" else "five statements"
            what += ", the event alone" if one.get("source") == "log" else ""
            bare = f"{one['p50_microseconds']['insert'] / before:.2f}" if "insert" in one["p50_microseconds"] else "-"
            yield f"| {NAMES[one['database']]}, {what} | {before:,} | {after:,} | {one['ratio']:.2f} | {bare} |"


def _pair(one: Summary) -> str:
    return f"{NAMES[one['database']]} → {NAMES[one['broker']]}"


def _keys(one: Summary) -> str:
    return ", one key" if one.get("keys") == 1 else ""


def _lag(one: Summary, side: str, share: str) -> float:
    return float(one["milliseconds"][side]["consumer"][share])


def _costs(side: Summary) -> str:
    costs = (*side["microseconds_per_event"].values(), side["cpu_microseconds_per_event"])
    return ", ".join(f"{cost:.0f}" for cost in costs)


class Pair(NamedTuple):
    """One group: the same thing measured on both sides."""

    label: str
    product: float
    raw: float


def bars(title: str, names: tuple[str, str], pairs: Sequence[Pair], unit: str) -> str:
    """An SVG, readable on light and on dark ground, with a group of two bars for each pair, the first name's above."""
    step = 2 * BAR + GAP
    height = HEAD + step * len(pairs) + 8
    scale = (WIDTH - LABELS - 90) / (max((max(one.product, one.raw) for one in pairs), default=1.0) or 1.0)
    body = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" role="img"'
        f' aria-label="{escape(title)}"><style>{STYLE}</style>',
        f'<text x="8" y="18" font-weight="600">{escape(title)}</text>',
        _legend(names),
    ]
    for place, one in enumerate(pairs):
        top = HEAD + place * step
        body.append(f'<text x="{LABELS - 10}" y="{top + BAR + 4}" text-anchor="end">{escape(one.label)}</text>')
        body += [_bar(top, one.product, scale, "product", unit), _bar(top + BAR, one.raw, scale, "raw", unit)]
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
        f'<rect class="{kind}" x="{LABELS + 150 * place}" y="28" width="10" height="10"/>'
        f'<text class="small" x="{LABELS + 15 + 150 * place}" y="37">{escape(name)}</text>'
        for place, (kind, name) in enumerate(zip(("product", "raw"), names, strict=True))
    )
