"""The command line: `python -m services --help`."""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import time
from types import FrameType

from services import apt, control, faults
from services.control import StartResult
from services.layout import Layout
from services.process import ServiceError
from services.registry import ON_DEMAND

MIB = 1 << 20
# Exit statuses: a server failed to start, or root must first install packages.
FAILED = 1
PACKAGES_MISSING = 3


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m services", description=control.__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    for name, text in [
        ("up", f"download and start servers (default: all except {', '.join(ON_DEMAND)})"),
        ("fetch", "download servers without starting them"),
        ("down", "stop servers and keep their data"),
    ]:
        commands.add_parser(name, help=text).add_argument("names", nargs="*", metavar="SERVER")
    commands.add_parser("status", help="show the running processes and their memory use")
    commands.add_parser("env", help="print NAME=URL for each available server")
    commands.add_parser("wipe", help="stop all servers and delete their data, but keep the downloads")
    for name, text in [
        ("kill", "SIGKILL"),
        ("start", "restart it and wait until it is ready"),
        ("stop", "SIGSTOP"),
        ("cont", "SIGCONT"),
    ]:
        commands.add_parser(name, help=f"one process, such as kafka2: {text}").add_argument("part")
    commands.add_parser("running", help="list the servers that have a running process")
    runner = commands.add_parser("run", help="start servers, run a command, and stop the servers that were started")
    runner.add_argument("--no-fsync", action="store_true", help="turn off fsync in the servers and the command")
    runner.add_argument("argv", nargs=argparse.REMAINDER, metavar="[NAME ...] -- COMMAND")
    options = parser.parse_args(arguments)
    try:
        return _dispatch(options)
    except ServiceError as error:
        print(error, file=sys.stderr)
        return FAILED


def _dispatch(options: argparse.Namespace) -> int:
    match options.command:
        case "up":
            return _up(options.names)
        case "fetch":
            control.fetch(options.names)
        case "down":
            print("stopped:", " ".join(control.down(options.names)) or "nothing ran")
        case "status":
            _print_status()
        case "env":
            print("".join(f"{name}={url}\n" for name, url in control.urls().items()), end="")
        case "running":
            print("".join(f"{name}\n" for name in control.partly_running()), end="")
        case "wipe":
            _wipe()
        case "run":
            if options.no_fsync:
                _skip_fsync()
            return _run(options.argv)
        case fault:
            getattr(faults, fault)(options.part)

    return 0


def _up(names: list[str]) -> int:
    started_at = time.monotonic()
    outcomes = control.up(names, report=_print_outcome)
    memory = sum(control.memory().values()) / MIB
    print(f"{time.monotonic() - started_at:.1f} s in all, {memory:.0f} MiB in memory; URLs in .services/env")
    if hint := _install_hint(outcomes):
        print(hint)
    return _status_of(outcomes)


def _print_outcome(outcome: StartResult) -> None:
    times = (
        f"fetched {outcome.fetched_s:5.1f} s, ready {outcome.ready_s:5.1f} s"
        if not outcome.problem
        else outcome.problem
    )
    print(f"{outcome.name:<11} {outcome.state:<8} {times}\n", end="", flush=True)  # a single write is thread-safe


def _status_of(outcomes: list[StartResult]) -> int:
    states = {outcome.state for outcome in outcomes}
    if "failed" in states:
        return FAILED
    if "missing" in states:
        return PACKAGES_MISSING
    return 0


def _run(argv: list[str]) -> int:
    """Run a command while servers are up, and afterwards stop those that were started for it.

    The last line of output names the servers that were missing, and the command that installs them.
    """
    signal.signal(signal.SIGTERM, _interrupted)
    split = argv.index("--") if "--" in argv else 0
    names = argv[:split]
    command = argv[split + ("--" in argv) :]
    before = set(control.partly_running())
    outcomes: list[StartResult] = []
    try:
        if not control.running():
            print("starting the servers; the first time they are downloaded, about half a gigabyte", flush=True)

        outcomes = control.up(names, report=_print_outcome)
        absent = [outcome for outcome in outcomes if outcome.problem]
        if absent and os.environ.get("PILLARBOX_REQUIRE_SERVICES") == "1":
            return _status_of(outcomes)

        return _call(command)
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    finally:
        if started := [name for name in control.partly_running() if name not in before]:
            control.down(started)

        print(_summary_of_skipped(outcomes))


def _skip_fsync() -> None:
    """Turn off fsync, which makes creating tables a third faster. Tests kill only processes, so no data is lost."""
    try:
        root = apt.unpack(Layout.of_checkout(), ["libeatmydata1"], "eatmydata")
    except (ServiceError, OSError) as error:
        print(f"fsync stays on: {error}")
    else:
        os.environ.setdefault("LD_PRELOAD", str(next(root.rglob("libeatmydata.so"))))


def _call(argv: list[str]) -> int:
    """Run a command. After a signal, wait until the command has cleaned up and exited."""
    child = subprocess.Popen(argv)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the terminal also sends it to the child
    signal.signal(signal.SIGTERM, lambda _signal, _frame: child.send_signal(signal.SIGINT))
    status = child.wait()
    return status if status >= 0 else 128 - status


def _summary_of_skipped(outcomes: list[StartResult]) -> str:
    absent = [outcome for outcome in outcomes if outcome.problem]
    if not absent:
        return "skipped for lack of a server: nothing" if outcomes else "no server was started"
    names = ", ".join(outcome.name for outcome in absent)
    hint = _install_hint(outcomes)
    return f"skipped for lack of a server: the tests that need {names}{hint and f'; {hint}'}"


def _install_hint(outcomes: list[StartResult]) -> str:
    packages = sorted({package for outcome in outcomes for package in outcome.missing})
    return f"as root: {apt.install_line(packages)}" if packages else ""


def _print_status() -> None:
    layout = Layout.of_checkout()
    sizes = control.memory()
    print(f"data and logs in {layout.folder}, downloads in {layout.cache}, ports from {layout.first_port}")
    for name, size in sizes.items():
        print(f"{name:<17} {size / MIB:6.0f} MiB")
    print(f"{'total':<17} {sum(sizes.values()) / MIB:6.0f} MiB")


def _wipe() -> None:
    control.down()
    layout = Layout.of_checkout()
    shutil.rmtree(layout.folder, ignore_errors=True)
    shutil.rmtree(layout.env_file.parent, ignore_errors=True)


def _interrupted(_signal: int, _frame: FrameType | None) -> None:
    raise KeyboardInterrupt


if __name__ == "__main__":
    sys.exit(main())
