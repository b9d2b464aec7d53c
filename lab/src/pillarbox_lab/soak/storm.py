"""The storm: the schedule carried out on the processes, the links and the servers, one fault after the other."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from pillarbox.errors import ConfigError
from pillarbox_lab.links import Link, broker_link, database_link
from pillarbox_lab.model import NotVisible
from pillarbox_lab.sandboxes import BrokerSandbox, DatabaseSandbox
from pillarbox_lab.soak.members import Members
from pillarbox_lab.soak.result import Happened
from pillarbox_lab.soak.schedule import BreakLink, Due, HitProcess, LinkName, RunCommand, SoakFault


class Commands:
    """Runs ``commands`` by number; what they print goes into ``log``. At the end whatever still runs is ended."""

    def __init__(
        self, commands: Sequence[str], log: Path, tell: Callable[[Happened], None], *, deadline: float
    ) -> None:
        self._commands = [(command, split(command)) for command in commands]
        self._log = log
        self._tell = tell
        self._deadline = deadline
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="lab-commands")
        self._last: Future[None] | None = None
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Commands:
        return self

    def __exit__(self, *_: object) -> None:
        self._thread.shutdown(wait=False, cancel_futures=True)
        self._end()
        self._thread.shutdown()

    @property
    def busy(self) -> bool:
        """Something runs, or waits to be run."""
        return self._last is not None and not self._last.done()

    def run(self, number: int) -> None:
        """Run this command, after those that were asked for before."""
        self._last = self._thread.submit(self._run, number)

    def _run(self, number: int) -> None:
        (command, words), began = self._commands[number], time.monotonic()
        try:
            with self._log.open("ab") as log:
                self._process = subprocess.Popen(
                    words, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
                )
        except OSError as error:
            self._tell(Happened(time.time(), "disturb", command, f"cannot be run: {error.strerror}"))
            return
        try:
            what = f"status {self._process.wait(self._deadline)}"
        except subprocess.TimeoutExpired:
            self._end()
            what = f"not done after {self._deadline:g} s, ended"
        self._tell(Happened(time.time(), "disturb", command, what, round(time.monotonic() - began, 3)))

    def _end(self) -> None:
        # The whole group: a script that is killed alone leaves what it started.
        if self._process is not None and self._process.poll() is None:
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait(10)


def split(command: str) -> list[str]:
    """The words of a command. ConfigError (PB-001) for none, or a quote without its end."""
    try:
        words = shlex.split(command)
    except ValueError as error:
        raise ConfigError(f"--disturb {command!r} cannot be split into words: {error}.") from error
    if not words:
        raise ConfigError("--disturb is empty.", fix="Give a command, for instance --disturb 'docker restart broker'.")
    return words


class Links:
    """``urls`` go through the links; ``absent`` says of which there is none, and why."""

    def __init__(self, urls: dict[LinkName, str], tell: Callable[[Happened], None]) -> None:
        self.urls = urls
        self.absent: dict[str, str] = {}
        self._links: dict[LinkName, Link] = {}
        self._tell = tell
        self._heal_at: dict[LinkName, float] = {}

    def add(self, name: LinkName, found: tuple[Link, str] | NotVisible) -> None:
        """From here on this one can be broken, if it is there."""
        if isinstance(found, NotVisible):
            self.absent[name] = found.why
        else:
            self._links[name], self.urls[name] = found

    def hit(self, fault: BreakLink) -> bool:
        """Break the link; False where it cannot be broken, or is broken already."""
        link = self._links.get(fault.link)
        if link is None or fault.link in self._heal_at:
            return False
        getattr(link, fault.how.replace(" ", "_"))()
        if fault.how != "cut":
            self._heal_at[fault.link] = time.monotonic() + fault.seconds
        self._tell(Happened(time.time(), "link", fault.link, fault.how, fault.seconds or None))
        return True

    def tend(self) -> None:
        """Heal what is due."""
        now = time.monotonic()
        for link, at in list(self._heal_at.items()):
            if now >= at:
                del self._heal_at[link]
                self._links[link].heal()

    def heal_all(self) -> None:
        """As new."""
        self._heal_at.clear()
        for link in self._links.values():
            link.heal()


@contextmanager
def linked(
    database: DatabaseSandbox, broker: BrokerSandbox, tell: Callable[[Happened], None], *, kafka_via: str | None = None
) -> Iterator[Links]:
    """Proxies in front of whatever has a network address. ``kafka_via``: see :mod:`pillarbox_lab.kafka.proxies`."""
    links = Links({"shop": database.shop_url, "consumers": database.consumers_url, "broker": broker.url}, tell)
    with ExitStack() as cleanup:
        links.add("shop", cleanup.enter_context(database_link(database, database.shop_url)))
        links.add("consumers", cleanup.enter_context(database_link(database, database.consumers_url)))
        links.add("broker", cleanup.enter_context(broker_link(broker, kafka_via)))
        yield links


_LOOK: Final = 0.05  # seconds between looks at what is due
_KEPT_FOR: Final = 1.0  # seconds that a fault waits for somebody whom it can hit


@dataclass(slots=True)
class Storm:
    """``show`` is called about four times a second with the seconds since the beginning."""

    members: Members
    links: Links
    commands: Commands
    tell: Callable[[Happened], None]
    show: Callable[[float], None]

    def rage(self, due: Sequence[Due], seconds: float) -> None:
        """Carry out all faults, for so long. KeyboardInterrupt passes through."""
        began = time.monotonic()
        coming = deque(due)
        waiting: deque[Due] = deque()  # their time has come, and nobody could be hit
        shown = 0.0
        while (now := time.monotonic() - began) < seconds:
            while coming and coming[0].at <= now:
                waiting.append(coming.popleft())
            for one in [waiting.popleft() for _ in range(len(waiting))]:
                if self._hit(one.fault):
                    continue
                if now - one.at < _KEPT_FOR and isinstance(one.fault, HitProcess):
                    waiting.append(one)
                else:
                    self.tell(Happened(time.time(), "missed", *_missed(one.fault)))
            self._tend(min(_LOOK, max(0.0, coming[0].at - now)) if coming else _LOOK)
            if now - shown >= 0.25:
                shown = now
                self.show(now)

    def calm(self) -> None:
        """End all faults, and wait for the command that still runs (which has a deadline of its own)."""
        self.links.heal_all()
        while self.commands.busy:
            self._tend(_LOOK)
        self.members.thaw_all()

    def _tend(self, seconds: float) -> None:
        self.members.tend(seconds)
        self.links.tend()

    def _hit(self, fault: SoakFault) -> bool:
        match fault:
            case HitProcess():
                return self.members.hit(fault)
            case BreakLink():
                return self.links.hit(fault)
            case RunCommand(command):
                self.commands.run(command)
                return True


def _missed(fault: SoakFault) -> tuple[str, str]:
    """Who was to be hit, and what came in the way."""
    match fault:
        case HitProcess(role, index):
            return f"{role}-{index}", f"{fault.what}: nobody of this role could be hit"
        case BreakLink(link, how):
            return link, f"{how}: no such link, or it is broken already"
        case RunCommand(command):
            return str(command), "disturb"
