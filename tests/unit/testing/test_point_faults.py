"""Faults injected at named points: in this process, in a child process, and in an unmodified program."""

import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from pillarbox.errors import FaultPointNotReachedError
from pillarbox.support import faultpoints
from pillarbox.support.faultpoints import reach
from pillarbox.testing.faults import fail_at, stall_at

WITH_FAULT = [sys.executable, "-m", "pillarbox.testing.faults"]
PROGRAM = """
import sys
from pillarbox.support.faultpoints import reach
for number in range(3):
    print(number, *sys.argv[1:], flush=True)
    reach("shop.paid")
"""


def test_the_error_is_raised_only_the_nth_time_the_point_is_reached() -> None:
    with fail_at("shop.paid", ConnectionError("gone"), times=2) as fault:
        reach("shop.paid")
        assert not fault.reached
        with pytest.raises(ConnectionError, match="gone"):
            reach("shop.paid")
        reach("shop.paid")
    assert fault.reached


def test_a_fault_that_is_never_reached_fails_the_test() -> None:
    with pytest.raises(FaultPointNotReachedError, match=r"shop\.payed"), fail_at("shop.payed", ConnectionError):
        reach("shop.paid")


def test_an_unreached_fault_does_not_hide_an_error_in_the_block() -> None:
    with pytest.raises(ZeroDivisionError), fail_at("shop.paid", ConnectionError):
        _ = 1 / 0


def test_faults_at_several_points_can_be_nested_and_are_detached_afterward() -> None:
    passed: list[str] = []
    before = faultpoints.attach(passed.append)
    try:
        with fail_at("a", KeyError), fail_at("b", ValueError):
            for name, error in (("a", KeyError), ("b", ValueError)):
                with pytest.raises(error):
                    reach(name)
        reach("c")
    finally:
        faultpoints.attach(before)
    assert passed == ["a", "b", "c"]


def test_a_stalled_thread_waits_until_it_is_resumed() -> None:
    done = threading.Event()

    def pay() -> None:
        reach("shop.paid")
        done.set()

    with stall_at("shop.paid") as stall:
        thread = threading.Thread(target=pay)
        thread.start()
        stall.wait()
        assert not done.is_set()
        stall.resume()
        assert done.wait(60)
        thread.join()


def test_a_stalled_thread_resumes_when_the_block_ends() -> None:
    thread = threading.Thread(target=reach, args=("shop.paid",))
    with stall_at("shop.paid") as stall:
        thread.start()
        stall.wait()
    thread.join(60)
    assert not thread.is_alive()


def test_waiting_for_an_unreached_point_raises_an_error_with_its_name() -> None:
    with pytest.raises(FaultPointNotReachedError, match=r"shop\.paid"), stall_at("shop.paid") as stall:
        stall.wait(0.01)


def test_an_unmodified_program_is_killed_the_nth_time_it_reaches_the_point(tmp_path: Path) -> None:
    program = tmp_path / "shop.py"
    program.write_text(PROGRAM)
    result = subprocess.run(
        [*WITH_FAULT, "--kill-at", "shop.paid:2", str(program), "--fast"], capture_output=True, text=True, timeout=30
    )
    assert result.returncode == -signal.SIGKILL
    assert result.stdout.split("\n") == ["0 --fast", "1 --fast", ""]


def test_a_misspelled_pillarbox_point_is_refused_before_the_program_starts() -> None:
    command = [*WITH_FAULT, "--kill-at", "relay.after-konfirm", "-m", "pillarbox", "relay"]
    refused = subprocess.run(command, capture_output=True, text=True, timeout=30)
    assert (refused.returncode, refused.stdout) == (1, "")
    assert "no point 'relay.after-konfirm'" in refused.stderr
    assert "relay.after-confirm" in refused.stderr


def test_a_module_can_be_run_and_an_invalid_command_line_prints_the_usage(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(PROGRAM)
    command = [*WITH_FAULT, "--kill-at", "never", "-m", "shop", "x"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=30, cwd=tmp_path)
    assert (result.returncode, result.stdout.split("\n")[0]) == (0, "0 x")
    refused = subprocess.run([*WITH_FAULT, "--kill-at", "x", "-m"], capture_output=True, text=True, timeout=30)
    assert (refused.returncode, refused.stderr[:6]) == (1, "usage:")
