"""Format figures with their range, and Markdown tables that give the command and the hardware of each row."""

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
    """Return a table with its commands and hardware. If the conditions differ, each row refers to its own note."""
    groups = _group_by_conditions(summaries)
    marks = {note: f"<sup>{number}</sup>" if len(groups) > 1 else "" for number, note in enumerate(groups, 1)}

    rows = []
    for summary in summaries:
        mark = marks[_describe_conditions(summary)]
        for label, *cells in rows_of(summary):
            marked_label = label + mark if label else label
            rows.append((marked_label, *cells))

    footnotes = [f"{marks[note]} {describe_recordings(group)}".strip() for note, group in groups.items()]
    return "\n\n".join([markdown_table(headings, rows), *footnotes])


def describe_recordings(summaries: Sequence[Summary]) -> str:
    """Return the hardware and the commands of these results. Their dates and commits stay in ``bench/results``."""
    notes = []
    for conditions, group in _group_by_conditions(summaries).items():
        commands = [f"`python -m bench {summary['arguments']}`" for summary in group if "arguments" in summary]
        label = "Commands" if len(commands) > 1 else "Command"
        notes.append(f"{conditions} {label}: {', '.join(commands)}." if commands else conditions)
    return "\n\n".join(notes)


def _group_by_conditions(summaries: Sequence[Summary]) -> dict[str, list[Summary]]:
    groups: dict[str, list[Summary]] = {}
    for summary in summaries:
        groups.setdefault(_describe_conditions(summary), []).append(summary)
    return groups


def _describe_conditions(summary: Summary) -> str:
    machine = summary["machine"]
    rounds = _count_rounds(summary)
    note = f"{rounds} rounds" if rounds > 1 else "Measured"
    note += f" on {machine['cores']} cores ({name_processor(summary)})."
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
