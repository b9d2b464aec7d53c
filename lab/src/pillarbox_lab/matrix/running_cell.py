"""The state of a cell while it runs, with methods that start its processes and put proxies in front of its servers.

A *cell* tests one strategy for sending or consuming events with one fault. Its application stores *alarms* (sample rows
with one event each) in the *shop* database. `pause_at` lists the named steps at which a process waits for its fault.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Literal

from pillarbox_lab.errors import LabError
from pillarbox_lab.links import Link, open_broker_link, open_database_link
from pillarbox_lab.matrix.schedule import ScheduledAlarm
from pillarbox_lab.matrix.timeline import Timeline
from pillarbox_lab.model import CellKey, EventId, NotVisible, Planned
from pillarbox_lab.processes import Launcher, Process
from pillarbox_lab.processes.child import Task
from pillarbox_lab.sandboxes import BrokerSandbox, DatabaseSandbox

FAULTY_RELAY_LEASE_SECONDS: Final = 1.6
"""The lease of a relay that gets a fault, in seconds. Waiting for the default lease would make cells slow."""

FAULTY_RELAY_BROKER_TIMEOUT: Final = 0.7
"""Seconds that a relay with a fault waits for the broker's response."""

KAFKA_TIMEOUT_FACTOR: Final = 5
"""Multiplies both values above on Kafka, where a producer must first fetch its ID and the partition leaders."""

HEALTHY_RELAY_LEASE_SECONDS: Final = 20.0
HEALTHY_RELAY_BROKER_TIMEOUT: Final = 8.0
"""The lease and broker timeout of a relay without faults. They are long so that a busy host causes no duplicates."""

CONSUMER_LEASE_SECONDS: Final = 1.0
"""Seconds until the database broker reassigns the partitions of a crashed consumer."""

RECOVERY_TIMEOUT: Final = 40.0
"""Seconds allowed for a cell to recover from its faults before it fails with an error."""


class Cancelled(Exception):
    """The run was interrupted, so the cell is abandoned."""


@dataclass(slots=True)
class RunningCell:
    """A cell that is running.

    Attributes:
        kafka_address_map: The advertised and the real address of each Kafka broker, for setting up proxies.
        consumer_names: The full name of each consumer, by strategy ID.
        affected_events: The events that a fault has affected.
        helper_events: Extra events, such as one that opens a connection before the fault. The results omit them.
        output_broker: The temporary topic or exchange to which consumers publish their own events.
        connect_home: The directory from which Kafka Connect is started.
        connector_settings: Debezium's settings, for the report.
    """

    key: CellKey
    plan: Planned
    alarms: Sequence[ScheduledAlarm]
    seed: int
    launcher: Launcher
    database: DatabaseSandbox
    broker: BrokerSandbox
    cancelled: threading.Event
    kafka_address_map: str | None = None
    timeline: Timeline = field(default_factory=Timeline)
    consumer_names: dict[str, str] = field(default_factory=dict)
    affected_events: set[EventId] = field(default_factory=set)
    helper_events: set[EventId] = field(default_factory=set)
    output_broker: BrokerSandbox | None = None
    connect_home: Path | None = None
    connector_settings: dict[str, object] = field(default_factory=dict)

    @property
    def lease_seconds(self) -> float:
        """The lease of a relay that gets a fault, in seconds."""
        return FAULTY_RELAY_LEASE_SECONDS * (KAFKA_TIMEOUT_FACTOR if self.broker.name == "kafka" else 1)

    @property
    def broker_timeout(self) -> float:
        """The broker timeout of a relay that gets a fault, in seconds."""
        return FAULTY_RELAY_BROKER_TIMEOUT * (KAFKA_TIMEOUT_FACTOR if self.broker.name == "kafka" else 1)

    def read_published_ids(self) -> set[EventId]:
        """Return the IDs of the events that the broker has stored."""
        return {record.event_id for record in self.broker.records()}

    def check_cancelled(self) -> None:
        if self.cancelled.is_set():
            raise Cancelled

    # Processes ----------------------------------------------------------------------------------------------------

    def start_application(
        self,
        strategy: str,
        *,
        pause_at: Collection[str] = (),
        shop_url: str | None = None,
        broker_url: str | None = None,
    ) -> Process:
        """Start an application process that waits for the lab to send it alarms."""
        task = {
            "strategy": strategy,
            "shop_url": shop_url or self.database.shop_url,
            "broker_url": broker_url or self.broker.url,
            "destination": list(self.broker.destination),
            "transactional_id": self.transactional_id,
        }
        return self._start("application", task, {"application.ready", *pause_at})

    def start_relay(self, *, pause_at: Collection[str] = (), broker_url: str | None = None) -> Process:
        """Start a Pillarbox relay. If ``pause_at`` is given, the relay will get a fault and uses a short lease."""
        if pause_at:
            lease = self.lease_seconds
            timeout = self.broker_timeout
        else:
            lease = HEALTHY_RELAY_LEASE_SECONDS
            timeout = HEALTHY_RELAY_BROKER_TIMEOUT

        task = {
            "shop_url": self.database.shop_url,
            "broker_url": broker_url or self.broker.url,
            "settings": {"lease": lease, "broker_timeout": timeout, "batch": 500},
        }
        return self._start("relay", task, pause_at)

    def start_connect_worker(self, command: Sequence[str]) -> Process:
        """Start a Kafka Connect worker in place of a relay. It reports no steps, and only a signal stops it."""
        return self._start("relay", {"command": list(command)}, ())

    def start_consumer(
        self,
        strategy: str,
        *,
        workers: int = 1,
        limit: int = 50,
        pause_at: Collection[str] = (),
        broker_url: str | None = None,
    ) -> Process:
        """Start a consumer. All consumers of one strategy belong to the same consumer group."""
        name = self.consumer_name(strategy)
        options = dict(self.broker.source_options(member="lab-1"))
        if "lease" in options:
            options["lease"] = CONSUMER_LEASE_SECONDS

        config = {
            "name": name,
            "database": self.database.consumers_url,
            "broker": broker_url or self.broker.url,
            "source": self.broker.source(name),
            "workers": workers,
            "limit": limit,
            "options": options,
            "output": [] if self.output_broker is None else list(self.output_broker.destination),
        }
        return self._start("consumer", {"strategy": strategy, "config": config}, pause_at)

    def _start(self, role: str, task: Task, pause_at: Collection[str]) -> Process:
        self.check_cancelled()
        process = self.launcher.start(role, task, pause_at=pause_at, log=self.log_path, check=self.check_cancelled)
        self.timeline.processes.append(process)
        return process

    @property
    def log_path(self) -> Path:
        """The file that receives the output of the cell's processes."""
        return self.launcher.log_path_for(str(self.key))

    def consumer_name(self, strategy: str) -> str:
        """Return the name of a strategy's consumer, which is unique to this cell, and add it to `consumer_names`."""
        return self.consumer_names.setdefault(strategy, f"{self.broker.destination.name}.{strategy}")

    @property
    def transactional_id(self) -> str:
        """The application's Kafka transactional ID, which stays the same across restarts."""
        return f"{self.broker.destination.name}.application"

    def kill_all(self) -> None:
        for process in self.timeline.processes:
            if process.exit is None:
                process.kill()

    # Waiting and proxies ------------------------------------------------------------------------------------------

    def wait_until(self, condition: Callable[[], bool], timeout: float, interval: float = 0.03) -> bool:
        """Poll ``condition`` every ``interval`` seconds. Return False if it is still false after ``timeout``."""
        deadline = time.monotonic() + timeout
        while not condition():
            self.check_cancelled()
            if time.monotonic() > deadline:
                return False
            time.sleep(interval)
        return True

    def wait_or_fail(self, condition: Callable[[], bool], description: str, interval: float = 0.03) -> None:
        """Poll ``condition``, and raise a ``LabError`` that includes ``description`` if it does not become true."""
        if not self.wait_until(condition, RECOVERY_TIMEOUT, interval):
            raise LabError(f"{self.key}: timed out after {RECOVERY_TIMEOUT:g} s waiting for {description}.")

    @contextmanager
    def link_to(self, server: Literal["database", "broker"]) -> Iterator[tuple[Link, str]]:
        """Yield a fault-injecting proxy for `server` and its URL. Raise `LabError` if no proxy can be used."""
        opened = (
            open_database_link(self.database, self.database.shop_url)
            if server == "database"
            else open_broker_link(self.broker, self.kafka_address_map)
        )
        with opened as link_and_url:
            if isinstance(link_and_url, NotVisible):
                raise LabError(f"{self.key}: cannot put a proxy in front of the {server}: {link_and_url.why}.")
            yield link_and_url
