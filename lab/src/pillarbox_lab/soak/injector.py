"""Execute a soak test's schedule: inject process faults and network faults, and run the ``--disturb`` commands."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from pillarbox.errors import ConfigError
from pillarbox_lab.links import Link, open_broker_link, open_database_link
from pillarbox_lab.model import NotVisible
from pillarbox_lab.sandboxes import DatabaseSandbox
from pillarbox_lab.soak.broker import SoakBroker
from pillarbox_lab.soak.result import TimelineEntry
from pillarbox_lab.soak.schedule import LinkName, NetworkFault, ProcessFault, RunCommand, ScheduledFault, SoakFault
from pillarbox_lab.soak.supervisor import Supervisor


class CommandRunner:
    """Runs commands one at a time in a background thread, appending their output to ``log``.

    A command is killed after ``timeout`` seconds, or when the ``with`` block ends.
    """

    def __init__(
        self, commands: Sequence[str], log: Path, record: Callable[[TimelineEntry], None], *, timeout: float
    ) -> None:
        self._commands = [(command, split_command(command)) for command in commands]
        self._log = log
        self._record = record
        self._timeout = timeout
        self._executor = ThreadPoolExecutor(1, thread_name_prefix="lab-commands")
        self._last_submitted: Future[None] | None = None
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> CommandRunner:
        return self

    def __exit__(self, *_: object) -> None:
        self._executor.shutdown(wait=False, cancel_futures=True)
        self._kill()
        self._executor.shutdown()

    @property
    def busy(self) -> bool:
        """Whether a command is running or queued."""
        return self._last_submitted is not None and not self._last_submitted.done()

    def run(self, index: int) -> None:
        """Queue the command at this index."""
        self._last_submitted = self._executor.submit(self._run, index)

    def _run(self, index: int) -> None:
        command, arguments = self._commands[index]
        started = time.monotonic()
        try:
            with self._log.open("ab") as log:
                self._process = subprocess.Popen(
                    arguments, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
                )
        except OSError as error:
            self._record(TimelineEntry(time.time(), "disturb", command, f"failed to start: {error.strerror}"))
            return

        try:
            outcome = f"status {self._process.wait(self._timeout)}"
        except subprocess.TimeoutExpired:
            self._kill()
            outcome = f"killed after {self._timeout:g} s"

        self._record(TimelineEntry(time.time(), "disturb", command, outcome, round(time.monotonic() - started, 3)))

    def _kill(self) -> None:
        # Kill the whole process group, because a script's children would otherwise keep running.
        # The soak test refuses to start on Windows.
        if sys.platform != "win32" and self._process is not None and self._process.poll() is None:
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait(10)


def split_command(command: str) -> list[str]:
    """Split a command into arguments. Raise ConfigError (PB-001) if it is empty or has an unclosed quote."""
    try:
        arguments = shlex.split(command)
    except ValueError as error:
        raise ConfigError(f"Cannot parse --disturb {command!r}: {error}.") from error
    if not arguments:
        raise ConfigError("--disturb is empty.", fix="Give a command, for instance --disturb 'docker restart broker'.")
    return arguments


class NetworkLinks:
    """The connections (links) to the servers. Each passes through a proxy that can inject network faults.

    The links are `shop` (the application's database), `consumers` (the consumers' database) and `broker`.

    Attributes:
        urls: The URL that the processes use for each server.
        unavailable: The connections that have no proxy, each with the reason.
    """

    def __init__(self, urls: dict[LinkName, str], record: Callable[[TimelineEntry], None]) -> None:
        self.urls = urls
        self.unavailable: dict[str, str] = {}
        self._links: dict[LinkName, Link] = {}
        self._record = record
        self._heal_at: dict[LinkName, float] = {}

    def add(self, name: LinkName, opened: tuple[Link, str] | NotVisible) -> None:
        """Register a connection's proxy and URL, or the reason why it has no proxy."""
        if isinstance(opened, NotVisible):
            self.unavailable[name] = opened.why
        else:
            self._links[name], self.urls[name] = opened

    def inject(self, fault: NetworkFault) -> bool:
        """Inject a network fault. Return False if the connection has no proxy or already has a fault."""
        link = self._links.get(fault.link)
        if link is None or fault.link in self._heal_at:
            return False
        getattr(link, fault.kind)()
        if fault.kind != "cut":  # A cut only resets the open connections once, so there is nothing to heal later.
            self._heal_at[fault.link] = time.monotonic() + fault.seconds
        self._record(TimelineEntry(time.time(), "link", fault.link, fault.kind, fault.seconds or None))
        return True

    def poll(self) -> None:
        """End the faults whose duration has elapsed."""
        now = time.monotonic()
        for link, at in list(self._heal_at.items()):
            if now >= at:
                del self._heal_at[link]
                self._links[link].heal()

    def heal_all(self) -> None:
        """End all network faults."""
        self._heal_at.clear()
        for link in self._links.values():
            link.heal()


@contextmanager
def open_links(
    database: DatabaseSandbox,
    broker: SoakBroker,
    record: Callable[[TimelineEntry], None],
    *,
    kafka_address_map: str | None = None,
) -> Iterator[NetworkLinks]:
    """Start a proxy for each server with a network address."""
    links = NetworkLinks({"shop": database.shop_url, "consumers": database.consumers_url, "broker": broker.url}, record)
    with ExitStack() as cleanup:
        links.add("shop", cleanup.enter_context(open_database_link(database, database.shop_url)))
        links.add("consumers", cleanup.enter_context(open_database_link(database, database.consumers_url)))
        links.add("broker", cleanup.enter_context(open_broker_link(broker, kafka_address_map)))
        yield links


_POLL_INTERVAL: Final = 0.05  # seconds
_PROCESS_WAIT_TIMEOUT: Final = 1.0  # seconds to wait for a process to kill or freeze before skipping the fault


@dataclass(slots=True)
class FaultInjector:
    """Injects scheduled faults. ``on_progress`` receives the elapsed seconds about four times per second."""

    supervisor: Supervisor
    links: NetworkLinks
    commands: CommandRunner
    record: Callable[[TimelineEntry], None]
    on_progress: Callable[[float], None]

    def run(self, schedule: Sequence[ScheduledFault], seconds: float) -> None:
        """Inject the scheduled faults for ``seconds``. KeyboardInterrupt is not caught."""
        started = time.monotonic()
        upcoming = deque(schedule)
        overdue: deque[ScheduledFault] = deque()  # due, but not injected yet
        reported_at = 0.0
        while (elapsed := time.monotonic() - started) < seconds:
            while upcoming and upcoming[0].at <= elapsed:
                overdue.append(upcoming.popleft())

            for scheduled in [overdue.popleft() for _ in range(len(overdue))]:
                if self._inject(scheduled.fault):
                    continue
                if elapsed - scheduled.at < _PROCESS_WAIT_TIMEOUT and isinstance(scheduled.fault, ProcessFault):
                    overdue.append(scheduled)
                else:
                    self.record(TimelineEntry(time.time(), "skipped", *_describe_skipped(scheduled.fault)))

            self._poll(min(_POLL_INTERVAL, max(0.0, upcoming[0].at - elapsed)) if upcoming else _POLL_INTERVAL)
            if elapsed - reported_at >= 0.25:
                reported_at = elapsed
                self.on_progress(elapsed)

    def stop(self) -> None:
        """End all faults, and wait until the remaining commands have finished or timed out."""
        self.links.heal_all()
        while self.commands.busy:
            self._poll(_POLL_INTERVAL)
        self.supervisor.thaw_all()

    def _poll(self, seconds: float) -> None:
        self.supervisor.poll(seconds)
        self.links.poll()

    def _inject(self, fault: SoakFault) -> bool:
        match fault:
            case ProcessFault():
                return self.supervisor.inject(fault)
            case NetworkFault():
                return self.links.inject(fault)
            case RunCommand(command_index):
                self.commands.run(command_index)
                return True


def _describe_skipped(fault: SoakFault) -> tuple[str, str]:
    """Return the target of a skipped fault, and the reason why it was skipped."""
    match fault:
        case ProcessFault(role, index):
            return f"{role}-{index}", f"{fault.action}: no process of this role was available"
        case NetworkFault(link, kind):
            return link, f"{kind}: the connection has no proxy or already has a fault"
        case RunCommand(command_index):
            return str(command_index), "disturb"
