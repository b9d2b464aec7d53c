"""Render the result of a soak test as JSON, Markdown or terminal tables. A *finding* is a violated guarantee."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from rich.console import Group
from rich.table import Table
from rich.text import Text

from pillarbox_lab.model import NotVisible
from pillarbox_lab.results import dump_json, to_json, write_atomically
from pillarbox_lab.soak.result import Evidence, SoakResult

JSON_NAME: Final = "soak.json"
MARKDOWN_NAME: Final = "soak.md"

_BARS: Final = " ▁▂▃▄▅▆▇█"
_CHART_COLUMNS: Final = 60
_MAX_SETTING_ROWS: Final = 40  # a nested mapping with more entries than this is shown in one row, not one per entry


def write_report(folder: Path, result: SoakResult) -> None:
    """Write the JSON and Markdown reports into ``folder``, creating it if necessary."""
    folder.mkdir(parents=True, exist_ok=True)
    write_atomically(folder / JSON_NAME, dump_json(as_json(result)))
    write_atomically(folder / MARKDOWN_NAME, render_markdown(result))


def as_json(result: SoakResult) -> dict[str, Any]:
    """Return the whole result and its summary figures as JSON data."""
    data: dict[str, Any] = to_json(result)
    data["figures"] = dict(summary_figures(result))
    data["kills_by_point"] = {f"{role} {point}": count for (role, point), count in result.kills_by_point.items()}
    data["passed"] = result.passed
    return data


def summary_figures(result: SoakResult) -> Iterator[tuple[str, Any]]:
    """Yield the name and value of each summary figure."""
    verification = result.verification
    yield "kills", result.kills
    yield "freezes", result.count("freeze")
    yield "network faults", result.count("link")
    yield "commands run", result.count("disturb")
    yield "events committed", verification.business
    if verification.records is not None:
        yield "records in the broker", verification.records
        yield "duplicates in the broker", verification.duplicates
        yield "events sent more than once", verification.repeated
        yield "most copies of one event", verification.max_copies
    yield "applied", verification.applied
    yield "dead letters replayed", verification.replays
    yield "handlers repeated without a transaction", verification.repeated_calls
    yield "ghosts", verification.count("ghost")  # published, although the transaction did not commit
    yield "losses", verification.count("loss")
    yield "not applied", verification.count("not applied")
    yield "applied twice", verification.count("applied twice")
    yield "out of order", verification.count("order")
    yield "unfinished", verification.count("unfinished")
    yield "inconsistent rows", verification.count("tables")
    yield "suspected poison events replayed", result.suspects  # dead-lettered on suspicion of crashing the relay
    yield "peak backlog", result.peak_backlog
    yield "seconds to drain", round(result.drain_seconds, 1)  # from the last fault until all events were applied


def summarize_result(result: SoakResult) -> str:
    """Summarize the result in one sentence."""
    if not result.drained:
        return f"Some events were not published and applied within {result.options['drain']:g} s of the last fault."
    if result.passed:
        events = f"{result.verification.business:,} events"
        twice = "applied twice without a fault" if result.verification.repeated_calls else "applied twice"
        return f"{result.kills:,} kills, {events}: no losses, no ghost messages, and no event {twice}."
    return f"{len(result.verification.findings):,} findings: a guarantee was violated."


def render_terminal(result: SoakResult) -> Group:
    """Render the figures, the kills, the findings and a one-sentence summary for a terminal."""
    counts = Table(title="Soak test", title_justify="left")
    counts.add_column("figure")
    counts.add_column("value", justify="right")
    for name, value in summary_figures(result):
        counts.add_row(name, f"{value:,}")

    kills = Table(title="Kills", title_justify="left")
    for column in ("role", "fault point"):
        kills.add_column(column)
    kills.add_column("times", justify="right")
    for (role, point), times in result.kills_by_point.items():
        kills.add_row(role, point, str(times))

    summary = Text(summarize_result(result), style="green" if result.passed else "bold red")
    return Group(counts, kills, *(Text(_describe_evidence(evidence)) for evidence in result.evidence), summary)


def render_markdown(result: SoakResult) -> str:
    """Render a self-contained Markdown report."""
    return "\n".join(_markdown_lines(result)) + "\n"


def _markdown_lines(result: SoakResult) -> Iterator[str]:
    started_at = datetime.fromtimestamp(result.started_at, UTC).strftime("%Y-%m-%d %H:%M UTC")
    yield from (
        "# Soak test",
        "",
        f"**{summarize_result(result)}**",
        "",
        f"Started {started_at} and took {result.seconds:.0f} s.",
    )
    if not result.complete:
        yield "Fault injection was interrupted early."

    yield from ("", "```sh", result.command or "pillarbox lab soak", "```", "")
    yield from _render_table(
        "Summary", ("figure", "value"), ((name, f"{value:,}") for name, value in summary_figures(result))
    )
    rows = ((role, f"`{point}`", str(times)) for (role, point), times in result.kills_by_point.items())
    yield from _render_table("Kills", ("role", "fault point", "times"), rows)
    yield from _render_table(
        "All faults", ("fault", "times"), ((name, str(times)) for name, times in result.faults.items())
    )
    for link, reason in result.unavailable_links.items():
        yield f"No network faults were injected on the {link} connection: {reason}."
    yield ""
    yield from _timeline_chart(result)
    if result.evidence:
        yield from ("## Evidence", "")
        for evidence in result.evidence:
            yield from (f"### {evidence.finding.event_id}", "", _describe_evidence(evidence), "", "```json")
            yield from (json.dumps(to_json(evidence.facts), ensure_ascii=False, indent=1), "```", "")

    settings = [
        *_flatten("machine", result.machine),
        *_flatten("version", result.versions),
        *_flatten("", result.servers),
        *_flatten("option", result.options),
        *_flatten("processes started", result.starts),
    ]
    yield from _render_table("Environment and options", ("name", "value"), settings)


def _timeline_chart(result: SoakResult) -> Iterator[str]:
    if not result.samples:
        return

    start_time = result.samples[0].at
    end_time = max(result.samples[-1].at, result.samples[0].at + 1)

    def column(at: float) -> int:
        return min(_CHART_COLUMNS - 1, max(0, int((at - start_time) / (end_time - start_time) * _CHART_COLUMNS)))

    kills = [0] * _CHART_COLUMNS
    waiting = [0] * _CHART_COLUMNS
    for entry in result.timeline:
        if entry.kind == "kill":
            kills[column(entry.at)] += 1
    for sample in result.samples:
        index = column(sample.at)
        waiting[index] = max(waiting[index], sample.waiting)

    yield from ("## Over time", "", f"Each column is {(end_time - start_time) / _CHART_COLUMNS:.1f} s.", "", "```text")
    yield f"kills    |{_render_bars(kills)}| at most {max(kills):,}"
    yield f"backlog  |{_render_bars(waiting)}| at most {max(waiting):,}"
    yield from ("```", "")


def _render_bars(values: list[int]) -> str:
    peak = max(values) or 1
    tallest = len(_BARS) - 1
    # Round up, so that every value above zero is visible.
    return "".join(_BARS[math.ceil(value * tallest / peak)] for value in values)


def _describe_evidence(evidence: Evidence) -> str:
    finding = evidence.finding
    return f"{finding.kind}: {finding.message} ({finding.event_id}) {evidence.verdict.sentence}".strip()


def _render_table(title: str, headers: tuple[str, ...], rows: Any) -> Iterator[str]:
    yield from (f"## {title}", "", "| " + " | ".join(headers) + " |", "|" + " --- |" * len(headers))
    for row in rows:
        yield "| " + " | ".join(str(cell).replace("|", "\\|") for cell in row) + " |"
    yield ""


def _flatten(name: str, values: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    for key, value in values.items():
        path = f"{name} {key}".strip()
        if isinstance(value, Mapping) and len(value) <= _MAX_SETTING_ROWS:
            yield from _flatten(path, value)
        else:
            yield path, _format_value(value)


def _format_value(value: Any) -> str:
    if isinstance(value, NotVisible):
        return f"not visible: {value.why}"
    if isinstance(value, tuple | list):
        return ", ".join(_format_value(item) for item in value)
    return (f"{value:g}" if isinstance(value, float) else str(value))[:300]
