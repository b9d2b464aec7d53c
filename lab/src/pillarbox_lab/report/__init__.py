"""Write the report of a lab run as HTML (in English and Chinese), Markdown and JSON."""

from __future__ import annotations

from pathlib import Path

from pillarbox_lab.report.rendering import HTML_FILES, render_html, render_markdown
from pillarbox_lab.results import dump_json, load_run, to_json, write_atomically


def write_reports(folder: Path) -> tuple[Path, ...]:
    """Read the run that is stored in `folder` and write its reports there, replacing earlier ones.

    Returns:
        The paths of the reports. The English HTML page comes first.

    Raises:
        ConfigError: The folder does not contain a run (PB-001).
    """
    from pillarbox_lab.kafka.experiment import load_experiments

    run = load_run(folder)
    experiments = load_experiments(folder)
    reports = {name: render_html(run, language, experiments) for language, name in HTML_FILES.items()}
    reports |= {"report.md": render_markdown(run), "report.json": dump_json(to_json(run))}
    for name, text in reports.items():
        write_atomically(folder / name, text)

    return tuple(folder / name for name in reports)
