"""Starts the lab's processes: all are forked from one, and all call back on one socket."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Collection
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path
from typing import IO, Any

from pillarbox.brokers.registry import get_adapter, is_registered
from pillarbox.db.engines import relay_engine
from pillarbox.errors import LabError
from pillarbox_lab.processes.child import Task
from pillarbox_lab.processes.process import Process
from pillarbox_lab.sandboxes.claims import own_folder


class Launcher:
    """Any thread may ask it. Leaving the ``with`` block kills all that it has started.

    ``roles`` is the module that has the table ``ROLES`` of what processes do; ``modules`` are imported before the first
    one starts.
    """

    def __init__(self, roles: str, modules: Collection[str] = ()) -> None:
        self._place = ExitStack()
        folder = self._place.enter_context(own_folder("processes"))
        self._socket_path = str(folder / "call")
        self._listening = self._place.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM))
        try:
            self._listening.bind(self._socket_path)
        except OSError as error:
            self._place.close()
            raise LabError(
                f"The lab's processes cannot meet at {self._socket_path}: {error}.",
                fix="Point TMPDIR at a folder with a short name: a socket's path has a hundred characters at most.",
            ) from error
        self._listening.listen(100)
        self._processes: dict[str, Process] = {}
        self._by_pid: dict[int, Process] = {}
        self._lock = threading.Lock()
        self._numbers = count(1)
        self._log_path = folder / "log"
        with self._log_path.open("ab") as log:
            self._fork_server = subprocess.Popen(
                [sys.executable, "-m", "pillarbox_lab.processes.fork_server", roles, *modules],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                start_new_session=True,  # a Ctrl-C at the terminal is for the lab alone
            )
        assert self._fork_server.stdin is not None
        assert self._fork_server.stdout is not None
        self._orders: IO[bytes] = self._fork_server.stdin
        self._reports: IO[bytes] = self._fork_server.stdout
        self._threads = [threading.Thread(target=work, daemon=True) for work in (self._hear, self._answer_calls)]
        for thread in self._threads:
            thread.start()

    def __enter__(self) -> Launcher:
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(BrokenPipeError):  # it is gone already
            self._orders.close()  # the fork server kills its children and ends
        try:
            self._fork_server.wait(10)
        except subprocess.TimeoutExpired:
            self._fork_server.kill()
            self._fork_server.wait(10)
        self._listening.shutdown(socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join(5)
        self._reports.close()
        self._place.close()

    def log_of(self, name: str) -> Path:
        """Where processes may write what they print; gone with the launcher."""
        return self._log_path.with_name(f"{name}.log")

    def start(
        self,
        role: str,
        task: Task,
        *,
        log: Path,
        waits_at: Collection[str] = (),
        tells: bool = True,
        kill_at: tuple[str, int] | None = None,
        check: Callable[[], None] = lambda: None,
    ) -> Process:
        """Fork a process that does the work of ``role``; it waits at these points until it is answered.

        If ``tells`` is true, the process also reports the other points that it reaches. With ``kill_at=(point, n)``, it
        sends itself SIGKILL when it reaches that point for the nth time. Its output goes to the file ``log``. For
        ``check``, see :class:`Process`.
        """
        name = f"{role}-{next(self._numbers)}"
        process = Process(role, name, self._signal, check)
        with self._lock:
            self._processes[name] = process
        told = {
            **task,
            "lab": self._socket_path,
            "name": name,
            "waits_at": sorted(waits_at),
            "tells": tells,
            "kill_at": kill_at,
        }
        self._order(do="start", name=name, role=role, task=told, log=str(log))
        return process

    def _signal(self, pid: int, number: int) -> None:
        self._order(do="signal", pid=pid, signal=int(number))

    def _order(self, **order: Any) -> None:
        with self._lock:
            try:
                self._orders.write(json.dumps(order).encode() + b"\n")
                self._orders.flush()
            except (OSError, ValueError) as error:
                text = self._log_path.read_text(errors="replace")[-1000:]
                raise LabError(f"The process that starts the others has ended: {text}") from error

    def _hear(self) -> None:
        for line in self._reports:
            report = json.loads(line)
            if report["is"] == "started":
                process = self._by_pid[report["pid"]] = self._processes[report["name"]]
                process.hear(pid=report["pid"])
            elif report["is"] == "stopped":
                self._by_pid[report["pid"]].hear(frozen=True)
            else:
                self._by_pid.pop(report["pid"]).ended(report["how"])
        for process in list(self._by_pid.values()):  # the fork server is gone, and its children with it
            process.ended("signal 9")

    def _answer_calls(self) -> None:
        while True:
            try:
                connection, _ = self._listening.accept()
            except OSError:  # closed: the run is over
                return
            threading.Thread(target=self._follow, args=(connection,), daemon=True).start()

    def _follow(self, connection: socket.socket) -> None:
        process: Process | None = None
        try:
            with connection, connection.makefile("rb") as said:
                for text in said:
                    what = json.loads(text)
                    if process is None:
                        process = self._processes[what["name"]]
                        process.hear(connection=connection)
                    else:
                        process.said(what)
        except (OSError, ValueError):  # killed in the middle of a word
            pass
        finally:
            if process is not None:
                process.hear(silent=True)


def modules_for(database: str | None, broker: str | None) -> list[str]:
    """What is imported before processes are forked, so that none has to: driver, dialect, publisher, source.

    >>> modules_for(None, None)[2:]
    ['pillarbox.brokers.embedded.publisher', 'pillarbox.brokers.embedded.source']
    """
    dialect = relay_engine(database or "sqlite:///unused.db").dialect
    scheme = "embedded" if broker is None else broker.partition(":")[0].lower()
    found = [type(dialect).__module__, dialect.import_dbapi().__name__]
    if is_registered(scheme):
        adapter = get_adapter(scheme)
        found += [path.partition(":")[0] for path in (adapter.publisher, adapter.source) if isinstance(path, str)]
    return found
