"""Generates the reference pages in `docs/` from the code. Run it with `make reference`, and commit the pages.

A page is its file in `introductions/`, followed by the Markdown blocks that its generator yields. The pages must also
work in a plain Markdown viewer, so they use no syntax that only the site understands.
"""

from collections.abc import Iterable
from pathlib import Path

from docs_build.markers import GENERATED_MARK
from docs_build.paths import DOCS, ROOT
from docs_build.reference import api, cli, doctor_checks, errors, metrics, runbooks, settings, tables

GENERATORS = {
    "operations/runbooks.md": runbooks.generate,
    "reference/cli.md": cli.generate,
    "reference/doctor-checks.md": doctor_checks.generate,
    "reference/errors.md": errors.generate,
    "reference/metrics.md": metrics.generate,
    "reference/settings.md": settings.generate,
    "reference/tables.md": tables.generate,
}
INTRODUCTIONS = Path(__file__).with_name("introductions")


def render_pages() -> dict[Path, str]:
    """Return the content of every generated page."""
    pages = {}
    for name, generate in GENERATORS.items():
        introduction = (INTRODUCTIONS / Path(name).name).read_text(encoding="utf-8").strip()
        pages[DOCS / name] = _join([introduction, *generate()])
    for name, module in api.MODULES.items():
        pages[DOCS / "reference" / "api" / f"{name}.md"] = _join(api.generate(module))
    architecture = (ROOT / "ARCHITECTURE.md").read_text(encoding="utf-8").strip()
    pages[DOCS / "internals" / "architecture.md"] = _join([architecture])  # The site can show only files in docs/.
    return pages


def _join(blocks: Iterable[str]) -> str:
    return "\n\n".join([GENERATED_MARK, *blocks]) + "\n"
