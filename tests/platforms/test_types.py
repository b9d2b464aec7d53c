"""The packages use no function that macOS or Windows lacks. `make check` checks the types only for Linux."""

import subprocess
import sys

import pytest

from tests.support.paths import ROOT


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("platform", ["darwin", "win32"])
def test_the_types_are_correct(platform: str) -> None:
    options = [f"--platform={platform}", f"--cache-dir=.mypy_cache/{platform}"]
    command = [sys.executable, "-m", "mypy", *options, "src", "lab/src"]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=550)
    assert result.returncode == 0, result.stdout + result.stderr
