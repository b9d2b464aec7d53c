"""The fork server: a process that imports everything once and then forks a child within milliseconds.

Starting a new interpreter takes half a second of CPU time, which would dominate a test that kills two processes per
second. The server runs no threads and opens no connections, so forking it is safe. It reads commands from standard
input and writes reports to standard output, one JSON object per line:

* ``{"do": "start", "name": "relay-0", "role": "relay", "task": {…}, "log": "FILE"}`` forks a child. The reply is
  ``{"is": "started", "name": "relay-0", "pid": …}``.
* ``{"do": "signal", "pid": …, "signal": 9}`` signals a child. The command is ignored if the child has exited, because
  its process ID may have been reused.
* ``{"is": "stopped", "pid": …}`` reports a SIGSTOP, and ``{"is": "ended", "pid": …, "how": "signal 9"}`` an exit.

When standard input closes, the server kills its children and exits. Its arguments are the modules to import. The first
module must define ``ROLES``, which maps each role name to the function that a child runs.
"""

from __future__ import annotations

import gc
import importlib
import json
import os
import select
import signal
import sys
import threading
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NoReturn

from pillarbox_lab.processes.child import ABNORMAL_EXIT_STATUS, STDERR, STDIN, STDOUT, Role, run_role

assert sys.platform != "win32", "Windows uses spawn_server."


class ForkServer:
    """Forks and signals children on command. ``commands`` and ``reports`` are file descriptors."""

    def __init__(self, commands: int, reports: int, roles: Mapping[str, Role]) -> None:
        self._commands = commands
        self._reports = reports
        self._roles = roles
        self._children: set[int] = set()
        # This pipe reaches end-of-file when this process exits. Each child waits for that, and then exits too.
        self._parent_pipe_read, self._parent_pipe_write = os.pipe()
        self._wakeup_read, self._wakeup_write = os.pipe()
        for descriptor in (self._wakeup_read, self._wakeup_write):
            os.set_blocking(descriptor, False)
        signal.set_wakeup_fd(self._wakeup_write, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)  # Only a signal with a handler writes to the wakeup pipe.

    def serve(self) -> None:
        """Execute commands until the command pipe closes."""
        partial_line = b""
        while True:
            ready, _, _ = select.select([self._commands, self._wakeup_read], [], [])
            if self._wakeup_read in ready:
                with suppress(BlockingIOError):
                    os.read(self._wakeup_read, 65_536)
                self._reap_and_report()

            if self._commands in ready:
                data = os.read(self._commands, 65_536)
                if not data:
                    return self._kill_children()

                *lines, partial_line = (partial_line + data).split(b"\n")
                for line in lines:
                    self._execute(json.loads(line))

    def _execute(self, command: dict[str, Any]) -> None:
        if command["do"] == "start":
            pid = os.fork()
            if pid == 0:
                self._run_child(command)

            self._children.add(pid)
            self._report({"is": "started", "name": command["name"], "pid": pid})
            return

        self._reap_and_report()  # Never signal a child that has exited: its process ID may be reused.
        if command["pid"] in self._children:
            os.kill(command["pid"], command["signal"])

    def _run_child(self, command: dict[str, Any]) -> NoReturn:
        status = ABNORMAL_EXIT_STATUS
        try:
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            os.dup2(os.open(os.devnull, os.O_RDONLY), STDIN)
            for descriptor in (self._parent_pipe_write, self._reports, self._wakeup_read, self._wakeup_write):
                os.close(descriptor)

            threading.Thread(target=self._exit_with_server, name="fork server", daemon=True).start()
            status = run_role(self._roles, command)
        finally:
            os._exit(status)

    def _exit_with_server(self) -> None:
        """End this child when the server exits. Its end of the pipe closes even on SIGKILL, so the read returns."""
        os.read(self._parent_pipe_read, 1)
        os._exit(ABNORMAL_EXIT_STATUS)

    def _reap_and_report(self) -> None:
        while self._children:
            pid, status = os.waitpid(-1, os.WNOHANG | os.WUNTRACED)
            if pid == 0:
                return

            if os.WIFSTOPPED(status):
                self._report({"is": "stopped", "pid": pid})
                continue

            self._children.discard(pid)
            reason = f"signal {os.WTERMSIG(status)}" if os.WIFSIGNALED(status) else f"status {os.WEXITSTATUS(status)}"
            self._report({"is": "ended", "pid": pid, "how": reason})

    def _kill_children(self) -> None:
        for pid in self._children:
            os.kill(pid, signal.SIGKILL)
        for pid in self._children:
            os.waitpid(pid, 0)

    def _report(self, report: dict[str, Any]) -> None:
        data = memoryview(json.dumps(report).encode() + b"\n")
        while data:
            data = data[os.write(self._reports, data) :]


def main(modules: list[str]) -> None:
    """Import ``modules``, then serve commands until standard input closes."""
    reports = os.dup(STDOUT)
    os.dup2(STDERR, STDOUT)  # Keep stray print() output out of the reports.
    roles_module, *_ = [importlib.import_module(name) for name in modules]
    gc.collect()
    gc.freeze()  # Keep memory pages shared: a child's garbage collector does not write to frozen objects.
    with suppress(BrokenPipeError):  # The parent process has exited.
        ForkServer(STDIN, reports, roles_module.ROLES).serve()


if __name__ == "__main__":
    main(sys.argv[1:])
