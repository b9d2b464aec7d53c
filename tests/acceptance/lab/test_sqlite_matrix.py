"""Runs the whole matrix on SQLite and the database broker, and checks that each cell has its predicted outcome."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from pillarbox_lab.matrix.run import run_lab
from pillarbox_lab.matrix.schedule import LabOptions
from pillarbox_lab.model import CellKey, CellResult, FaultResult, Kill, Planned, Run
from pillarbox_lab.processes import Process

ROUNDS = 3

pytestmark = pytest.mark.timeout(150)


@pytest.fixture(scope="module")
def run() -> Run:
    return run_lab(LabOptions(rounds=ROUNDS, parallel=3))


def find_cell(run: Run, window: str, strategy: str) -> CellResult:
    return next(cell for cell in run.cells if cell.key == CellKey(window, strategy))


def planned_cells(run: Run) -> list[CellResult]:
    return [cell for cell in run.cells if isinstance(cell.plan, Planned)]


def test_every_cell_finishes_with_its_expected_outcome(run: Run) -> None:
    assert run.complete
    assert {str(cell.key): cell.error for cell in planned_cells(run) if cell.error} == {}
    assert {str(cell.key): cell.surprises for cell in planned_cells(run) if cell.surprises} == {}
    assert all(len(cell.verdicts) == ROUNDS for cell in planned_cells(run))


@pytest.mark.parametrize(
    ("window", "strategy", "outcome"),
    [
        ("W1", "S1", FaultResult.GHOST),
        ("B1", "S1", FaultResult.GHOST),
        ("W3", "S1", FaultResult.GHOST),
        ("W2", "S2", FaultResult.LOSS),
        ("W2", "S3", FaultResult.LOSS),
        ("W3", "S3", FaultResult.DUPLICATE),
        ("W3r", "S5", FaultResult.DUPLICATE),
        ("W4", "C0", FaultResult.APPLIED_TWICE),
        ("W4r", "C1", FaultResult.APPLIED_TWICE),
        ("W4", "CA", FaultResult.NOT_APPLIED),
    ],
)
def test_fault_affects_every_event(run: Run, window: str, strategy: str, outcome: FaultResult) -> None:
    assert find_cell(run, window, strategy).count(outcome) == ROUNDS


def test_every_cell_reports_that_its_fault_affected_an_event(run: Run) -> None:
    assert [str(cell.key) for cell in planned_cells(run) if not cell.settings["affected_events"]] == []


def test_outbox_has_no_losses_or_ghost_messages_and_each_event_is_applied_once(run: Run) -> None:
    for cell in planned_cells(run):
        if cell.key.strategy == "S5":
            assert not cell.count(FaultResult.LOSS), cell.key
            assert not cell.count(FaultResult.GHOST), cell.key
            for verdict in cell.verdicts:
                assert verdict.applied["C2"] == (1 if verdict.database else 0), (cell.key, verdict)


def test_inbox_applies_each_event_once_despite_faults(run: Run) -> None:
    for window in ("W4", "W4r"):
        assert [dict(verdict.applied) for verdict in find_cell(run, window, "C2").verdicts] == [{"C2": 1}] * ROUNDS
        assert [verdict.applied for verdict in find_cell(run, window, "C5").verdicts] == [
            {"C5": 1, "C5.output": 1}
        ] * ROUNDS


def test_kill_faults_use_sigkill(run: Run) -> None:
    for cell in planned_cells(run):
        if isinstance(cell.plan, Planned) and isinstance(cell.plan.fault, Kill):
            assert any(exit_.cause == "signal 9" for exit_ in cell.exits), cell.key


def test_timeline_shows_the_fault_right_after_its_point(run: Run) -> None:
    cell = find_cell(run, "W2", "S2")
    event_id = cell.facts[0].event_id
    descriptions = [
        entry.description for entry in cell.timeline if entry.event_id == event_id and entry.source == "lab"
    ]
    committed = next(index for index, text in enumerate(descriptions) if text.startswith("COMMIT returned"))
    assert descriptions[committed + 1].startswith("SIGKILL")


def test_cell_records_its_settings_and_the_command_to_repeat_it(run: Run) -> None:
    cell = find_cell(run, "W2", "S2")
    assert cell.command == f"pillarbox lab run --window W2 --strategy S2 --rounds {ROUNDS} --seed 7"
    assert cell.settings["fault_point"] == "s2.committed"
    assert cell.settings["session.isolation_level"]
    assert "C0" in cell.after["committed"]
    assert run.facts.versions["Python"]


@pytest.mark.long
def test_same_seed_injects_the_same_faults_in_the_same_order() -> None:
    options = LabOptions(windows=("W1",), strategies=("S1",), rounds=2, seed=21)
    first, second = run_lab(options).cells[0], run_lab(options).cells[0]
    assert [facts.event_id for facts in first.facts] == [facts.event_id for facts in second.facts]
    assert [entry.event_id for entry in first.timeline if entry.kind == "fault"] == [
        entry.event_id for entry in second.timeline if entry.kind == "fault"
    ]


SCRIPT = """
import json
from pillarbox_lab.matrix.schedule import LabOptions
from pillarbox_lab.matrix.run import RunProgress, run_lab
def show(update):
    if not isinstance(update, RunProgress) and update.ran:
        print("cell", flush=True)
run = run_lab(LabOptions(windows=("W2", "W3r"), strategies=("S2", "S5"), rounds=10, parallel=1), show)
print(json.dumps([run.complete, [str(cell.key) for cell in run.cells if cell.ran]]), flush=True)
"""


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.long
def test_interrupted_run_keeps_finished_cells_and_cleans_up(
    number: signal.Signals, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    folder = tmp_path_factory.mktemp("t")  # A socket path must be short.
    lab = subprocess.Popen(
        [sys.executable, "-c", SCRIPT],
        stdout=subprocess.PIPE,
        text=True,
        env={**os.environ, "TMPDIR": str(folder), "XDG_STATE_HOME": str(tmp_path / "state")},
    )
    assert lab.stdout is not None
    assert lab.stdout.readline() == "cell\n"
    lab.send_signal(number)
    complete, keys = json.loads(lab.stdout.readlines()[-1])
    assert lab.wait(30) == 0
    lab.stdout.close()
    assert not complete
    assert "W2-S2" in keys
    assert "W3r-S5" not in keys
    assert list(folder.iterdir()) == []
    assert [path for path in (tmp_path / "state").rglob("*") if path.is_file()] == []


@pytest.mark.long
def test_unplanned_crash_of_the_application_gives_an_error_instead_of_verdicts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Process, "fail", lambda process, _reached: process.kill())
    (cell,) = run_lab(LabOptions(windows=("W1",), strategies=("S1",), rounds=1)).cells
    assert "did not reach application.ready before it exited" in str(cell.error)
    assert cell.verdicts == ()
