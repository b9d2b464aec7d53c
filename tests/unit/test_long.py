"""The parts of `make long`."""

from collections import Counter
from pathlib import Path

import pytest
import yaml

from tests import long
from tests.long import PARTS, Part, find_part
from tests.support.paths import ROOT

PREFIXES = [prefix for part in PARTS.values() if isinstance(part, Part) for prefix in part.prefixes]


def test_every_test_belongs_to_exactly_one_part() -> None:
    assert Counter(PREFIXES).most_common(1)[0][1] == 1
    files = [path.relative_to(ROOT).as_posix() for path in (ROOT / "tests").rglob("test_*.py")]
    assert {find_part(f"{file}::test") for file in files} <= PARTS.keys()


def test_the_longest_prefix_decides() -> None:
    assert find_part("tests/crash/test_kill_points.py::test") == "crash"
    assert find_part("tests/crash/test_soak.py::test") == "soak"
    assert find_part("tests/crash/test_soak.py::test_ten_minutes_of_kills_and_server_restarts") == "soak-ten-minutes"


def test_each_prefix_names_an_existing_folder_file_or_test() -> None:
    for prefix in PREFIXES:
        file, _, test = prefix.partition("::")
        path = ROOT / "tests" / file
        assert path.exists(), prefix
        assert not test or f"def {test.partition('[')[0]}(" in path.read_text(), prefix


def test_the_workflow_runs_every_part() -> None:
    workflow = yaml.safe_load((ROOT / ".github/workflows/long.yml").read_text())
    assert workflow["jobs"]["long"]["strategy"]["matrix"]["part"] == list(PARTS)


def test_a_part_runs_again_only_after_a_failure_or_a_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ran: list[str] = []

    def run_part(name: str) -> bool:
        ran.append(name)
        return name != "crash"

    monkeypatch.setattr(long, "RESULTS", tmp_path)
    monkeypatch.setattr(long, "run_part", run_part)
    for code, expected in [("a", ["crash", "relay"]), ("a", ["crash"]), ("b", ["crash", "relay"])]:
        monkeypatch.setattr(long, "identify_code", lambda code=code: code)
        ran.clear()
        assert long.main(["crash", "relay"]) == 1
        assert ran == expected
    assert long.main(["relay"]) == 0
