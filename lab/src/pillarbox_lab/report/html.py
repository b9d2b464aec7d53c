"""The report as one HTML file that needs nothing else: no network, no script, no font."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from importlib.resources import files

from pillarbox_lab.kafka.trial import Trial
from pillarbox_lab.model import CellResult, Run
from pillarbox_lab.report.cell import anchor, cell_section
from pillarbox_lab.report.evidence import shown, table
from pillarbox_lab.report.markup import Child, Markup, cut, el, join
from pillarbox_lab.report.matrix import matrix
from pillarbox_lab.report.reading import Grid, grids, in_reading_order, ran
from pillarbox_lab.report.texts import Texts
from pillarbox_lab.report.words import clock_lines, report_lines, servers, strategy_name, utc, window_name


def page(run: Run, texts: Texts, trials: Sequence[Trial] = ()) -> str:
    """The whole file; ``trials`` are experiments with Kafka alone."""
    head = el(
        "head",
        el("meta", charset="utf-8"),
        el("meta", name="viewport", content="width=device-width, initial-scale=1"),
        el("meta", http_equiv="Content-Security-Policy", content=_POLICY),
        el("title", texts.title),
        el("style", _part("report.css")),
    )
    sending, consuming = grids(run)
    body = el(
        "body",
        _header(run, texts),
        el(
            "main",
            _results(run, texts, trials),
            el("div", id="matrix"),
            _grid(texts, sending, texts.sending, texts.sending_lead),
            _grid(texts, consuming, texts.consuming, texts.consuming_lead),
            _how(texts),
            trials_section(texts, trials),
            _cells(run, texts),
            _ran_on(run, texts),
        ),
        el("footer", el("p", texts.colophon, class_="quiet")),
        el("script", _part("report.js")),
    )
    return f"<!doctype html>\n{el('html', head, body, lang=texts.language)}\n"


def _part(name: str) -> Markup:
    """The look, and a few lines of script without which nothing is missing."""
    return Markup(files(__package__).joinpath(name).read_text(encoding="utf-8"))


# Nothing is loaded from anywhere, even if something of a server's text should ever slip through unescaped.
_POLICY = "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'"


def _header(run: Run, texts: Texts) -> Markup:
    facts, done = run.facts, ran(run)
    other, file = texts.other
    said = [
        (texts.started, f"{utc(facts.started)[:-4]} UTC"),
        (texts.lasted, texts.seconds(sum(cell.seconds for cell in run.cells))),
        *((texts.servers, one) for one in [", ".join(servers(facts))] if one),
        *((name, facts.versions[name]) for name in ("pillarbox", "Python") if name in facts.versions),
    ]
    return el(
        "header",
        el(
            "div",
            el("span", texts.kicker),
            el("a", other, href=file, lang="en" if other == "English" else "zh-Hans", class_="other"),
            class_="kicker",
        ),
        el("h1", texts.headline),
        el("p", texts.lead(len(done), facts.rounds, facts.seed), class_="lead"),
        el("dl", [el("div", el("dt", name), el("dd", cut(str(value), 120))) for name, value in said], class_="facts"),
    )


def _results(run: Run, texts: Texts, trials: Sequence[Trial]) -> Markup:
    """First of all: what surprised, what was not finished, whether the run was."""
    found = list(report_lines(texts, run))
    odd = [one for one in trials if one.as_expected is False]

    def box(title: Callable[[int], str], lead: str, lines: list[Markup]) -> Markup | None:
        head = [el("h2", title(len(lines))), el("p", lead)]
        return el("section", head, el("ul", lines), class_="result alarm") if lines else None

    def lines(kind: str) -> list[Markup]:
        of_cells = [(one.cell, one.said) for one in found if one.kind == kind and one.cell is not None]
        return [el("li", _link(texts, cell), ": ", said) for cell, said in of_cells]

    of_kafka = [el("li", el("a", el("b", one.id), f" {one.title}", href="#kafka"), ": ", one.sentence) for one in odd]
    return join(
        [
            [el("div", el("p", one.said), class_="result pause") for one in found if one.kind == "pause"],
            box(texts.kafka_surprised, texts.surprised_lead, of_kafka),
            box(texts.surprised, texts.surprised_lead, lines("surprise")),
            box(texts.troubled, texts.troubled_lead, lines("trouble")),
            [
                el("div", el("p", "✓ ", one.said), class_="result good")
                for one in found
                if one.kind == "good" and not odd
            ],
        ]
    )


def _link(texts: Texts, cell: CellResult) -> Markup:
    names = f"{window_name(texts, cell.key.window).name}, {strategy_name(texts, cell.key.strategy).name}"
    return el("a", el("b", f"{cell.key.window}-{cell.key.strategy}"), f" ({names})", href=f"#{anchor(cell)}")


def _grid(texts: Texts, grid: Grid, title: str, lead: str) -> Markup | None:
    if not grid.rows:
        return None
    return el("section", el("h2", title), el("p", lead, class_="quiet"), matrix(texts, grid, title))


def _how(texts: Texts) -> Markup:
    words = [
        (el("dt", texts.outcomes[outcome]), el("dd", sentence)) for outcome, sentence in texts.outcome_sentences.items()
    ]
    return el(
        "section",
        el("h2", texts.how_to_read),
        [el("p", one) for one in texts.how_paragraphs],
        el("dl", words, class_="words"),
    )


def _cells(run: Run, texts: Texts) -> Markup | None:
    cells = in_reading_order(run)
    if not cells:
        return None
    buttons = [
        el("button", words, type="button", id=name, class_="all needs-script")
        for name, words in (("open-all", texts.open_all), ("close-all", texts.close_all))
    ]
    sections = [cell_section(texts, run.facts, cell) for cell in cells]
    return el("section", el("h2", texts.cells), el("p", buttons), sections)


def _ran_on(run: Run, texts: Texts) -> Markup:
    facts = run.facts
    versions = [(name, el("code", cut(str(value), 300))) for name, value in facts.versions.items()]
    about = [(name, shown(texts, value)) for name, value in facts.servers.items()]
    return el(
        "section",
        el("h2", texts.ran_on),
        table(texts.versions, ("", ""), versions, class_="kv") if versions else None,
        table(texts.servers, ("", ""), about, class_="kv") if about else None,
        [el("p", line, class_="quiet") for line in clock_lines(texts, facts)],
        [el("h4", texts.command), el("pre", el("code", facts.command))] if facts.command else None,
    )


def trials_section(texts: Texts, trials: Sequence[Trial]) -> Markup | None:
    """A table with a line for each experiment, and below it what belongs to each."""
    if not trials:
        return None
    heads = (texts.experiment, *texts.trial_counts, texts.expected)
    rows: list[Sequence[Child]] = [
        (el("span", el("b", one.id), " ", one.title, lang=_en(texts)), *_numbers(one), _as_expected(texts, one))
        for one in trials
    ]
    return el(
        "section",
        el("h2", texts.kafka, id="kafka"),
        el("p", texts.kafka_lead, class_="quiet"),
        table(texts.kafka, heads, rows, class_="numbers trials"),
        [_details(texts, one) for one in trials],
    )


def _numbers(one: Trial) -> tuple[str, ...]:
    return tuple(f"{count:,}" if one.ran else "-" for count in one.counts)


def _as_expected(texts: Texts, one: Trial) -> Markup:
    if not one.ran:
        return el("span", texts.not_run, class_="quiet")
    if one.as_expected:
        return el("span", "✓ ", texts.comes_out["expected"], class_="yes")
    return el("strong", texts.unexpected, class_="tag no")


def _details(texts: Texts, one: Trial) -> Markup:
    settings = [(name, el("code", "null" if value is None else str(value))) for name, value in one.settings.items()]
    sync = [(at.moment, str(at.leader), el("code", str(list(at.in_sync)))) for at in one.sync]
    notes = [el("li", cut(note, 600)) for note in one.notes]
    return el(
        "details",
        el("summary", el("b", one.id), " ", one.title, lang=_en(texts)),
        el("p", one.why, lang=_en(texts)),
        el("p", one.fault, class_="quiet", lang=_en(texts)) if one.fault else None,
        el("p", el("b", texts.reason), " ", one.reason, lang=_en(texts)) if one.reason else None,
        table(texts.settings, (texts.setting, texts.value), settings, class_="kv") if settings else None,
        table(texts.in_sync, (texts.time, texts.leader, texts.in_sync), sync) if sync else None,
        el("ul", notes) if notes else None,
        class_="trial",
    )


def _en(texts: Texts) -> str | None:
    return None if texts.language == "en" else "en"
