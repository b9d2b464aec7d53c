"""Fixtures that run `pillarbox` commands in an empty folder."""

from pathlib import Path

import pytest

from tests.support.cli.processes import Cli, Inline


@pytest.fixture
def cli(tmp_path: Path) -> Cli:
    """Run commands as real processes. Each takes about a second, so use this only where a process is needed."""
    return Cli(tmp_path)


@pytest.fixture
def inline(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Inline:
    """Run commands in the test process, which is fast enough for many small cases."""
    return Inline(tmp_path, monkeypatch, capsys)
