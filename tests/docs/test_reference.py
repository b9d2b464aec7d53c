"""The generated reference describes every setting, error, metric, table, check and runbook."""

import re
from functools import cache

import pytest
import yaml
from pydantic import BaseModel

import pillarbox
from docs_build.docstrings import fence_examples, link_references
from docs_build.markers import GENERATED_MARK
from docs_build.paths import DOCS
from docs_build.reference import render_pages, settings
from docs_build.reference.descriptions import MissingDescriptionError
from pillarbox.cli.exit_codes import ExitCode
from pillarbox.db.schema import archive_metadata, inbox_metadata, outbox_metadata
from pillarbox.db.sql.states import STATE_NAMES
from pillarbox.ops.doctor.runner import CHECKS
from pillarbox.ops.status.diagnose import runbooks
from pillarbox.support.config import FLAGS, environment_variable, setting_keys
from tests.support.docs.commands import COMMANDS
from tests.support.docs.error_classes import CLASSES
from tests.support.docs.links import find_anchors
from tests.support.ops.metrics import metric_names
from tests.support.paths import ROOT

# This raises `MissingDescriptionError` if an item has no description in the code.
render_once = cache(render_pages)


def generate(name: str) -> str:
    return render_once()[DOCS / ("operations" if name == "runbooks" else "reference") / f"{name}.md"]


def sections(name: str) -> dict[str, str]:
    """Return the text below each heading of a generated page."""
    return dict(re.findall(r"^##+ ([^\n]+)\n(.*?)(?=^#|\Z)", generate(name), re.MULTILINE | re.DOTALL))


def test_the_committed_pages_are_up_to_date() -> None:
    """Typer and Pydantic write parts of the text, so this test needs the locked dependencies."""
    pages = {page: page.read_text(encoding="utf-8") for page in DOCS.rglob("*.md")}
    committed = {page: text for page, text in pages.items() if text.startswith(GENERATED_MARK)}
    expected = render_once()
    stale = [str(page.relative_to(ROOT)) for page in committed | expected if committed.get(page) != expected.get(page)]
    assert not stale, f"Run `make reference`, and commit {', '.join(stale)}."


def test_the_generated_pages_use_no_syntax_that_only_the_site_understands() -> None:
    site_syntax = re.compile(r"^(?:!!!|\?\?\?|--8<--)|\{ ?#[\w-]+ ?\}|`\]\[pillarbox", re.MULTILINE)
    assert [page.name for page, text in render_once().items() if site_syntax.search(text)] == []


def test_an_api_page_links_to_the_file_that_defines_each_name() -> None:
    assert "[`Event`](../../../src/pillarbox/events/event.py): " in generate("api/pillarbox")
    assert "[`outbox`](../../../src/pillarbox/frameworks/django/outbox.py): " in generate("api/django")


def test_the_main_api_page_starts_with_pillarbox_and_lists_each_public_name_once() -> None:
    listed = re.findall(r"^::: pillarbox\.(\w+)", generate("api/pillarbox"), re.MULTILINE)
    assert listed[0] == "Pillarbox"
    assert sorted(listed) == sorted(pillarbox.__all__)


def test_every_command_option_and_exit_code_is_described() -> None:
    described = sections("cli")
    for path, command in COMMANDS.items():
        options = {name for parameter in command.params for name in parameter.opts if name.startswith("--")}
        assert options <= set(re.findall(r"--[\w-]+", described[path])), path
    assert re.findall(r"^\| (\d+) \| \S", described["Exit codes"], re.MULTILINE) == [str(code) for code in ExitCode]


def test_every_setting_is_described_with_its_names() -> None:
    described = sections("settings")
    for key in setting_keys():
        assert f"`{environment_variable(key)}`" in described[f"`{key}`"]
        assert key not in FLAGS or f"- Option: `{FLAGS[key]}`" in described[f"`{key}`"]
    assert "- Default: `15`\n" in described["`relay.lease`"]


def test_a_setting_without_a_description_fails_the_build(monkeypatch: pytest.MonkeyPatch) -> None:
    class Undocumented(BaseModel):
        color: str = "red"

    monkeypatch.setattr(settings, "Config", Undocumented)
    with pytest.raises(MissingDescriptionError, match="color"):
        list(settings.generate())


def test_every_error_code_is_described() -> None:
    headings = list(sections("errors"))
    assert [heading.split()[0] for heading in headings] == sorted(error.code for error in CLASSES)
    assert "Catch it as [`TablesMissingError`]" in sections("errors")["PB-006 TablesMissingError"]


def test_every_metric_and_alert_is_described() -> None:
    assert sorted(re.findall(r"^\| `(pillarbox_\w+)`", generate("metrics"), re.MULTILINE)) == sorted(metric_names())
    groups = yaml.safe_load((ROOT / "deploy" / "alerts.yaml").read_text())["groups"]
    assert {rule["alert"] for group in groups for rule in group["rules"]} <= set(sections("metrics"))


def test_every_table_column_and_state_is_described() -> None:
    described = sections("tables")
    for name, table in {**outbox_metadata.tables, **inbox_metadata.tables, **archive_metadata.tables}.items():
        assert re.findall(r"^\| `(\w+)` \|", described[name], re.MULTILINE) == table.columns.keys()
    page = (ROOT / "docs/reference/monitoring.md").read_text()
    assert not [code for code, name in STATE_NAMES.items() if not re.search(rf"\| \[?{name}\S* \| `{code}`", page)]


def test_every_doctor_check_is_described() -> None:
    assert list(sections("doctor-checks")) == [check.name for check in CHECKS]


def test_every_runbook_has_its_name_as_its_anchor() -> None:
    assert set(runbooks()) <= find_anchors(generate("runbooks"))


@pytest.mark.parametrize(
    ("example", "expected"),
    [
        ("    if x:\n        run()\n\n    stop()", "    ```python\n    if x:\n        run()\n\n    stop()\n    ```"),
        ("    In a view:\n\n        run()", "    In a view:\n\n    ```python\n    run()\n    ```"),
        ("    >>> 1 + 1\n    2", "    ```pycon\n    >>> 1 + 1\n    2\n    ```"),
    ],
)
def test_examples_in_docstrings_get_code_fences(example: str, expected: str) -> None:
    assert fence_examples(f"Summary.\n\nExample:\n{example}") == f"Summary.\n\nExample:\n{expected}"


def test_public_names_and_error_codes_in_docstrings_become_links_except_in_code() -> None:
    code = "\n```python\nprint('`Event` PB-020')\n```"
    linked = link_references(f"``Event`` or `other` (PB-020).{code}", {"Event": "pillarbox.Event"}.get)
    assert linked == f"[`Event`][pillarbox.Event] or `other` ([PB-020](../errors.md#pb-020)).{code}"
