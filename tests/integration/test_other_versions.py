"""Pillarbox works with versions that the development environment does not have. These tests download them."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


def run(*command: str | Path, cwd: Path) -> str:
    result = subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=500)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def install(python: str | Path, folder: Path, *packages: str) -> Path:
    """Install Pillarbox and these packages into a new virtual environment, and return its ``bin`` folder."""
    run(python, "-m", "venv", "venv", cwd=folder)
    run(folder / "venv/bin/pip", "install", "--quiet", "--no-compile", ROOT, *packages, cwd=folder)
    return folder / "venv/bin"


def test_commands_run_with_the_lowest_declared_typer(tmp_path: Path) -> None:
    (lowest,) = re.findall(r'"typer>=([\d.]+)"', (ROOT / "pyproject.toml").read_text())
    programs = install(sys.executable, tmp_path, f"typer=={lowest}")

    run(programs / "pillarbox", "init", "--database", "sqlite:///shop.db", cwd=tmp_path)

    assert (tmp_path / "shop.db").exists()
