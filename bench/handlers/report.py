"""Turn the results of ``python -m bench handlers`` into the documentation's tables."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Literal

from bench.handlers.cases import CASES
from bench.runs import Summary

LABELS = {
    "latency": {"en": "Commit to handler, median", "zh": "从提交到处理函数，延迟中位数"},
    "empty": {"en": "Empty handler, events/s", "zh": "空处理函数，每秒事件数"},
    "wait": {"en": "Waits 50 ms", "zh": "等待 50 ms"},
    "session": {"en": "INSERT through a session", "zh": "通过会话执行 INSERT"},
    "connection": {"en": "INSERT through the cheapest connection", "zh": "通过开销最小的连接执行 INSERT"},
    "wait-session": {"en": "Waits 50 ms, then INSERT through a session", "zh": "等待 50 ms，再通过会话执行 INSERT"},
}
TITLES = {"en": "Database broker on PostgreSQL", "zh": "PostgreSQL 上的数据库消息队列"}
CHINESE_NAMES = {"Pillarbox, sync": "Pillarbox，同步", "Pillarbox, async": "Pillarbox，异步"}

Row = Sequence[str]


def overview(results: Mapping[str, Summary], language: Literal["en", "zh"]) -> tuple[Row, list[Row]]:
    """Return the headings and rows of a table with one column per contender. The best value of each row is bold."""
    names = [contender.name for contender in CASES["wait"].contenders]
    rows: list[Row] = []
    for case, medians in _medians(results, LABELS):
        template, choose_best = ("{:,.1f} ms", min) if CASES[case].is_latency else ("{:,.0f}", max)
        cells = {name: template.format(value) for name, value in medians.items()}
        best = choose_best(medians, key=medians.__getitem__)
        cells[best] = f"**{cells[best]}**"
        rows.append((LABELS[case][language], *(cells.get(name, "-") for name in names)))
    return (TITLES[language], *(CHINESE_NAMES.get(name, name) if language == "zh" else name for name in names)), rows


def _medians(results: Mapping[str, Summary], cases: Mapping[str, object]) -> Iterator[tuple[str, dict[str, float]]]:
    return ((case, results[f"handlers-{case}"]["median"]) for case in cases if f"handlers-{case}" in results)
