"""Helpers for the tests that run the files and SQL statements of a guide."""

import os
import re
import subprocess
import sys
from pathlib import Path

from tests.support.docs.code_blocks import blocks
from tests.support.paths import ROOT

GUIDES = ROOT / "docs" / "guides"


def write_files(guide: str, folder: Path) -> None:
    """Write the guide's ``<!-- file: NAME -->`` blocks into the folder, except those for a project's subfolders."""
    for directive, code in blocks(GUIDES / f"{guide}.md"):
        if directive.startswith("file: ") and "/" not in directive:
            (folder / directive.removeprefix("file: ")).write_text(code)


def read_section(page: Path, heading: str) -> str:
    """Return the one second-level section whose heading contains this text."""
    sections = page.read_text(encoding="utf-8").split("\n## ")[1:]
    (section,) = [section for section in sections if heading in section.partition("\n")[0]]
    return section


def sql_blocks(guide: str) -> list[str]:
    return re.findall(r"^```sql\n(.*?)^```$", (GUIDES / f"{guide}.md").read_text(encoding="utf-8"), re.M | re.S)


def run_python(folder: Path, *arguments: str, status: int = 0) -> str:
    environment = {name: value for name, value in os.environ.items() if name != "DJANGO_SETTINGS_MODULE"}
    result = subprocess.run(
        [sys.executable, *arguments],
        cwd=folder,
        env=environment,
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert result.returncode == status, result.stdout[-3000:] + result.stderr[-3000:]
    return result.stdout + result.stderr
