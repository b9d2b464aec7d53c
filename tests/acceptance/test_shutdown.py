"""A process whose work hangs still exits, either at the shutdown deadline or on a second signal."""

import signal
import subprocess
import sys
import time
from collections.abc import Iterator

import pytest

from pillarbox.cli.signals import run_until_signaled

HANGING = """
import logging, sys, threading
from pillarbox.cli.signals import run_until_signaled
logging.basicConfig(level="INFO", stream=sys.stderr, format="%(message)s")
never = threading.Event()
run_until_signaled(lambda: (print("working", flush=True), never.wait()), lambda: None, {timeout})
"""


@pytest.fixture
def hanging(request: pytest.FixtureRequest) -> Iterator[subprocess.Popen[str]]:
    program = HANGING.format(timeout=request.param)
    with subprocess.Popen(
        [sys.executable, "-c", program], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "working\n"
        yield process
        process.kill()


FORKING = """
import multiprocessing, time
from pillarbox.cli.signals import run_until_signaled

def work():
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(5,))
    child.start()
    child.terminate()
    child.join()
    print(child.exitcode)

run_until_signaled(work, lambda: None, 60)
"""


def test_a_process_that_the_work_forks_can_be_terminated() -> None:
    result = subprocess.run([sys.executable, "-c", FORKING], capture_output=True, text=True, timeout=60, check=True)
    assert int(result.stdout) == -signal.SIGTERM


@pytest.mark.parametrize("hanging", [0.3], indirect=True)
def test_process_exits_with_1_at_the_deadline(hanging: subprocess.Popen[str]) -> None:
    hanging.send_signal(signal.SIGTERM)
    _, stderr = hanging.communicate(timeout=10)
    assert hanging.returncode == 1
    assert "SIGTERM: finishing the work in flight, for at most 0.3 s" in stderr
    assert "not finished after 0.3 s: exiting; events in flight will be published or handled again" in stderr


@pytest.mark.parametrize("hanging", [60], indirect=True)
def test_second_signal_ends_the_process_immediately(hanging: subprocess.Popen[str]) -> None:
    hanging.send_signal(signal.SIGTERM)
    assert hanging.stderr is not None
    assert "finishing" in hanging.stderr.readline()
    deadline = time.monotonic() + 10
    while hanging.poll() is None and time.monotonic() < deadline:
        hanging.send_signal(signal.SIGINT)
        time.sleep(0.05)
    assert hanging.wait(5) == 128 + signal.SIGINT


@pytest.mark.parametrize("hanging", [3], indirect=True)
def test_two_signals_in_quick_succession_count_as_one(hanging: subprocess.Popen[str]) -> None:
    """A terminal signals the whole group, and a parent passes the signal on."""
    hanging.send_signal(signal.SIGTERM)
    hanging.send_signal(signal.SIGINT)
    _, stderr = hanging.communicate(timeout=10)
    assert hanging.returncode == 1
    assert "not finished after 3 s: exiting" in stderr


def test_exception_from_the_work_propagates_and_signal_handlers_are_restored() -> None:
    before = signal.getsignal(signal.SIGTERM)

    def fail() -> None:
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        run_until_signaled(fail, lambda: None, 1)
    assert signal.getsignal(signal.SIGTERM) is before
