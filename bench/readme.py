"""The READMEs' table of speed. The comparisons are fixed, so that a new recording cannot remove a loss."""

from __future__ import annotations

from typing import Literal

from bench.commands import sources
from bench.handlers import report as handlers_report
from bench.tables import NOT_RECORDED, Results, markdown_table

Language = Literal["en", "zh"]

_HEADINGS = {
    "en": ("On {cores} cores", "Pillarbox", "Compared with"),
    "zh": ("{cores} 核机器", "Pillarbox", "对比对象"),
}
_LABELS = {
    "en": (
        ("Relay: PostgreSQL to Kafka, events/s", "Debezium"),
        ("Handlers: one INSERT through a session, events/s", "PgQueuer with an inbox"),
        ("Scaling out: {processes} processes, {sleep:g}-second handlers, RabbitMQ, events/s", "Pillarbox, unordered"),
        ("Latency: commit to handler, median ms", "PgQueuer"),
    ),
    "zh": (
        ("中继：从 PostgreSQL 到 Kafka，事件/秒", "Debezium"),
        ("处理函数：通过 session 执行一条 INSERT，事件/秒", "PgQueuer 加收件箱"),
        ("横向扩展：{processes} 个进程，处理函数耗时 {sleep:g} 秒，RabbitMQ，事件/秒", "Pillarbox 不保证顺序时"),
        ("延迟：从提交到处理函数，中位数，ms", "PgQueuer"),
    ),
}


def render_speed(results: Results, language: Language) -> str:
    """Return one row for each stage. The two figures of a row are from the same recording."""
    if not {"sources-postgres-kafka", "handlers-session", "scale", "handlers-latency"} <= results.keys():
        return NOT_RECORDED

    backlog = results["sources-postgres-kafka"]
    scale = results["scale"]
    relay, *debezium = (
        sources.read_figure(backlog, side, "events_per_second").value for side in ("polling", "tuned", "batching")
    )
    handlers = handlers_report.read_figures(results["handlers-session"])
    latencies = handlers_report.read_figures(results["handlers-latency"])
    # No other library is part of this recording.
    ordered = scale["results"]["rabbitmq"][-1]["rate"]
    unordered = scale["results"]["competing"][-1]["rate"]
    figures = (
        (relay, max(debezium), ",.0f"),
        (handlers["Pillarbox, sync"].value, handlers["PgQueuer, with an inbox"].value, ",.0f"),
        (ordered, unordered, ".0f"),
        (latencies["Pillarbox, sync"].value, latencies["PgQueuer"].value, ".1f"),
    )
    rows = [
        (label, format(ours, spec), f"{theirs:{spec}} ({peer})")
        for (label, peer), (ours, theirs, spec) in zip(_LABELS[language], figures, strict=True)
    ]
    table = markdown_table(_HEADINGS[language], rows)
    return table.format(cores=backlog["machine"]["cores"], processes=scale["processes"][-1], sleep=scale["sleep"])
