"""Type checkers report mistakes in code that uses Pillarbox, and accept correct code."""

import inspect
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from pillarbox import Consumer, Pillarbox
from tests.support.docs.code_blocks import blocks
from tests.support.paths import ROOT

SAMPLE = Path(__file__).with_name("typing_mistakes.py")


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "command",
    [
        pytest.param([sys.executable, "-m", "mypy"], id="mypy"),
        pytest.param([sys.executable, "-m", "pyright", "--pythonpath", sys.executable], id="pyright"),
    ],
)
def test_a_type_checker_reports_exactly_the_planted_mistakes(command: list[str]) -> None:
    environment = os.environ | {"PYRIGHT_PYTHON_IGNORE_WARNINGS": "1"}  # do not ask the network for a newer version
    result = subprocess.run([*command, SAMPLE], cwd=SAMPLE.parents[2], env=environment, capture_output=True, text=True)
    output = result.stdout + result.stderr
    reported = {int(line) for line in re.findall(r"typing_mistakes\.py:(\d+):(?:\d+ -)? error", output)}
    planted = {number for number, line in enumerate(SAMPLE.read_text().splitlines(), 1) if line.endswith("# WRONG")}
    assert reported == planted, output


@pytest.mark.integration
@pytest.mark.long
def test_the_readme_example_passes_strict_pyright(tmp_path: Path) -> None:
    example = dict(blocks(ROOT / "README.md"))["file: shop.py"]
    (tmp_path / "shop.py").write_text(f"# pyright: strict\n{example}")
    command = [sys.executable, "-m", "pyright", "--pythonpath", sys.executable, "shop.py"]
    environment = os.environ | {"PYRIGHT_PYTHON_IGNORE_WARNINGS": "1"}

    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)

    assert result.returncode == 0, result.stdout + result.stderr


def test_the_integrations_accept_every_argument_of_a_consumer() -> None:
    from pillarbox.frameworks.django.consumer import Consumer as DjangoConsumer

    expected = inspect.signature(Consumer).parameters.keys() - {"database"}
    assert inspect.signature(Pillarbox.consumer).parameters.keys() - {"self"} == expected
    assert inspect.signature(DjangoConsumer).parameters.keys() - {"using"} == expected
