"""The READMEs' table of speed. The comparisons are fixed, so that a new recording cannot remove a loss."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Literal, NamedTuple

from bench.commands import confirm, sources
from bench.handlers import report as handlers_report
from bench.handlers.cases import PGQUEUER_WITH_INBOX, SYNC
from bench.runs import Summary
from bench.tables import NOT_RECORDED, Figure, Results, Row, markdown_table

Language = Literal["en", "zh"]

_HEADINGS = {
    "en": ("On {cores} cores", "Pillarbox", "Compared with"),
    "zh": ("{cores} 核机器", "Pillarbox", "对比对象"),
}
_WITH_INBOX = {"en": "PgQueuer with an inbox", "zh": "PgQueuer 加收件箱"}
_UNORDERED = {"en": "Unordered", "zh": "不保证顺序时"}

# The rows' labels, by the name of the recording.
_RELAYS = {
    "sources-postgres-kafka": {
        "en": "Relay: PostgreSQL to Kafka, events/s",
        "zh": "中继：从 PostgreSQL 到 Kafka，事件/秒",
    },
    "sources-mysql-kafka": {"en": "The same on MySQL", "zh": "同上，使用 MySQL"},
}
_WITH_RECEIPTS = {"en": "The same with receipts", "zh": "同上，写入回执"}
_HANDLERS = {
    "handlers-session": {
        "en": "Handlers: one INSERT through a session, events/s",
        "zh": "处理函数：通过 session 执行一条 INSERT，事件/秒",
    },
    "handlers-network": {
        "en": "The same with a {delay_ms:g} ms network",
        "zh": "同上，网络延迟 {delay_ms:g} ms",
    },
    "handlers-latency-session": {
        "en": "Latency: commit to that INSERT, median ms",
        "zh": "延迟：从提交到这条 INSERT，中位数，ms",
    },
    "handlers-latency-quiet": {
        "en": "The same after {interval:g} idle seconds",
        "zh": "同上，空闲 {interval:g} 秒之后",
    },
}
_SCALE = {
    "en": "Scaling out: {processes} processes, {sleep:g}-second handlers, RabbitMQ, events/s",
    "zh": "横向扩展：{processes} 个进程，处理函数耗时 {sleep:g} 秒，RabbitMQ，事件/秒",
}


class Comparison(NamedTuple):
    """Two figures from the same recording."""

    label: str
    ours: Figure
    theirs: Figure
    peer: str
    is_rate: bool = True

    def format_row(self) -> Row:
        """Make a clear lead bold. Without one, show the ranges, because the medians alone would suggest a lead."""
        spec = ",.0f" if self.is_rate else ".1f"
        ours = format(self.ours.value, spec)
        theirs = format(self.theirs.value, spec)
        if self.ours.is_better_than(self.theirs, highest_wins=self.is_rate):
            ours = f"**{ours}**"
        elif self.theirs.is_better_than(self.ours, highest_wins=self.is_rate):
            theirs = f"**{theirs}**"
        else:
            ours = format(self.ours, spec)
            theirs = format(self.theirs, spec)

        return self.label, ours, f"{self.peer}: {theirs}"


def render_speed(results: Results, language: Language) -> str:
    """Return one row for each comparison that has a recording."""
    if not {"sources-postgres-kafka", "scale"} <= results.keys():
        return NOT_RECORDED

    rows = [comparison.format_row() for comparison in _compare_libraries(results, language)]
    rows.append(_format_scale(results["scale"], language))

    cores = results["sources-postgres-kafka"]["machine"]["cores"]
    headings = [heading.format(cores=cores) for heading in _HEADINGS[language]]
    return markdown_table(headings, rows)


def _compare_libraries(results: Results, language: Language) -> Iterator[Comparison]:
    for name, labels in _RELAYS.items():
        if summary := results.get(name):
            sides = ("polling", "tuned", "batching")
            relay, *debezium = (sources.read_figure(summary, side, "events_per_second") for side in sides)
            yield Comparison(labels[language], ours=relay, theirs=max(debezium), peer="Debezium")

    if summary := results.get("confirm-mysql"):
        relay, _, with_receipts = confirm.read_figures(summary)
        yield Comparison(_WITH_RECEIPTS[language], ours=relay, theirs=with_receipts, peer="Debezium + `confirm`")

    for name, labels in _HANDLERS.items():
        if summary := results.get(name):
            figures = handlers_report.read_figures(summary)
            yield Comparison(
                label=labels[language].format_map(summary),
                ours=figures[SYNC.name],
                theirs=figures[PGQUEUER_WITH_INBOX.name],
                peer=_WITH_INBOX[language],
                is_rate=summary["unit"] != "ms",
            )


def _format_scale(summary: Summary, language: Language) -> Row:
    """Compare Pillarbox with itself, because no other library is part of this recording."""
    label = _SCALE[language].format(processes=summary["processes"][-1], sleep=summary["sleep"])
    runs = (summary["results"][name][-1] for name in ("rabbitmq", "competing"))
    ordered, unordered = (f"{run['rate']:.0f}, CPU {run['cpu']:.0%}" for run in runs)
    return label, ordered, f"{_UNORDERED[language]}: {unordered}"
