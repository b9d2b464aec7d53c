"""One cell at work: its servers, its processes, its schedule, and the links that can be broken."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Literal

from pillarbox.errors import LabError
from pillarbox_lab.links import Link, broker_link, database_link
from pillarbox_lab.matrix.schedule import ScheduledAlarm
from pillarbox_lab.matrix.timeline import Timeline
from pillarbox_lab.model import CellKey, EventId, NotVisible, Planned
from pillarbox_lab.processes import Launcher, Process
from pillarbox_lab.processes.child import Task
from pillarbox_lab.sandboxes import BrokerSandbox, DatabaseSandbox

LEASE: Final = 1.6
"""Seconds until the events of a relay that died go to the next one. By default it is a minute: long to watch."""

BROKER_DEADLINE: Final = 0.7
"""Seconds that such a relay waits for the broker's answer; it must be below half the lease."""

ON_KAFKA: Final = 5
"""Both are so many times as long there: a new producer needs its id and the leaders before its first record."""

CALM: Final = (20.0, 8.0)
"""Lease and deadline of a relay that is left alone: what it sends late on a busy machine must not be sent twice."""

CONSUMER_LEASE: Final = 1.0
"""Seconds until a dead consumer's share of the embedded log goes to the next one."""

REST: Final = 40.0
"""Seconds within which a cell comes to rest after its faults; otherwise it is in trouble."""


class Cancelled(Exception):
    """The run is being ended; the cell is left as it is."""


@dataclass(slots=True)
class RunningCell:
    """``names`` has the consumers' full names by the ways' ids.

    ``hit`` are the events that a fault has met; those ``apart`` only opened a connection, and are not the cell's.
    ``output`` is where consumers send events of their own. ``connector``: what the report says of Debezium.
    """

    key: CellKey
    plan: Planned
    alarms: Sequence[ScheduledAlarm]
    seed: int
    launcher: Launcher
    database: DatabaseSandbox
    broker: BrokerSandbox
    cancelled: threading.Event
    kafka_via: str | None = None
    timeline: Timeline = field(default_factory=Timeline)
    names: dict[str, str] = field(default_factory=dict)
    hit: set[EventId] = field(default_factory=set)
    apart: set[EventId] = field(default_factory=set)
    output: BrokerSandbox | None = None
    debezium: Path | None = None
    connector: dict[str, object] = field(default_factory=dict)

    @property
    def lease(self) -> float:
        """Seconds, of a relay that a fault will meet."""
        return LEASE * (ON_KAFKA if self.broker.name == "kafka" else 1)

    @property
    def broker_deadline(self) -> float:
        """Seconds, of the same."""
        return BROKER_DEADLINE * (ON_KAFKA if self.broker.name == "kafka" else 1)

    def check(self) -> None:
        """Raise Cancelled when the run is being ended."""
        if self.cancelled.is_set():
            raise Cancelled

    # Processes ----------------------------------------------------------------------------------------------------

    def application(
        self,
        strategy: str,
        *,
        pause_at: Collection[str] = (),
        shop_url: str | None = None,
        broker_url: str | None = None,
    ) -> Process:
        """An application that waits for alarms to be handed to it."""
        task = {
            "strategy": strategy,
            "shop_url": shop_url or self.database.shop_url,
            "broker_url": broker_url or self.broker.url,
            "destination": list(self.broker.destination),
            "transactional_id": self.transactional_id,
        }
        return self._start("application", task, {"application.ready", *pause_at})

    def relay(self, *, pause_at: Collection[str] = (), broker_url: str | None = None) -> Process:
        """The product's relay. One that a fault will meet waits at a point, and has a short lease."""
        lease, deadline = (self.lease, self.broker_deadline) if pause_at else CALM
        task = {
            "shop_url": self.database.shop_url,
            "broker_url": broker_url or self.broker.url,
            "settings": {"lease": lease, "broker_deadline": deadline, "batch": 500},
        }
        return self._start("relay", task, pause_at)

    def worker(self, command: Sequence[str]) -> Process:
        """A worker of Kafka Connect, in the relay's lane. It tells of no points, and ends only by a signal."""
        return self._start("relay", {"command": list(command)}, ())

    def consumer(
        self,
        way: str,
        *,
        workers: int = 1,
        limit: int = 50,
        pause_at: Collection[str] = (),
        broker_url: str | None = None,
    ) -> Process:
        """A consumer of this way; all of one way are one group, and one member of it after the other."""
        name = self.name_of(way)
        options = dict(self.broker.source_options("lab-1"))
        if "lease" in options:
            options["lease"] = CONSUMER_LEASE
        consuming = {
            "name": name,
            "database": self.database.consumers_url,
            "broker": broker_url or self.broker.url,
            "source": self.broker.source(name),
            "workers": workers,
            "limit": limit,
            "options": options,
            "output": [] if self.output is None else list(self.output.destination),
        }
        return self._start("consumer", {"way": way, "consuming": consuming}, pause_at)

    def _start(self, role: str, task: Task, pause_at: Collection[str]) -> Process:
        self.check()
        process = self.launcher.start(role, task, pause_at=pause_at, log=self.log, check=self.check)
        self.timeline.processes.append(process)
        return process

    @property
    def log(self) -> Path:
        """What its processes print."""
        return self.launcher.log_of(str(self.key))

    def name_of(self, way: str) -> str:
        """The consumer's name on the servers, which is this cell's alone."""
        return self.names.setdefault(way, f"{self.broker.destination.name}.{way}")

    @property
    def transactional_id(self) -> str:
        """The application's, for Kafka: a restarted process has the same."""
        return f"{self.broker.destination.name}.application"

    def end_all(self) -> None:
        """SIGKILL to whatever still runs."""
        for process in self.timeline.processes:
            if process.exit is None:
                process.kill()

    # Waiting and links --------------------------------------------------------------------------------------------

    def comes_true(self, condition: Callable[[], bool], seconds: float, pause: float = 0.03) -> bool:
        """Wait for ``condition`` at most so long; returns whether it came."""
        end = time.monotonic() + seconds
        while not condition():
            self.check()
            if time.monotonic() > end:
                return False
            time.sleep(pause)
        return True

    def until(self, condition: Callable[[], bool], what: str, pause: float = 0.03) -> None:
        """Wait for ``condition``; LabError names ``what`` was waited for."""
        if not self.comes_true(condition, REST, pause):
            raise LabError(f"{self.key}: {what} did not come within {REST:g} s.")

    @contextmanager
    def link_to(self, server: Literal["database", "broker"]) -> Iterator[tuple[Link, str]]:
        """A link that can be broken, and the URL through it. LabError where nothing can stand in between."""
        opened = (
            database_link(self.database, self.database.shop_url)
            if server == "database"
            else broker_link(self.broker, self.kafka_via)
        )
        with opened as found:
            if isinstance(found, NotVisible):
                raise LabError(f"{self.key}: no proxy can stand before the {server}: {found.why}.")
            yield found
