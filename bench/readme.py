"""The READMEs' table. Its rows are fixed, so that a new recording cannot remove a comparison that Pillarbox loses."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Literal, NamedTuple

from bench.commands import sources, web
from bench.handlers import report as handlers_report
from bench.peers import report as peers_report
from bench.runs import Summary
from bench.tables import Figure, Results, Row, markdown_table, name_processor

Language = Literal["en", "zh"]

_NOTE = (
    "The range of the rounds is in parentheses. “Similar” means that the ranges overlap, or that the difference is"
    " below 10%. Each row is a separate run, so compare only within a row. Recorded on {}."
)
_CHINESE = {
    "Compared with": "对比对象",
    "Pillarbox is": "结果",
    "faster": "更快",
    "slower": "更慢",
    "similar": "相当",
    "not measured yet": "尚未测量",
    "Flask without a relay": "没有中继的 Flask",
    "FastAPI without a relay": "没有中继的 FastAPI",
    "{} with {} cores": "{}（{} 核）",
    " and ": "和",
    _NOTE: (
        "括号内是各轮结果的范围，“相当”表示两者的范围有重叠，或差距小于 10%。"
        "每一行都是单独测量的，请只在同一行内比较。测量环境：{}。"
    ),
}


class Comparison(NamedTuple):
    pillarbox: Figure
    other: Figure
    other_name: str
    is_rate: bool


def _compare_with_best(figures: Mapping[str, Figure], own_name: str, *, is_rate: bool) -> Comparison:
    others = [name for name in figures if not name.startswith("Pillarbox")]
    best = (max if is_rate else min)(others, key=lambda name: figures[name].value)
    return Comparison(figures[own_name], figures[best], best, is_rate)


def _compare_latency(summary: Summary) -> Comparison:
    return _compare_with_best(peers_report.read_figures(summary["steady"], "p50_ms"), "Pillarbox", is_rate=False)


def _compare_backlog(summary: Summary) -> Comparison:
    rates = peers_report.read_figures(summary["backlog"], "events_per_second")
    return _compare_with_best(rates, "Pillarbox", is_rate=True)


def _compare_debezium(summary: Summary) -> Comparison:
    own, *debezium = (
        sources.read_figure(summary, side, "events_per_second") for side in ("polling", "tuned", "batching")
    )
    return Comparison(own, max(debezium), "Debezium", is_rate=True)


def _compare_handlers(summary: Summary) -> Comparison:
    return _compare_with_best(handlers_report.read_figures(summary), "Pillarbox, sync", is_rate=summary["unit"] != "ms")


def _compare_requests(variant: str, percentile: str, summary: Summary) -> Comparison:
    """Return the figures of the framework that the relay slows most."""
    comparisons = []
    for framework, variants in summary["results"].items():
        with_relay, without = (web.read_figure(variants[name], percentile) for name in (variant, "steady none"))
        comparisons.append(Comparison(with_relay, without, f"{framework} without a relay", is_rate=False))
    return max(comparisons, key=lambda comparison: comparison.pillarbox.value / comparison.other.value)


_ROWS: list[tuple[str, Callable[[Summary], Comparison], str, str]] = [
    ("peers", _compare_backlog, "Backlog to RabbitMQ, events/s", "积压事件发往 RabbitMQ，个/秒"),
    ("peers", _compare_latency, "Commit to RabbitMQ consumer, median ms", "从提交到 RabbitMQ 消费者，中位数 ms"),
    ("sources-postgres-kafka", _compare_debezium, "PostgreSQL to Kafka, events/s", "PostgreSQL 发往 Kafka，个/秒"),
    ("sources-mysql-kafka", _compare_debezium, "MySQL to Kafka, events/s", "MySQL 发往 Kafka，个/秒"),
    ("handlers-latency", _compare_handlers, "Commit to handler, median ms", "从提交到处理函数，中位数 ms"),
    (
        "handlers-session",
        _compare_handlers,
        "Handler inserts through a session, events/s",
        "处理函数通过会话插入一行，个/秒",
    ),
    ("handlers-wait-session", _compare_handlers, "The same after waiting 50 ms", "同上，但先等待 50 ms"),
    (
        "web",
        partial(_compare_requests, "steady embedded", "p50"),
        "Web request with an embedded relay, median ms",
        "有内嵌中继时的 Web 请求，中位数 ms",
    ),
    (
        "web",
        partial(_compare_requests, "backlog embedded", "p99"),
        "The same during a backlog, p99 ms",
        "同上，但有积压，p99 ms",
    ),
]
"""The name of each row's result, the function that reads it, and the English and Chinese labels."""


def render_overview(results: Results, language: Language) -> str:
    """Return the table, and a note that names the processors of its results."""

    def translate(text: str) -> str:
        return _CHINESE.get(text, text) if language == "zh" else text

    rows: list[Row] = []
    recordings = set()
    for name, compare, english, chinese in _ROWS:
        label = chinese if language == "zh" else english
        if name not in results:
            rows.append((label, "-", "-", translate("not measured yet")))
            continue
        summary = results[name]
        comparison = compare(summary)
        spec = ",.0f" if comparison.is_rate else ",.1f"
        other = f"{translate(comparison.other_name)}: {comparison.other:{spec}}"
        rows.append((label, format(comparison.pillarbox, spec), other, translate(_choose_verdict(comparison))))
        recordings.add(translate("{} with {} cores").format(name_processor(summary), summary["machine"]["cores"]))
    table = markdown_table(("", "Pillarbox", translate("Compared with"), translate("Pillarbox is")), rows)
    note = translate(_NOTE).format(translate(" and ").join(sorted(recordings)))
    return f"{table}\n\n{note}" if recordings else table


def _choose_verdict(comparison: Comparison) -> str:
    pillarbox, other, _, is_rate = comparison
    if pillarbox.is_better_than(other, highest_wins=is_rate):
        return "faster"
    return "slower" if other.is_better_than(pillarbox, highest_wins=is_rate) else "similar"
