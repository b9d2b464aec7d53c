"""Phrases that the HTML, Markdown and terminal reports share. They are English, and marked for translation.

A *cell* tests one *strategy* (a way to send or consume events) with a fault in one *window* (a gap between two steps).
Its *surprises* are the differences from the expected outcomes. A *ghost* is a message whose transaction rolled back.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from datetime import UTC, datetime
from typing import Any, Final, Literal, NamedTuple

from pillarbox.support.text.i18n import gettext, ngettext
from pillarbox_lab.consumers import CONSUMER_STRATEGIES
from pillarbox_lab.model import CellResult, FaultResult, NotRun, NotVisible, Run, RunFacts
from pillarbox_lab.report.analysis import (
    CellState,
    as_expected,
    by_severity,
    cell_state,
    count_completed,
    ordered_cells,
    outcome_counts,
)
from pillarbox_lab.strategies import STRATEGIES
from pillarbox_lab.verdict import OUTCOME_NAMES, join_with_commas
from pillarbox_lab.windows import WINDOWS

UNEXPECTED: Final = gettext("unexpected")
NOT_FINISHED: Final = gettext("not finished")
NOT_RUN: Final = gettext("expected, not run")
IMPOSSIBLE: Final = gettext("not applicable")

_PRINTABLE_WHITESPACE: Final = "\n\t\u00a0\u202f\u3000"


class Label(NamedTuple):
    """The short name and the one-sentence description of a window or a strategy."""

    name: str
    description: str


_LABELS: Final = {window.id: Label(window.name, window.boundary) for window in WINDOWS} | {
    strategy.id: Label(strategy.name, strategy.summary) for strategy in (*STRATEGIES, *CONSUMER_STRATEGIES)
}


def label(id_: str) -> Label:
    """Return the label of a window or strategy.

    A run that a later release saved can contain unknown IDs. The label of an unknown ID uses the ID as its name.
    """
    return _LABELS.get(id_, Label(id_, ""))


def capitalize_first(text: str) -> str:
    """Make the first letter uppercase. Unlike `str.capitalize`, leave the other letters unchanged."""
    return text[:1].upper() + text[1:]


def describe_outcomes(outcomes: Iterable[FaultResult]) -> str:
    """List outcomes, worst first.

    >>> describe_outcomes([FaultResult.DUPLICATE, FaultResult.GHOST])
    'ghost, duplicate'
    """
    names = [OUTCOME_NAMES[outcome] for outcome in by_severity(outcomes) if outcome is not FaultResult.NOTHING]
    return join_with_commas(names or [OUTCOME_NAMES[FaultResult.NOTHING]])


def describe_count(outcome: FaultResult, count: int) -> str:
    """Describe how many events had an outcome, for example "20 ghosts"."""
    return {
        FaultResult.GHOST: ngettext("{n:,} ghost", "{n:,} ghosts", count),
        FaultResult.LOSS: ngettext("{n:,} loss", "{n:,} losses", count),
        FaultResult.DUPLICATE: ngettext("{n:,} duplicate", "{n:,} duplicates", count),
        FaultResult.APPLIED_TWICE: gettext("{n:,} applied twice", n=count),
        FaultResult.NOT_APPLIED: gettext("{n:,} not applied", n=count),
        FaultResult.NOTHING: OUTCOME_NAMES[FaultResult.NOTHING],
    }[outcome]


def describe_result(cell: CellResult) -> str:
    """Describe a cell's result in a few words, for example "20 ghosts, 3 duplicates"."""
    if isinstance(cell.plan, NotRun):
        return gettext("expected, not run: {outcomes}", outcomes=describe_outcomes(cell.plan.expected))
    if not cell.ran:
        return NOT_FINISHED if cell_state(cell) is CellState.ERROR else IMPOSSIBLE
    return join_with_commas([describe_count(outcome, count) for outcome, count in outcome_counts(cell).items()])


def describe_surprises(cell: CellResult) -> list[str]:
    """Describe each outcome that was observed but not expected, and then each that was expected but not observed."""
    observed: list[str] = []
    missing: list[str] = []
    for outcome in by_severity(cell.surprises):
        if count := cell.count(outcome):
            observed.append(
                gettext(
                    "observed but not expected: {outcome} ({count} of {total} events)",
                    outcome=OUTCOME_NAMES[outcome],
                    count=count,
                    total=len(cell.verdicts),
                )
            )
        else:
            missing.append(gettext("expected but not observed: {outcome}", outcome=OUTCOME_NAMES[outcome]))

    return observed + missing


def describe_run(run: Run) -> str:
    """Describe the size and the method of a run."""
    return ngettext(
        "{n:,} cell was run with {events} (seed {seed}). The lab injected a fault into real processes at an exact "
        "step, and then read what the servers had stored.",
        "{n:,} cells were run with {events} each (seed {seed}). The lab injected a fault into real processes at an "
        "exact step, and then read what the servers had stored.",
        count_completed(run),
        events=ngettext("{n:,} event", "{n:,} events", run.facts.rounds),
        seed=run.facts.seed,
    )


def describe_times(times: int) -> str:
    """Describe how often a consumer applied an event."""
    return {0: gettext("never"), 1: gettext("once")}.get(times, gettext("{n} times", n=times))


class SummaryLine(NamedTuple):
    """A line of the summary with which every report begins. `cell` is None if the line is about the whole run."""

    kind: Literal["ok", "notice", "unexpected", "error"]
    cell: CellResult | None
    messages: list[str]


def summarize(run: Run) -> Iterator[SummaryLine]:
    """Report whether the run was interrupted, and which cells had unexpected results or did not finish."""
    if not run.complete:
        message = gettext("This run was interrupted. The report contains only the cells that had finished.")
        yield SummaryLine("notice", None, [message])

    cells = ordered_cells(run)
    for cell in cells:
        if cell.surprises:
            yield SummaryLine("unexpected", cell, describe_surprises(cell))
    for cell in cells:
        if cell_state(cell) is CellState.ERROR:
            yield SummaryLine("error", cell, [truncate(_short_error(cell), 300)])

    if run.complete and as_expected(run):
        if completed := count_completed(run):
            message = ngettext("{n:,} cell ran as expected.", "All {n:,} cells ran as expected.", completed)
            yield SummaryLine("ok", None, [message])
        else:
            yield SummaryLine("notice", None, [gettext("No cell was run.")])


def _short_error(cell: CellResult) -> str:
    """Return a cell's error without the cell's name at the start and without the log excerpt at the end.

    >>> from pillarbox_lab.model import CellKey, Impossible
    >>> _short_error(CellResult(CellKey("W1", "S1"), Impossible(""), error="W1-S1: The relay exited. Log: a\\nb"))
    'The relay exited.'
    """
    return (cell.error or "").removeprefix(f"{cell.key}: ").partition(" Log: ")[0]


def describe_servers(facts: RunFacts) -> list[str]:
    """Return the name and version of the database and the broker, if the run recorded them."""
    descriptions = []
    for kind in ("database", "broker"):
        settings = facts.servers.get(kind)
        if isinstance(settings, Mapping):
            parts = (settings.get(kind), settings.get("server_version"))
            descriptions.append(
                " ".join(format_value(part) for part in parts if part and not isinstance(part, NotVisible))
            )

    return [description for description in descriptions if description]


def describe_clocks(facts: RunFacts) -> Iterator[str]:
    """Explain which clock the timelines use, and how far each server's clock differed from it."""
    yield gettext("All times use the lab's clock and are relative to the event's first step.")
    for server, offset in facts.clock_offsets.items():
        if isinstance(offset, NotVisible):
            yield gettext("The {server} clock could not be compared ({reason}).", server=server, reason=offset.why)
        else:
            difference = f"{offset * 1000:+.1f} ms" if abs(offset) < 1 else f"{offset:+.3f} s"
            yield gettext(
                "The {server} clock differed by {offset}, and its timestamps were corrected.",
                server=server,
                offset=difference,
            )


def format_duration(seconds: float) -> str:
    if seconds < 1:
        return gettext("{milliseconds:.3g} ms", milliseconds=seconds * 1000)
    if seconds < 100:
        return gettext("{seconds:.3g} s", seconds=seconds)
    return gettext("{minutes} min {seconds} s", minutes=int(seconds // 60), seconds=int(seconds % 60))


def format_timestamp(timestamp: float) -> str:
    """Format a Unix timestamp in UTC, with milliseconds."""
    try:
        utc = datetime.fromtimestamp(timestamp, UTC)
    except (OverflowError, OSError, ValueError):
        return str(timestamp)
    return utc.isoformat(sep=" ", timespec="milliseconds").removesuffix("+00:00")


def format_value(value: Any) -> str:
    """Format the value of a server or client setting on one line."""
    if isinstance(value, NotVisible):
        return f"not visible: {value.why}"
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, Mapping):
        return ", ".join(f"{key} {format_value(item)}" for key, item in value.items())
    if isinstance(value, list | tuple):
        return ", ".join(map(format_value, value))
    return "-" if value is None else str(value)


def make_printable(text: str) -> str:
    """Replace control characters and lone surrogates with visible escape sequences.

    >>> make_printable("bell\\x07")
    'bell\\\\x07'
    """
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() or char in _PRINTABLE_WHITESPACE else _escape(char) for char in text)


def _escape(char: str) -> str:
    code = ord(char)
    if code <= 0xFF:
        return f"\\x{code:02x}"
    return f"\\u{code:04x}" if code <= 0xFFFF else f"\\U{code:08x}"


def truncate(text: str, limit: int) -> str:
    """Shorten a text to `limit` characters, and append the number of omitted characters.

    >>> truncate("abcdef", 4)
    'abcd… (+2)'
    """
    return text if len(text) <= limit else f"{text[:limit]}… (+{len(text) - limit})"
