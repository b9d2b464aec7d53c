"""Replaces the fork server on Windows, which cannot fork. It starts a new interpreter for each child.

The arguments, commands and reports are the same as in `fork_server`.
"""

from __future__ import annotations

import importlib
import json
import os
import subprocess
import sys
import threading
from contextlib import suppress
from typing import Any, Final, NoReturn

import psutil

from pillarbox_lab.processes.child import STDOUT, run_role
from pillarbox_lab.signals import SIGCONT, SIGKILL, SIGSTOP

_CHILD_PROGRAM: Final = "from pillarbox_lab.processes.spawn_server import run_child; run_child()"


def serve(roles_module: str) -> None:
    """Execute commands until standard input closes, and then kill the children."""
    children: dict[int, subprocess.Popen[bytes]] = {}
    try:
        for command in map(json.loads, sys.stdin.buffer):
            if command["do"] == "start":
                child = _start_child(roles_module, command)
                children[child.pid] = child
            elif command["pid"] in children:
                _send_signal(children[command["pid"]], command["signal"])
    finally:
        for child in children.values():
            _send_signal(child, SIGKILL)


def run_child() -> NoReturn:
    """Read a start command from standard input, and run its role in this process."""
    os._exit(run_role(importlib.import_module(sys.argv[1]).ROLES, json.load(sys.stdin)))


def _start_child(roles_module: str, command: dict[str, Any]) -> subprocess.Popen[bytes]:
    with open(command["log"], "ab") as log:
        arguments = [sys.executable, "-c", _CHILD_PROGRAM, roles_module]
        child = subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=log, stderr=log)

    def report_exit() -> None:
        child.communicate(json.dumps(command).encode())
        # On Windows, os.kill() ends a process with the signal's number as its exit status.
        reason = f"signal {SIGKILL}" if child.returncode == SIGKILL else f"status {child.returncode}"
        _report({"is": "ended", "pid": child.pid, "how": reason})

    _report({"is": "started", "name": command["name"], "pid": child.pid})
    threading.Thread(target=report_exit).start()
    return child


def _send_signal(child: subprocess.Popen[bytes], number: int) -> None:
    if child.poll() is not None:
        return

    with suppress(psutil.NoSuchProcess, psutil.AccessDenied, OSError):  # The child is already exiting.
        # In a virtual environment, python.exe only starts the real interpreter as its own child.
        parent = psutil.Process(child.pid)
        for process in (*parent.children(), parent):
            if number == SIGSTOP:
                process.suspend()
            elif number == SIGCONT:
                process.resume()
            else:
                os.kill(process.pid, number)

        if number == SIGSTOP:
            _report({"is": "stopped", "pid": child.pid})


def _report(report: dict[str, Any]) -> None:
    os.write(STDOUT, json.dumps(report).encode() + b"\n")  # One write, because several threads report.


if __name__ == "__main__":
    serve(sys.argv[1])
