"""The lab's child processes can be paused, frozen and killed, and they exit together with the lab."""

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from pillarbox_lab.errors import LabError
from pillarbox_lab.processes import Launcher, Process
from pillarbox_lab.sandboxes import BrokerSandbox, DatabaseSandbox, broker_sandbox, database_sandbox
from pillarbox_lab.sandboxes.reservations import remove_leftover_folders
from services.waiting import wait_until

ROLES = "pillarbox_lab.matrix.roles"


@pytest.fixture(scope="module")
def launcher() -> Iterator[Launcher]:
    with Launcher(ROLES) as launcher:
        yield launcher


@pytest.fixture(scope="module")
def sandboxes() -> Iterator[tuple[DatabaseSandbox, BrokerSandbox]]:
    with database_sandbox(None, "processes") as database, broker_sandbox(None, "processes") as broker:
        yield database, broker


@pytest.fixture
def task(sandboxes: tuple[DatabaseSandbox, BrokerSandbox]) -> dict[str, object]:
    database, broker = sandboxes
    return {
        "strategy": "S2",
        "shop_url": database.shop_url,
        "broker_url": broker.url,
        "destination": list(broker.destination),
        "transactional_id": "",
    }


@pytest.fixture
def application(launcher: Launcher, task: dict[str, object], tmp_path: Path) -> Iterator[Process]:
    process = launcher.start("application", task, pause_at={"s2.committed"}, log=tmp_path / "log")
    yield process
    if process.exit is None:
        process.kill()


@pytest.fixture
def short_path() -> Iterator[Path]:
    """A temporary folder. On macOS, the path of `tmp_path` is too long for a Unix socket."""
    with tempfile.TemporaryDirectory() as folder:
        yield Path(folder)


ALARM = {"device": "sensor-1", "celsius": 90}


def alarm(number: int) -> dict[str, object]:
    return {"event_id": f"00000000-0000-4000-8000-{os.getpid():06d}{number:06d}", **ALARM}


def test_process_can_be_killed_while_paused_at_a_point(application: Process) -> None:
    application.resume(application.wait_for("application.ready"), alarm=alarm(1))
    reached = application.wait_for("s2.committed")
    assert reached.event_id == alarm(1)["event_id"]
    assert application.kill().cause == "signal 9"
    assert application.count("s2.acknowledged") == 0
    assert application.next_report(5) is None


def test_injected_error_fails_the_request_but_not_the_process(application: Process) -> None:
    application.resume(application.wait_for("application.ready"), alarm=alarm(2))
    application.fail(application.wait_for("s2.committed"))
    application.wait_for("application.failed")
    application.resume(application.wait_for("application.ready"), alarm=None)
    assert application.wait().cause == "status 0"


def test_frozen_process_continues_after_it_is_thawed(application: Process) -> None:
    application.resume(application.wait_for("application.ready"), alarm=alarm(3))
    reached = application.wait_for("s2.committed")
    application.freeze()
    application.resume(reached)
    assert application.next_report(0.3) is None
    application.thaw()
    application.wait_for("s2.acknowledged")


def test_process_stops_gracefully_on_request(application: Process) -> None:
    application.wait_for("application.ready")
    assert application.stop().cause == "status 0"


def test_error_names_the_point_that_was_not_reached(application: Process) -> None:
    with pytest.raises(LabError, match=r"did not reach no\.such-point"):
        application.wait_for("no.such-point", timeout=0.3)


def test_exit_reason_contains_the_exception(launcher: Launcher, tmp_path: Path) -> None:
    process = launcher.start("application", {"strategy": "S9"}, log=tmp_path / "log")
    assert process.wait().cause.startswith("exception KeyError")
    assert "Traceback" in (tmp_path / "log").read_text()


def test_no_process_outlives_the_lab(tmp_path: Path) -> None:
    """Children exit even if the lab is killed with SIGKILL, so none of them can keep sending."""
    script = (
        "import sys, time; from pathlib import Path; from pillarbox_lab.processes import Launcher\n"
        f"launcher = Launcher({ROLES!r})\n"
        "task = {'strategy': 'S2', 'shop_url': 'sqlite:///' + sys.argv[2] + '.db',"
        " 'broker_url': 'database+sqlite:///' + sys.argv[2],"
        " 'destination': ['t', None], 'transactional_id': ''}\n"
        "child = launcher.start('application', task, log=Path(sys.argv[1]))\n"
        "child.wait_for('application.ready'); print(child.pid, flush=True); time.sleep(60)"
    )
    lab = subprocess.Popen(
        [sys.executable, "-c", script, str(tmp_path / "log"), str(tmp_path / "broker")],
        stdout=subprocess.PIPE,
        text=True,
    )
    assert lab.stdout is not None
    pid = int(lab.stdout.readline())
    lab.kill()
    lab.wait(10)
    lab.stdout.close()
    _wait_for_exit(pid)


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no fork server")
def test_process_exits_when_the_fork_server_is_killed(task: dict[str, object], tmp_path: Path) -> None:
    with Launcher(ROLES) as launcher:
        application = launcher.start("application", task, log=tmp_path / "log")
        application.wait_for("application.ready")
        psutil.Process(application.pid).parent().kill()
        application.wait(10)
        _wait_for_exit(application.pid)


@pytest.mark.skipif(sys.platform == "win32", reason="Windows cannot delete the log until the spawn server has exited")
def test_the_next_run_removes_the_folder_of_a_run_that_was_killed(
    monkeypatch: pytest.MonkeyPatch, short_path: Path
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(short_path / "state"))
    monkeypatch.setenv("TMPDIR", str(short_path))
    script = (
        "import time; from pillarbox_lab.processes import Launcher;"
        f" launcher = Launcher({ROLES!r}); print(1, flush=True); time.sleep(60)"
    )
    lab = subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE, text=True)
    assert lab.stdout is not None
    assert lab.stdout.readline()
    (leftover,) = short_path.glob("pillarbox_lab_*")
    assert remove_leftover_folders() == []  # The lab is still running.
    lab.kill()
    lab.wait(10)
    lab.stdout.close()
    assert remove_leftover_folders() == [str(leftover)]
    assert not leftover.exists()


@pytest.mark.skipif(sys.platform == "win32", reason="Windows uses a named pipe")
def test_too_long_temporary_path_is_rejected_with_a_fix(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    deep = tmp_path / ("x" * 120)
    deep.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(deep))
    with pytest.raises(LabError, match="Cannot create the lab's socket") as refused:
        Launcher(ROLES)
    assert "TMPDIR" in refused.value.fix
    assert list(deep.iterdir()) == []


def _wait_for_exit(pid: int) -> None:
    wait_until(lambda: not _is_running(pid), 10)


def _is_running(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
