"""The report of a run: HTML in English and Chinese, Markdown, JSON, a table for the terminal. Only ``write`` acts."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from pillarbox_lab.model import CellResult, Impossible, Run
from pillarbox_lab.report.cell import headline
from pillarbox_lab.report.markup import printable
from pillarbox_lab.report.reading import Grid, grids
from pillarbox_lab.report.texts import LANGUAGES, Texts, texts
from pillarbox_lab.report.words import ReportLine, report_lines, state_of, strategy_name, window_name
from pillarbox_lab.results import as_text, load_run, to_json, write_atomically

__all__ = ["LANGUAGES", "terminal", "write"]

_FILES: Final = {"en": "report.html", "zh": "report.zh.html"}

_STYLES = {
    "good": "green",
    "wire": "yellow",
    "harm": "red",
    "surprise": "bold magenta",
    "trouble": "bold magenta",
    "notrun": "dim",
    "impossible": "dim",
}


def write(folder: Path, languages: Sequence[str] = LANGUAGES) -> tuple[Path, ...]:
    """Read the run in ``folder`` and write its reports beside it; the files, the first language's page first.

    Written anew from what was kept, as often as wanted. ConfigError (PB-001) where there is no run.
    """
    from pillarbox_lab.kafka.trial import load_trials
    from pillarbox_lab.report.html import page
    from pillarbox_lab.report.markdown import document

    run, trials = load_run(folder), load_trials(folder)
    pages = {_FILES[language]: page(run, texts(language), trials) for language in languages}
    files = pages | {"report.md": document(run), "report.json": as_text(to_json(run))}
    for name, text in files.items():
        write_atomically(folder / name, text)
    return tuple(folder / name for name in files)


def terminal(run: Run) -> RenderableType:
    """Both matrices and the last word on the run, for a Rich console."""
    words = texts("en")
    titles = (words.sending, words.consuming)
    tables = [_matrix(words, grid, title) for grid, title in zip(grids(run), titles, strict=True) if grid.rows]
    return Group(*tables, *(_line(words, one) for one in report_lines(words, run)))


def _line(words: Texts, found: ReportLine) -> Text:
    if found.cell is None:
        return Text(found.said, "green" if found.kind == "good" else "")
    said = " ".join(printable(found.said).split())
    kind = words.unexpected if found.kind == "surprise" else words.trouble
    return Text(f"{kind}: {found.cell.key}: {said}", "bold magenta")


def _matrix(words: Texts, grid: Grid, title: str) -> Table:
    table = Table(title=title, title_justify="left", show_lines=True)
    table.add_column(words.window, min_width=12)
    for one in grid.columns:
        table.add_column(Text(f"{one} {strategy_name(words, one).name}"))
    for window in grid.rows:
        cells = [_cell(words, grid.at(window, one)) for one in grid.columns]
        table.add_row(Text(f"{window} {window_name(words, window).name}"), *cells)
    return table


def _cell(words: Texts, cell: CellResult | None) -> Text:
    if cell is None:
        return Text("·", "dim")
    mark = f"{words.unexpected}:\n" if cell.surprises else ""
    said = "-" if isinstance(cell.plan, Impossible) else mark + headline(words, cell)
    return Text(said, _STYLES[state_of(cell)])
