"""Server processes that outlive the command that started them.

A process is recorded by its PID, start time and boot ID. If the kernel has reused the PID, the start time differs, so
the server counts as stopped and the unrelated process is never signaled.
"""

import json
import os
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from services.layout import Layout

POLL_S = 0.05
# Print the server's PID and exit. The server becomes a child of init, which reaps it. setsid does not fork here,
# because a script's background job is not a process group leader, so $! is the server's own PID.
LAUNCH = 'setsid "$@" </dev/null >&2 & echo $!'


class ServiceError(Exception):
    """A server could not be downloaded, started or stopped. The message ends with the last lines of its log."""


@dataclass(frozen=True, slots=True)
class Process:
    """One server process. `name` identifies it in `kill`, `start`, `stop` and `cont`."""

    name: str
    record: Path
    log: Path

    @classmethod
    def at(cls, layout: Layout, name: str) -> "Process":
        return cls(name, layout.path("run") / f"{name}.json", layout.path("log") / f"{name}.log")

    def spawn(
        self,
        command: Sequence[str | Path],
        *,
        user: str | None = None,
        env: Mapping[str, str] | None = None,
        cwd: Path | str = "/",
    ) -> None:
        """Start the command in a new session with its output in the log, and record its PID."""
        with self.log.open("ab") as log:
            launched = subprocess.run(
                ["sh", "-c", LAUNCH, "sh", *map(str, command)],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=log,
                user=user,
                group=_group_of(user),
                extra_groups=None if user is None else [],
                env=None if env is None else {"LD_PRELOAD": os.environ.get("LD_PRELOAD", ""), **env},
                cwd=cwd,
                check=True,
                timeout=30,
            )
        pid = int(launched.stdout)
        self.record.write_text(json.dumps({"pid": pid, "started": _start_time(pid), "boot": _boot()}))

    def pid(self) -> int | None:
        """Return the PID, or None if the recorded process is no longer running."""
        try:
            record = json.loads(self.record.read_text())
        except (FileNotFoundError, json.JSONDecodeError):
            return None
        started = _start_time(record["pid"])
        if started is None or (record["started"], record["boot"]) != (started, _boot()):
            return None
        return int(record["pid"])

    def send(self, number: signal.Signals) -> None:
        """Signal the process and its children, parents first. Raise ServiceError if it is not running."""
        pid = self.pid()
        if pid is None:
            raise ServiceError(f"{self.name} is not running")
        for member in process_tree(pid):
            _send(member, number)

    def end(self, number: signal.Signals = signal.SIGTERM, seconds: float = 20) -> None:
        """Send a signal and wait. If the process has not exited after `seconds`, kill it and its children."""
        pid = self.pid()
        if pid is None:
            return

        members = process_tree(pid)
        for member in members:
            _send(member, signal.SIGCONT)  # a frozen process cannot handle a signal
        _send(pid, number)
        if not _wait_for_exit(members, seconds):
            self.kill()

        self.record.unlink(missing_ok=True)

    def kill(self, seconds: float = 10) -> None:
        """Send SIGKILL to the process and its children, and wait until they have exited."""
        pid = self.pid()
        if pid is None:
            return
        members = process_tree(pid)
        for member in members:
            _send(member, signal.SIGKILL)
        if not _wait_for_exit(members, seconds):
            raise ServiceError(f"{self.name} is still there {seconds} s after SIGKILL")

    def wait(self, ready: Callable[[], bool], seconds: float) -> None:
        """Wait until `ready()` is true. Raise ServiceError if the process exits or the timeout expires."""
        wait_until(ready, seconds, f"{self.name} to be ready", is_alive=lambda: self.pid() is not None, log=self.log)

    def memory(self) -> int:
        """Return the proportional set size (PSS) of the process and its children, in bytes."""
        pid = self.pid()
        return 0 if pid is None else sum(map(_pss, process_tree(pid)))


def wait_until(
    ready: Callable[[], bool],
    seconds: float,
    what: str,
    *,
    is_alive: Callable[[], bool] = lambda: True,
    log: Path | None = None,
) -> None:
    """Poll until `ready()` is true. Raise ServiceError after `seconds`, or as soon as `is_alive()` is false."""
    deadline = time.monotonic() + seconds
    while not ready():
        alive = is_alive()
        if not alive or time.monotonic() > deadline:
            reason = f"waited {seconds:g} s" if alive else "it ended"
            raise ServiceError(f"gave up waiting for {what}: {reason}\n{tail(log)}")
        time.sleep(POLL_S)


def tail(log: Path | None, lines: int = 15) -> str:
    if log is None or not log.exists():
        return ""
    return "\n".join(log.read_text(errors="replace").splitlines()[-lines:])


def run(
    command: Sequence[str | Path], log: Path, *, seconds: float, user: str | None = None, **options: object
) -> None:
    """Run a command with its output in `log`. If it fails, raise ServiceError with the end of the log."""
    with log.open("ab") as out:
        try:
            subprocess.run(
                [*map(str, command)],
                stdout=out,
                stderr=subprocess.STDOUT,
                user=user,
                group=_group_of(user),
                extra_groups=None if user is None else [],
                check=True,
                timeout=seconds,
                cwd="/",
                **({"stdin": subprocess.DEVNULL} | options),  # type: ignore[call-overload]
            )
        except subprocess.CalledProcessError as error:
            raise ServiceError(f"{command[0]}: exit status {error.returncode}\n{tail(log)}") from error
        except subprocess.TimeoutExpired as error:
            raise ServiceError(f"{command[0]}: not done after {seconds:g} s\n{tail(log)}") from error
        except FileNotFoundError as error:
            raise ServiceError(f"{command[0]}: no such command") from error


def process_tree(pid: int) -> list[int]:
    """Return the process and all its descendants, parents first."""
    children: dict[int, list[int]] = {}
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit() and (fields := _stat(int(entry.name))) is not None:
            children.setdefault(int(fields[1]), []).append(int(entry.name))
    members = [pid]
    for member in members:
        members.extend(children.get(member, []))
    return members


def _wait_for_exit(pids: Sequence[int], seconds: float) -> bool:
    deadline = time.monotonic() + seconds
    while any(_start_time(pid) is not None for pid in pids):
        if time.monotonic() > deadline:
            return False
        time.sleep(POLL_S)
    return True


def _send(pid: int, number: signal.Signals) -> None:
    try:
        os.kill(pid, number)
    except ProcessLookupError:
        return  # it ended meanwhile


def _stat(pid: int) -> list[str] | None:
    """Return the fields of /proc/PID/stat after the name (see proc(5)), or None for a missing process or a zombie."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except (FileNotFoundError, ProcessLookupError):
        return None
    return None if fields[0] in "ZX" else fields


def _start_time(pid: int) -> int | None:
    """Return the process's start time in clock ticks since boot, or None if it has exited."""
    fields = _stat(pid)
    return None if fields is None else int(fields[19])


def _boot() -> str:
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def _pss(pid: int) -> int:
    try:
        lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    except OSError:
        return 0
    return sum(int(line.split()[1]) * 1024 for line in lines if line.startswith("Pss:"))


def _group_of(user: str | None) -> int | None:
    import pwd

    return None if user is None else pwd.getpwnam(user).pw_gid
