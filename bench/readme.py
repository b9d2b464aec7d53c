"""The READMEs' sentences about speed. The comparisons are fixed, so that a new recording cannot remove a loss."""

from __future__ import annotations

from typing import Literal

from bench.commands import sources
from bench.handlers import report as handlers_report
from bench.tables import NOT_RECORDED, Results

Language = Literal["en", "zh"]

_SENTENCES = {
    "en": (
        "On {cores} cores, Pillarbox publishes {rate:,.0f} events per second from PostgreSQL to Kafka,"
        " where Debezium publishes {debezium:,.0f}.\n"
        "A handler starts {latency:.0f} ms after the commit, where the job queue PgQueuer needs {pgqueuer:.0f} ms.\n"
        "Handlers are the slowest stage: with one INSERT per event, a process handles {handled:,.0f} events per second."
    ),
    "zh": (
        "在 {cores} 核机器上，Pillarbox 每秒能把 {rate:,.0f} 个事件从 PostgreSQL 发到 Kafka，"
        "Debezium 是 {debezium:,.0f} 个。"
        "从提交到处理函数开始运行，Pillarbox 需要 {latency:.0f} ms，任务队列 PgQueuer 需要 {pgqueuer:.0f} ms。"
        "最慢的环节是处理函数：每个事件执行一条 INSERT 时，一个进程每秒处理 {handled:,.0f} 个事件。"
    ),
}


def render_speed(results: Results, language: Language) -> str:
    """Compare the throughput with Debezium's best configuration, and the latency with PgQueuer's."""
    if not {"sources-postgres-kafka", "handlers-latency", "handlers-session"} <= results.keys():
        return NOT_RECORDED
    backlog = results["sources-postgres-kafka"]
    rate, *debezium = (
        sources.read_figure(backlog, side, "events_per_second").value for side in ("polling", "tuned", "batching")
    )
    latencies = handlers_report.read_figures(results["handlers-latency"])
    return _SENTENCES[language].format(
        cores=backlog["machine"]["cores"],
        rate=rate,
        debezium=max(debezium),
        latency=latencies["Pillarbox, sync"].value,
        handled=handlers_report.read_figures(results["handlers-session"])["Pillarbox, sync"].value,
        pgqueuer=latencies["PgQueuer"].value,
    )
