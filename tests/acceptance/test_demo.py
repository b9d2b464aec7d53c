"""`pillarbox demo` as a new user runs it, with real processes that are really killed."""

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from services.waiting import wait_until
from tests.support.cli.processes import Inline


def demo(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run the demo. Its own timeout is shorter than the one used here."""
    return subprocess.run(
        [sys.executable, "-m", "pillarbox", "demo", *arguments],
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )


@pytest.mark.timeout(250)
def test_demo_shows_ghosts_and_losses_for_the_naive_strategies_but_not_for_the_outbox() -> None:
    result = demo("--orders", "80", "--kills", "2", "--json")
    assert result.returncode == 0, result.stderr[-2000:]
    strategies = json.loads(result.stdout)["strategies"]
    assert strategies["inside"]["ghosts"] > 0
    assert strategies["after"]["losses"] > 0
    assert strategies["inside"]["applied_twice"] > 0
    outbox = strategies["outbox"]
    assert (outbox["ghosts"], outbox["losses"], outbox["applied_twice"]) == (0, 0, 0)
    assert outbox["orders"] == outbox["events"] == outbox["published"] == outbox["applied"] > 0
    assert outbox["duplicates_delivered"] > 0  # the kills were real
    assert outbox["kills"] == {"shop": 2, "relay": 2, "stock": 2}


@pytest.mark.long
@pytest.mark.timeout(150)
def test_output_ends_with_the_result_and_the_next_steps() -> None:
    result = demo("--only", "outbox", "--orders", "20", "--kills", "0")
    results, _, next_steps = " ".join(result.stdout.split()).partition("What to try next")
    assert "Result with the outbox: ghosts 0, losses 0, applied twice 0." in results
    assert "pillarbox demo --dashboard" in next_steps
    assert result.returncode == 0


@pytest.mark.long
def test_unknown_broker_is_rejected_without_a_traceback() -> None:
    result = demo("--broker", "carrier-pigeon://loft")
    assert result.returncode != 0
    assert "PB-002" in result.stderr
    assert "Traceback" not in result.stderr


@pytest.mark.long
@pytest.mark.parametrize("signal_number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_interrupted_demo_leaves_no_processes_or_files(tmp_path: Path, signal_number: signal.Signals) -> None:
    with running_demo(tmp_path) as (process, children):
        process.send_signal(signal_number)
        time.sleep(0.05)
        process.send_signal(signal_number)  # a user may send it twice
        assert process.wait(30) == 128 + signal_number
        wait_until(lambda: not any(map(is_alive, children)))
        assert list(tmp_path.iterdir()) == []


@pytest.mark.long
def test_child_processes_exit_when_the_demo_is_killed(tmp_path: Path) -> None:
    with running_demo(tmp_path) as (process, children):
        process.kill()
        wait_until(lambda: not any(map(is_alive, children)))


def test_missing_temporary_folder_is_reported(inline: Inline, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(inline.folder / "missing"))
    result = inline.run("demo", "--only", "outbox")
    assert result.code == 1
    result.assert_stderr("error [PB-100]", "No such file or directory", "TMPDIR")


@contextmanager
def running_demo(folder: Path) -> Iterator[tuple[subprocess.Popen[bytes], list[int]]]:
    """Yield a demo process and its descendants once they have started. Temporary files go to ``folder``."""
    command = [sys.executable, "-m", "pillarbox", "demo", "--only", "outbox", "--kills", "0"]
    with subprocess.Popen(
        command, env=os.environ | {"TMPDIR": str(folder)}, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    ) as process:
        try:
            wait_until(lambda: len(descendants_of(process.pid)) == 4)  # three services and the fork server
            yield process, descendants_of(process.pid)
        finally:
            process.kill()


def descendants_of(pid: int) -> list[int]:
    try:
        children = [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
    except (FileNotFoundError, ProcessLookupError):
        return []
    return children + [descendant for child in children for descendant in descendants_of(child)]


def is_alive(pid: int) -> bool:
    try:
        return "\nState:\tZ" not in Path(f"/proc/{pid}/status").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return False
