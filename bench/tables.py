"""Format figures with their range, and Markdown tables that say where each row was recorded."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from statistics import median
from typing import NamedTuple

from bench.machine import MAX_IDLE_UTILIZATION
from bench.runs import Summary

NOT_RECORDED = "This benchmark has no published result yet."
MIN_LEAD = 1.1
"""A smaller ratio is not reported as a win, because repeated recordings of one comparison differ by more than that."""

Row = Sequence[str]
Results = Mapping[str, Summary]


class Figure(NamedTuple):
    """A measured value and the values of its rounds. ``rounds`` is empty if the result did not keep them.

    >>> f"{Figure.median_of([1200, 900, 1000]):,.0f}", f"{Figure(3.14):.1f}"
    ('1,000 (900–1,200)', '3.1')
    """

    value: float
    rounds: Sequence[float] = ()

    @classmethod
    def median_of(cls, rounds: Sequence[float]) -> Figure:
        return cls(median(rounds), rounds)

    @property
    def lowest(self) -> float:
        return min(self.rounds, default=self.value)

    @property
    def highest(self) -> float:
        return max(self.rounds, default=self.value)

    def is_better_than(self, other: Figure, *, highest_wins: bool) -> bool:
        """Return whether every round is better than every round of ``other``, and the value by ``MIN_LEAD``."""
        higher, lower = (self, other) if highest_wins else (other, self)
        return higher.lowest > lower.highest and higher.value >= MIN_LEAD * lower.value

    def __format__(self, spec: str) -> str:
        if len(self.rounds) < 2:
            return format(self.value, spec)
        return f"{self.value:{spec}} ({self.lowest:{spec}}–{self.highest:{spec}})"


def format_contenders(figures: Mapping[str, Figure], names: Sequence[str], *, is_rate: bool) -> list[str]:
    """Return one cell for each name. A figure is bold if it is better than those of all other libraries."""
    shown = {name: figures[name] for name in names if name in figures}
    cells = dict.fromkeys(names, "-")
    for name, figure in shown.items():
        # "Pillarbox, sync" and "Pillarbox, async" are the same library.
        rivals = [shown[other] for other in shown if other.partition(",")[0] != name.partition(",")[0]]
        text = format(figure, ",.0f" if is_rate else ",.1f")
        is_best = bool(rivals) and all(figure.is_better_than(rival, highest_wins=is_rate) for rival in rivals)
        cells[name] = f"**{text}**" if is_best else text

    return list(cells.values())


def markdown_table(headings: Row, rows: Iterable[Row]) -> str:
    if not (rows := list(rows)):
        return NOT_RECORDED
    return "\n".join(f"| {' | '.join(row)} |" for row in (headings, ["---"] * len(headings), *rows))


def recorded_table(headings: Row, summaries: Sequence[Summary], rows_of: Callable[[Summary], Iterable[Row]]) -> str:
    """Return a table with a note about its recording. If the recordings differ, each row refers to its own note."""
    notes = list(dict.fromkeys(map(describe_recording, summaries)))
    marks = {note: f"<sup>{number}</sup>" if len(notes) > 1 else "" for number, note in enumerate(notes, 1)}

    rows = []
    for summary in summaries:
        mark = marks[describe_recording(summary)]
        for label, *cells in rows_of(summary):
            marked_label = label + mark if label else label
            rows.append((marked_label, *cells))

    footnotes = [f"{mark} {note}".strip() for note, mark in marks.items()]
    return "\n\n".join([markdown_table(headings, rows), *footnotes])


def describe_recording(summary: Summary) -> str:
    machine = summary["machine"]
    rounds = _count_rounds(summary)
    note = f"{rounds} rounds, recorded" if rounds > 1 else "Recorded"
    note += f" on {machine['at'][:10]} at commit {summary.get('commit', 'unknown')},"
    note += f" with {machine['cores']} cores ({name_processor(summary)})."
    if machine["busy_before"] > MAX_IDLE_UTILIZATION:
        note += f" The CPU was already {machine['busy_before']:.0%} busy."
    return note


def name_processor(summary: Summary) -> str:
    return str(summary["machine"]["processor"]).replace("(R)", "").replace("(TM)", "").replace(" Processor", "")


def _count_rounds(summary: Summary) -> int:
    match summary["bench"]:
        case "handlers" | "scenarios" | "wake-cost":
            return min(map(len, summary["rounds"].values()))
        case "peers":
            return len(summary["steady" if "steady" in summary else "backlog"]["rounds"])
        case "takeover":
            return len(summary["results"][0]["seconds"])
        case "write":
            return len(summary["ratios"])
        case _:
            return int(summary.get("rounds", 1))
