"""A process that others are forked from, in milliseconds each: everything is imported in it, and nothing open.

A new Python takes half a second of CPU; with a process killed twice a second that is the difference between testing the
product and testing the interpreter's start. No thread runs where this forks. It reads orders, one JSON object a line,
and reports what becomes of its children likewise:

* ``{"do": "start", "name": "relay-0", "role": "relay", "task": {…}, "log": "FILE"}`` → ``{"is": "started", "pid": …}``
* ``{"do": "signal", "pid": …, "signal": 9}``: only to a child that was not waited for, so never to a stranger
* → ``{"is": "stopped", "pid": …}``, ``{"is": "ended", "pid": …, "how": "signal 9"}``

When the orders end, so do its children, and it. Its arguments are modules to import; the first has the table ``ROLES``
of what children do.
"""

from __future__ import annotations

import gc
import importlib
import json
import os
import select
import signal
import sys
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NoReturn

from pillarbox_lab.processes.child import Role, live


class ForkServer:
    """``orders`` and ``reports`` are file descriptors."""

    def __init__(self, orders: int, reports: int, roles: Mapping[str, Role]) -> None:
        self._orders = orders
        self._reports = reports
        self._roles = roles
        self._children: set[int] = set()
        self._theirs, self._ours = os.pipe()  # children read from it, and hear its end when this process is gone
        self._wake, self._woken = os.pipe()
        for end in (self._wake, self._woken):
            os.set_blocking(end, False)
        signal.set_wakeup_fd(self._woken, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)

    def serve(self) -> None:
        """Until the orders end."""
        rest = b""
        while True:
            ready, _, _ = select.select([self._orders, self._wake], [], [])
            if self._wake in ready:
                with suppress(BlockingIOError):
                    os.read(self._wake, 65_536)
                self._reap()
            if self._orders in ready:
                data = os.read(self._orders, 65_536)
                if not data:
                    return self._end_all()
                *lines, rest = (rest + data).split(b"\n")
                for line in lines:
                    self._obey(json.loads(line))

    def _obey(self, order: dict[str, Any]) -> None:
        if order["do"] == "start":
            pid = os.fork()
            if pid == 0:
                self._become(order)
            self._children.add(pid)
            self._report({"is": "started", "name": order["name"], "pid": pid})
            return
        self._reap()  # a pid that was waited for may be another's by now
        if order["pid"] in self._children:
            os.kill(order["pid"], order["signal"])

    def _become(self, order: dict[str, Any]) -> NoReturn:
        code = 70
        try:
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            log = os.open(order["log"], os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
            os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
            os.dup2(log, 1)
            os.dup2(log, 2)
            for end in (self._ours, self._reports, self._wake, self._woken, log):
                os.close(end)
            code = live(self._roles, order["role"], order["task"], self._theirs)
        finally:
            os._exit(code)

    def _reap(self) -> None:
        while self._children:
            pid, status = os.waitpid(-1, os.WNOHANG | os.WUNTRACED)
            if pid == 0:
                return
            if os.WIFSTOPPED(status):
                self._report({"is": "stopped", "pid": pid})
                continue
            self._children.discard(pid)
            how = f"signal {os.WTERMSIG(status)}" if os.WIFSIGNALED(status) else f"status {os.WEXITSTATUS(status)}"
            self._report({"is": "ended", "pid": pid, "how": how})

    def _end_all(self) -> None:
        for pid in self._children:
            os.kill(pid, signal.SIGKILL)
        for pid in self._children:
            os.waitpid(pid, 0)

    def _report(self, what: dict[str, Any]) -> None:
        data = memoryview(json.dumps(what).encode() + b"\n")
        while data:
            data = data[os.write(self._reports, data) :]


def main(modules: list[str]) -> None:
    """Import all of them, then fork as ordered until the orders end."""
    reports = os.dup(1)
    os.dup2(2, 1)  # what anything prints must not get among the reports
    roles, *_ = [importlib.import_module(name) for name in modules]
    gc.collect()
    gc.freeze()  # what is shared stays shared: the collector of a child does not write into these pages
    with suppress(BrokenPipeError):  # nobody reads the reports: the lab is gone
        ForkServer(0, reports, roles.ROLES).serve()


if __name__ == "__main__":
    main(sys.argv[1:])
