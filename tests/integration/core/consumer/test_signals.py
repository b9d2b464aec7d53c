"""SIGTERM and SIGINT, sent to a real process that runs ``consumer.run()``."""

import signal
import subprocess
import sys
import textwrap
import time
from pathlib import Path

import pytest
from sqlalchemy import text

from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox.db.migrations.install import install
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness
from tests.support.brokers.database import DatabaseUnderTest
from tests.support.deadlines import FOREVER

SCRIPT = """
    import signal, time
    from sqlalchemy import text
    from sqlalchemy.orm import Session
    from pillarbox import Consumer, ConsumerSettings, Received
    from pillarbox.core.consumer.consumer import runtime_of

    before = signal.getsignal(signal.SIGTERM)
    consumer = Consumer(
        "stock", database={database!r}, broker={broker!r}, sources=[{source!r}],
        settings=ConsumerSettings(shutdown_timeout={shutdown_timeout}),
    )

    @consumer.on("thing.happened")
    def handle(event: Received, session: Session) -> None:
        session.execute(text("INSERT INTO conformance_effect (event_id, note) VALUES ('x', 'y')"))
        print("working", flush=True)
        while not runtime_of(consumer).stop_flag.is_set():
            time.sleep(0.01)
        print("stopping", flush=True)
        try:
            {then}
        except Exception:
            print("swallowed", flush=True)

    consumer.run()
    assert signal.getsignal(signal.SIGTERM) is before
    print("ended", consumer.stats.acknowledged, flush=True)
"""


@pytest.fixture
def harness(tmp_path: Path) -> ConsumerHarness:
    engine = consumer_engine(f"sqlite:///{tmp_path / 'inbox.db'}")
    install(engine, ["inbox"])
    return ConsumerHarness(DatabaseUnderTest(f"sqlite:///{tmp_path / 'broker.db'}"), engine)


def start(harness: ConsumerHarness, folder: Path, *, then: str, shutdown_timeout: float) -> subprocess.Popen[str]:
    """Start a consumer whose handler waits for the first signal, and then runs the statement ``then``."""
    script = SCRIPT.format(
        database=f"sqlite:///{folder / 'inbox.db'}",
        broker=harness.under_test.broker,
        source=harness.source,
        then=then,
        shutdown_timeout=shutdown_timeout,
    )
    (folder / "stock.py").write_text(textwrap.dedent(script))
    harness.send(*[harness.message(n) for n in range(3)])
    process = subprocess.Popen(
        [sys.executable, "stock.py"], cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )
    assert process.stdout is not None
    assert process.stdout.readline() == "working\n"
    return process


@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.matrix("once")
def test_signal_lets_the_handler_finish_and_acknowledges_its_event(
    harness: ConsumerHarness, tmp_path: Path, signum: signal.Signals
) -> None:
    process = start(harness, tmp_path, then="time.sleep(0.2)", shutdown_timeout=FOREVER)
    process.send_signal(signum)
    out, err = process.communicate(timeout=60)
    assert (process.returncode, out) == (0, "stopping\nended 1\n"), err
    assert len(harness.effects()) == 1


def test_handler_exceeding_the_shutdown_timeout_in_a_system_call_is_abandoned_and_rolled_back(
    harness: ConsumerHarness, tmp_path: Path
) -> None:
    process = start(harness, tmp_path, then=f"time.sleep({FOREVER})", shutdown_timeout=0.5)
    process.terminate()
    out, err = process.communicate(timeout=30)
    assert (out.removeprefix("stopping\n"), process.returncode != 0) == ("", True)
    assert "ShutdownInterrupted" in err
    assert harness.effects() == []
    with harness.database.connect() as connection:
        assert connection.scalar(text("SELECT count(*) FROM pillarbox_inbox_event")) == 0


@pytest.mark.long
@pytest.mark.parametrize(
    "then", ["while True: time.sleep(0.01)", f"time.sleep({FOREVER})"], ids=["loop", "system call"]
)
def test_second_signal_ends_the_process_without_waiting_for_the_handler(
    harness: ConsumerHarness, tmp_path: Path, then: str
) -> None:
    process = start(harness, tmp_path, then=then, shutdown_timeout=FOREVER)
    process.send_signal(signal.SIGINT)
    assert process.stdout is not None
    assert process.stdout.readline() == "stopping\n"
    time.sleep(1)  # An earlier signal would count as a copy of the first.
    process.send_signal(signal.SIGINT)
    _, err = process.communicate(timeout=60)
    assert process.returncode == 128 + signal.SIGINT, err
    assert harness.effects() == []


HANDLER_SCRIPT = """
    import multiprocessing, os, signal, sys, time
    from pillarbox import Consumer, ConsumerSettings, Received

    consumer = Consumer(
        "stock", database=sys.argv[1], broker=sys.argv[2], sources=[sys.argv[3]], settings=ConsumerSettings({settings})
    )

    @consumer.on("thing.happened")
    def handle(event: Received) -> None:
{body}
    consumer.run()
"""


def run_handler(harness: ConsumerHarness, body: str, settings: str = "") -> str:
    """Run a consumer with this handler in a new process, until it stops. Return its output."""
    script = HANDLER_SCRIPT.format(settings=settings, body=textwrap.indent(textwrap.dedent(body), " " * 8))
    harness.send(harness.message())
    arguments = [str(harness.database.url), str(harness.under_test.broker), harness.source]
    result = subprocess.run(
        [sys.executable, "-c", textwrap.dedent(script), *arguments], capture_output=True, text=True, timeout=30
    )
    assert result.returncode == 0, result.stderr
    return result.stdout


def test_sigterm_is_not_lost_after_a_handler_timeout(harness: ConsumerHarness) -> None:
    body = """
        try:
            while True:
                time.sleep(0.01)
        finally:
            print(sys.exc_info()[0].__name__)
            os.kill(os.getpid(), signal.SIGTERM)
    """
    assert run_handler(harness, body, "handler_timeout=0.2").startswith("HandlerInterrupted\n")


@pytest.mark.long
def test_a_process_that_a_handler_forks_can_be_terminated_immediately(harness: ConsumerHarness) -> None:
    body = """
        for _ in range(5):
            child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(20,))
            child.start()
            child.terminate()
            child.join()
            print(child.exitcode)
        os.kill(os.getpid(), signal.SIGTERM)
    """
    assert run_handler(harness, body).split() == [str(-signal.SIGTERM)] * 5


QUICK_STOP = """
import os, signal, threading
from pillarbox.core.consumer.state.lifecycle import shutdown_on_signals

forwarded_copy = threading.Timer(0.1, os.kill, (os.getpid(), signal.SIGTERM))
with shutdown_on_signals(forwarded_copy.start, 60):
    signal.raise_signal(signal.SIGTERM)
"""


@pytest.mark.long
def test_a_copy_of_the_signal_is_ignored_even_if_the_consumer_has_already_stopped() -> None:
    assert subprocess.run([sys.executable, "-c", QUICK_STOP], timeout=60, check=False).returncode == 0
