"""Starts the lab's child processes through a fork server, and receives their reports.

The *fork server* is a process that imports all modules once and then forks each child. A child reports the named steps
(*points*) that it reaches, so that the lab can inject a fault there.
"""

from __future__ import annotations

import json
import subprocess
import sys
import threading
from collections.abc import Callable, Collection
from contextlib import ExitStack, closing, suppress
from itertools import count
from multiprocessing.connection import Client, Listener
from pathlib import Path
from typing import IO, Any

from pillarbox.brokers.registry import find_adapter
from pillarbox.db.connections.engines import create_own_engine
from pillarbox_lab.errors import LabError
from pillarbox_lab.processes.child import Task
from pillarbox_lab.processes.process import ChildConnection, Process
from pillarbox_lab.sandboxes.reservations import temporary_folder


class Launcher:
    """Starts child processes, and kills them all when its ``with`` block ends. The launcher is thread-safe.

    Args:
        roles: The name of a module whose ``ROLES`` maps role names to the functions that children run.
        modules: Other modules to import before the first child is forked.
    """

    def __init__(self, roles: str, modules: Collection[str] = ()) -> None:
        self._stack = ExitStack()
        folder = self._stack.enter_context(temporary_folder("processes"))
        if sys.platform == "win32":
            server = "spawn_server"
            creation_flags = subprocess.CREATE_NEW_PROCESS_GROUP
            self._socket_path = rf"\\.\pipe\{folder.name}"
        else:
            server = "fork_server"
            creation_flags = 0
            self._socket_path = str(folder / "call")

        try:
            self._listener = self._stack.enter_context(Listener(self._socket_path, backlog=100))
        except OSError as error:
            self._stack.close()
            raise LabError(
                f"Cannot create the lab's socket at {self._socket_path}: {error}.",
                fix="Set TMPDIR to a directory with a shorter path. A socket path is limited to about 100 characters.",
            ) from error

        self._closing = False
        self._processes: dict[str, Process] = {}
        self._by_pid: dict[int, Process] = {}
        self._lock = threading.Lock()
        self._numbers = count(1)
        self._log_path = folder / "log"
        with self._log_path.open("ab") as log:
            self._fork_server = subprocess.Popen(
                [sys.executable, "-m", f"pillarbox_lab.processes.{server}", roles, *modules],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                # Ctrl-C in the terminal must interrupt only the lab.
                start_new_session=True,
                creationflags=creation_flags,
            )

        assert self._fork_server.stdin is not None
        assert self._fork_server.stdout is not None
        self._commands: IO[bytes] = self._fork_server.stdin
        self._reports: IO[bytes] = self._fork_server.stdout
        self._threads = [
            threading.Thread(target=reader, daemon=True)
            for reader in (self._read_server_reports, self._accept_connections)
        ]
        for thread in self._threads:
            thread.start()

    def __enter__(self) -> Launcher:
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(BrokenPipeError):  # The fork server has already exited.
            self._commands.close()  # This makes the fork server kill its children and exit.

        try:
            self._fork_server.wait(10)
        except subprocess.TimeoutExpired:
            self._fork_server.kill()
            self._fork_server.wait(10)

        self._closing = True
        with Client(self._socket_path):  # Only a connection ends a call of accept() on every platform.
            for thread in self._threads:
                thread.join(5)

        self._reports.close()
        self._stack.close()

    def log_path_for(self, name: str) -> Path:
        """Return the path of a temporary log file, which is deleted when the launcher closes."""
        return self._log_path.with_name(f"{name}.log")

    def start(
        self,
        role: str,
        task: Task,
        *,
        log: Path,
        pause_at: Collection[str] = (),
        report_points: bool = True,
        kill_at: tuple[str, int] | None = None,
        check: Callable[[], None] = lambda: None,
    ) -> Process:
        """Fork a child process.

        Args:
            role: The key in ``ROLES`` of the function to run.
            task: The JSON-serializable argument of that function.
            log: The file that receives the child's output.
            pause_at: The points at which the child waits until the lab resumes it.
            report_points: Whether the child also reports the points at which it does not pause.
            kill_at: With ``(point, n)``, the child kills itself with SIGKILL the nth time it reaches the point.
            check: Called regularly while the lab waits for the child. It can raise an exception to stop waiting.
        """
        name = f"{role}-{next(self._numbers)}"
        process = Process(role, name, self._signal, check)
        with self._lock:
            self._processes[name] = process

        child_task = {
            **task,
            "lab": self._socket_path,
            "name": name,
            "pause_at": sorted(pause_at),
            "report_points": report_points,
            "kill_at": kill_at,
        }
        self._send_command(do="start", name=name, role=role, task=child_task, log=str(log))
        return process

    def _signal(self, pid: int, signal_number: int) -> None:
        self._send_command(do="signal", pid=pid, signal=int(signal_number))

    def _send_command(self, **command: Any) -> None:
        with self._lock:
            try:
                self._commands.write(json.dumps(command).encode() + b"\n")
                self._commands.flush()
            except (OSError, ValueError) as error:
                text = self._log_path.read_text(errors="replace")[-1000:]
                raise LabError(f"The lab's fork server has exited: {text}") from error

    def _read_server_reports(self) -> None:
        for line in self._reports:
            report = json.loads(line)
            if report["is"] == "started":
                process = self._by_pid[report["pid"]] = self._processes[report["name"]]
                process.update(pid=report["pid"])
            elif report["is"] == "stopped":
                self._by_pid[report["pid"]].update(frozen=True)
            else:
                self._by_pid.pop(report["pid"]).on_exit(report["how"])

        for process in list(self._by_pid.values()):  # The fork server has exited, and its children exit with it.
            process.on_exit("signal 9")

    def _accept_connections(self) -> None:
        while not self._closing:
            connection = self._listener.accept()
            threading.Thread(target=self._read_child_reports, args=(connection,), daemon=True).start()

    def _read_child_reports(self, connection: ChildConnection) -> None:
        # The connection ends when the child exits, possibly in the middle of a report.
        with closing(connection), suppress(EOFError, OSError):
            process = self._processes[json.loads(connection.recv_bytes())["name"]]
            process.update(connection=connection)
            try:
                while True:
                    process.on_report(json.loads(connection.recv_bytes()))
            finally:
                process.update(disconnected=True)


def modules_to_preload(database: str | None, broker: str | None) -> list[str]:
    """Return the modules to import before forking: the database's dialect and driver, and the broker's adapters.

    >>> modules_to_preload(None, None)[2:]
    ['pillarbox.brokers.database.publisher', 'pillarbox.brokers.database.source']
    """
    dialect = create_own_engine(database or "sqlite:///unused.db").dialect
    scheme = "database" if broker is None else broker.partition(":")[0].partition("+")[0].lower()
    modules = [type(dialect).__module__, dialect.import_dbapi().__name__]
    if adapter := find_adapter(scheme):
        modules += [path.partition(":")[0] for path in (adapter.publisher, adapter.source) if isinstance(path, str)]
    return modules
