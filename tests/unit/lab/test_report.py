"""The lab's reports show a run's results in both languages, and escape all text that comes from a server."""

# ruff: noqa: RUF001 - Chinese uses full-width punctuation

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cache
from html.parser import HTMLParser
from io import StringIO
from pathlib import Path

import pytest
from msgspec.structs import replace
from rich.console import Console

from pillarbox_lab import results
from pillarbox_lab.consumers import CONSUMER_STRATEGIES
from pillarbox_lab.kafka.experiment import Experiment, SentEvent, save_experiments
from pillarbox_lab.matrix.run import plan_matrix
from pillarbox_lab.matrix.schedule import LabOptions
from pillarbox_lab.model import (
    ACTOR_NAMES,
    Actor,
    CellKey,
    CellResult,
    EventId,
    Facts,
    FaultResult,
    Impossible,
    Kill,
    NotRun,
    Planned,
    Record,
    Row,
    Run,
    TimelineEntry,
    Verdict,
)
from pillarbox_lab.points import POINT_DESCRIPTIONS
from pillarbox_lab.report import write_reports
from pillarbox_lab.report.analysis import worst_verdicts
from pillarbox_lab.report.rendering import HTML_FILES, render_html, render_markdown, translate_text
from pillarbox_lab.report.terminal import render_terminal
from pillarbox_lab.report.timeline import entries_for_event
from pillarbox_lab.strategies import STRATEGIES
from pillarbox_lab.verdict import OUTCOME_NAMES, judge
from pillarbox_lab.windows import WINDOWS
from tests.support.lab.samples import (
    HOSTILE_EVENT_ID,
    RUN_FACTS,
    ghost_cell,
    loss_cell,
    make_event_id,
    outbox_cell,
    sample_run,
    unexpected_loss_cell,
    unreadable_broker_cell,
)

VOID_ELEMENTS = {"meta", "br", "col"}


class ParsedHtml(HTMLParser):
    """Asserts that elements are properly nested, and collects their attributes and the visible text."""

    def __init__(self, html: str) -> None:
        super().__init__()
        self.open_tags: list[str] = []
        self.elements: list[tuple[str, dict[str, str | None]]] = []
        self.text_nodes: list[str] = []
        self.feed(html)
        self.close()
        assert self.open_tags == []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.elements.append((tag, dict(attrs)))
        if tag not in VOID_ELEMENTS:
            self.open_tags.append(tag)

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.elements.append((tag, dict(attrs)))

    def handle_endtag(self, tag: str) -> None:
        assert self.open_tags.pop() == tag

    def handle_data(self, data: str) -> None:
        if not {"style", "script"} & set(self.open_tags):
            self.text_nodes.append(data)

    @property
    def text(self) -> str:
        return " ".join(" ".join(self.text_nodes).split())


@cache
def sample_html(language: str, with_problems: bool = True) -> str:
    return render_html(sample_run(with_problems=with_problems), language)


def render_cells(*cells: CellResult) -> str:
    return render_html(Run(RUN_FACTS, cells), "en")


@pytest.fixture(params=HTML_FILES)
def html(request: pytest.FixtureRequest) -> str:
    return sample_html(request.param)


# HTML -------------------------------------------------------------------------------------------------------------


def test_page_is_well_formed_and_self_contained(html: str) -> None:
    page = ParsedHtml(html)
    url_attributes = {"src", "srcset", "data", "action", "poster", "background", "formaction"}
    for tag, attributes in page.elements:
        assert not url_attributes & set(attributes), (tag, attributes)
        assert tag not in {"link", "iframe", "object", "embed", "img", "base", "form"}
        assert not any(name.startswith("on") for name in attributes)
        if "href" in attributes:
            assert re.fullmatch(r"#[\w-]+|report(\.zh)?\.html", attributes["href"] or ""), attributes
    assert "url(" not in html
    assert "@import" not in html
    assert sum(tag == "script" for tag, _ in page.elements) == 1


def test_ids_are_unique_and_every_link_has_a_target(html: str) -> None:
    elements = [attributes for _, attributes in ParsedHtml(html).elements]
    ids = [element["id"] for element in elements if "id" in element]
    assert len(ids) == len(set(ids))
    links = {element["href"] for element in elements if (element.get("href") or "").startswith("#")}
    assert links <= {f"#{id_}" for id_ in ids}


def test_text_from_servers_is_escaped(html: str) -> None:
    assert "<script>alert" not in html
    assert "<img" not in html
    assert not re.search(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]", html)
    html.encode("utf-8")
    assert "</td><script>alert(1)</script>&\\u202e\\x07\\ud800" in ParsedHtml(html).text
    assert HOSTILE_EVENT_ID not in html


def test_long_values_and_long_lists_are_truncated_with_a_count() -> None:
    verdicts = tuple(Verdict(make_event_id(n), True, False, frozenset({FaultResult.LOSS})) for n in range(1000))
    facts = tuple(replace(loss_cell().facts[0], event_id=make_event_id(n)) for n in range(1000))
    timeline = tuple(TimelineEntry(float(n), Actor.RELAY, "sent again " * 200, make_event_id(0)) for n in range(5000))
    html = render_cells(replace(loss_cell(hostile=True), verdicts=verdicts, facts=facts, timeline=timeline))
    assert len(html) < 250_000
    text = ParsedHtml(html).text
    assert "960 more omitted. See report.json for all of them." in text
    assert "4,940 more omitted" in text
    assert "… (+" in text


def test_unexpected_result_is_shown_at_the_top_and_in_its_cell() -> None:
    text = ParsedHtml(sample_html("en")).text
    assert text.index("1 cell had an unexpected result") < text.index("Each row is a point")
    assert text.count("observed but not expected: loss (1 of 20 events)") == 2
    clean_text = ParsedHtml(sample_html("en", with_problems=False)).text
    assert re.search(r"All \d+ cells ran as expected", clean_text)
    assert "unexpected result" not in clean_text


def test_missing_expected_outcome_is_reported() -> None:
    verdicts = tuple(replace(verdict, outcomes=frozenset({FaultResult.NOTHING})) for verdict in ghost_cell().verdicts)
    assert "expected but not observed: ghost" in ParsedHtml(render_cells(replace(ghost_cell(), verdicts=verdicts))).text


def test_interrupted_run_and_unfinished_cell_are_reported() -> None:
    text = ParsedHtml(sample_html("en")).text
    assert "This run was interrupted." in text
    assert "1 cell did not finish" in text
    assert "[PB-005] kafka://k1:9092 is not responding." in text


def test_skipped_and_impossible_cells_show_their_reason() -> None:
    text = ParsedHtml(sample_html("en")).text
    assert "expected, not run: duplicate" in text
    assert "Not run: The database has no transaction log." in text
    assert "not applicable" in text
    assert "This strategy has no relay." in text


def test_unreadable_broker_shows_the_reason_and_is_counted_separately() -> None:
    text = ParsedHtml(render_cells(unreadable_broker_cell())).text
    assert "not visible (the queue has already been consumed)" in text
    assert "✓ has the row 0 0 20" in text


def test_cell_shows_its_explanation_counts_timeline_evidence_and_command() -> None:
    html = render_cells(ghost_cell())
    text = ParsedHtml(html).text
    for part in (
        "The row is rolled back, but the broker keeps the message.",
        "✗ has no row 20 0",
        "RuntimeError raised at s1.acknowledged",
        "READ COMMITTED",
        "pillarbox_lab_7c1a_w1[0]@0",
        "signal 15",
        "pillarbox lab run --window W1 --strategy S1",
        "The kafka clock differed by -3.1 ms",
        "The rabbitmq clock could not be compared (AMQP cannot report the time).",
    ):
        assert part in text
    assert '<table class="timeline">' in html


def test_run_without_cells_can_be_rendered() -> None:
    for language in HTML_FILES:
        ParsedHtml(render_html(Run(RUN_FACTS, (), complete=False), language))
    assert "was interrupted" in render_markdown(Run(RUN_FACTS, (), complete=False))


def test_kafka_experiments_are_included_and_their_unexpected_results_come_first(tmp_path: Path) -> None:
    events = tuple(SentEvent(f"e{n}", True, n, ()) for n in range(20))
    settings = {"acks": "<b>1</b>", "transactional.id": None}
    lossy = Experiment(
        "K5", "acks=1, leader killed", "killed", "Only the leader had it.", "none", "none", "all", settings, events
    )
    skipped = replace(lossy, id="K6", events=(), reason="it needs a dedicated cluster")
    results.save_run(tmp_path, Run(RUN_FACTS, (ghost_cell(),)))
    save_experiments(tmp_path, (lossy, skipped))
    for path in write_reports(tmp_path)[:2]:
        text = ParsedHtml(path.read_text(encoding="utf-8")).text
        assert "K5 acks=1, leader killed 20 20 0 0 20" in text
        assert "<b>1</b>" in text
        assert "it needs a dedicated cluster" in text
    text = ParsedHtml((tmp_path / "report.html").read_text(encoding="utf-8")).text
    assert text.index("1 Kafka experiment had an unexpected result") < text.index("Each row is a point")
    assert "ran as expected" not in text


def test_unknown_window_and_strategy_are_shown_by_their_ids() -> None:
    unknown = replace(ghost_cell(), key=CellKey("W9", "S9"))
    impossible = CellResult(CellKey("W9", "S1"), Impossible("Not here."))
    plan = Planned(Kill("x"), frozenset({FaultResult.NOTHING}), "why")
    empty = CellResult(CellKey("W9", "S2"), plan, verdicts=(Verdict(EventId("e"), True, True, frozenset()),))
    text = ParsedHtml(render_cells(unknown, impossible, empty)).text
    assert "W9" in text
    assert "S9" in text


# The timeline -----------------------------------------------------------------------------------------------------


def test_timeline_shows_the_actors_in_order_the_fault_and_long_gaps() -> None:
    (table,) = re.findall(r'<table class="timeline">.*?</table>', render_cells(outbox_cell()), re.DOTALL)
    diagram = ParsedHtml(table)
    assert diagram.text.startswith("Time application database relay broker consumer")
    assert "… 6.12 s …" in diagram.text
    assert sum(attributes.get("class") == "fault" for _, attributes in diagram.elements) == 1
    assert diagram.text.count("✕") == 1


def test_timeline_excludes_the_entries_of_other_events() -> None:
    event_id = make_event_id(3)
    assert {entry.event_id for entry in entries_for_event(ghost_cell(), event_id)} == {event_id}


def test_event_with_the_worst_outcome_is_shown_first() -> None:
    assert worst_verdicts(unexpected_loss_cell(), 1)[0].outcomes == {FaultResult.LOSS}
    assert len(worst_verdicts(unexpected_loss_cell(), 3)) == 2


# Other formats ----------------------------------------------------------------------------------------------------


def test_markdown_contains_the_matrix_and_escapes_text_from_servers() -> None:
    text = render_markdown(sample_run())
    assert "| W1 Confirmed, then rolled back | 20 ghosts |" in text
    assert "**unexpected**: 1 loss" in text
    outside_code_blocks = re.sub(r"^(`{3,})text\n.*?^\1$", "", text, flags=re.M | re.S)
    assert not re.search(r"(?<!\\)<", outside_code_blocks)
    text.encode("utf-8")


def test_markdown_lists_the_outcomes_that_depend_on_timing() -> None:
    cell = outbox_cell()
    cell = replace(cell, plan=replace(cell.plan, possible=frozenset({FaultResult.DUPLICATE})))
    assert "Also possible, depending on timing: duplicate." in render_markdown(replace(sample_run(), cells=(cell,)))


def test_markdown_says_why_a_setting_could_not_be_read() -> None:
    text = render_markdown(sample_run())
    assert "linger not visible: the client does not expose it" in text
    assert "NotVisible" not in text


def test_terminal_output_contains_the_matrix_and_one_line_per_problem() -> None:
    console = Console(width=160, record=True, file=StringIO())
    console.print(render_terminal(sample_run()))
    console.print(render_terminal(sample_run()))  # rendering can be repeated
    text = console.export_text()
    assert "20 ghosts" in text
    assert "unexpected: W2-S5-row: observed but not expected: loss (1 of 20 events)" in text
    assert "not finished: W4-C1" in text


def test_writing_the_reports_again_produces_the_same_files(tmp_path: Path) -> None:
    results.save_run(tmp_path, sample_run())
    first = {path.name: path.read_text() for path in write_reports(tmp_path)}
    assert set(first) == {"report.html", "report.zh.html", "report.md", "report.json"}
    assert {path.name: path.read_text() for path in write_reports(tmp_path)} == first


# Translations. tests/unit/support/text/test_translations.py checks that the catalog matches the marked texts. ---------


def test_every_outcome_and_actor_has_a_name() -> None:
    assert set(OUTCOME_NAMES) == set(FaultResult)
    assert list(ACTOR_NAMES) == list(Actor)


def texts_of_plans_and_points() -> Iterator[str]:
    """Yield the texts of all windows, strategies and fault points, and of the plans on every combination of servers."""
    for debezium in (None, Path("kafka")):
        plans = plan_matrix(LabOptions("mysql://host", "kafka://host", debezium=debezium)).values()
        yield from (plan.reason for plan in plans if isinstance(plan, NotRun))
    for window in WINDOWS:
        yield from (window.name, window.boundary)
        for strategy in STRATEGIES if window.side == "sending" else CONSUMER_STRATEGIES:
            yield from (strategy.name, strategy.summary)
            for database in ("sqlite", "postgresql", "mysql", "mariadb"):
                for broker in ("database", "kafka", "rabbitmq"):
                    plan = strategy.plan(window.id, database, broker)
                    yield plan.why
                    if isinstance(plan, NotRun):
                        yield plan.reason
    yield from (description.text for description in POINT_DESCRIPTIONS.values())


def test_every_window_strategy_plan_and_fault_point_is_translated() -> None:
    assert {text for text in texts_of_plans_and_points() if translate_text(text, "zh") == text} == set()


def test_sentence_with_values_can_be_translated_after_the_run_is_stored(tmp_path: Path) -> None:
    event_id, row = make_event_id(0), Row("lab_alarm", {})
    verdict = judge(Facts(event_id, row, (Record(event_id, "log#1", {}),), effects={"C0": (row,) * 3}), ["C0"])
    results.save_run(tmp_path, Run(RUN_FACTS, (replace(ghost_cell(), verdicts=(verdict,)),)))

    english, chinese = (path.read_text(encoding="utf-8") for path in write_reports(tmp_path)[:2])

    assert "the broker holds one record (log#1); C0 applied it 3 times: applied twice." in english
    assert "数据库里有这一行；消息队列里有一条消息（log#1）；C0 处理了 3 次：重复生效。" in chinese


def test_chinese_page_marks_untranslated_text_as_english() -> None:
    page = ParsedHtml(sample_html("zh"))
    assert page.elements[0] == ("html", {"lang": "zh-Hans"})
    assert "幽灵消息 20 条" in page.text
    assert ("p", {"class": "why", "lang": "en"}) in page.elements
