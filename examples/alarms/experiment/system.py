"""Start and control one run of the example, with its own database, topics and processes."""

import secrets
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

from confluent_kafka.admin import AdminClient
from sqlalchemy import Engine, text

from examples.harness.backlog import waiting
from examples.harness.databases import drop_database, fresh_database
from examples.harness.processes import Processes, Service
from pillarbox_lab.ports import free_port
from services import control

from .. import settings
from ..prepare import OUTBOXES, prepare_database, prepare_topics
from . import simulation

MODULES = {
    "devices": "examples.alarms.experiment.fleet",
    "service": "examples.alarms.service",
    "relay": "examples.alarms.experiment.duplicating_relay",
    "notification": "pillarbox --app examples.alarms.notification:box run",
    "rules": "pillarbox --app examples.alarms.rules:box run",
    "statistics": "pillarbox --app examples.alarms.statistics:box consume",
    "sms": "examples.alarms.experiment.sms",
    "bridge": "examples.alarms.bridge",
    "recorder": "examples.alarms.recorder",
}
"""The arguments to ``python -m`` for each process."""


@dataclass(frozen=True, slots=True)
class Servers:
    """The URLs of the servers."""

    mysql: str
    kafka: str
    mosquitto: str

    @classmethod
    def find(cls) -> Self:
        """Read the URLs from this checkout or the environment. Exit if one is missing."""
        urls = control.urls()
        try:
            return cls(
                mysql=urls["PILLARBOX_TEST_MYSQL"],
                kafka=urls["PILLARBOX_TEST_KAFKA"],
                mosquitto=urls["PILLARBOX_TEST_MOSQUITTO"],
            )
        except KeyError as missing:
            sys.exit(f"No server for {missing}. Start it: python -m services up mysql kafka mosquitto")


@dataclass(frozen=True, slots=True)
class System:
    """A running instance of the example."""

    name: str
    servers: Servers
    engine: Engine
    folder: Path
    processes: Mapping[str, Service]

    def rows(self, sql: str) -> list[Any]:
        """Query the services' database."""
        with self.engine.connect() as connection:
            return list(connection.execute(text(sql)))

    def number(self, sql: str) -> int:
        """Query the services' database for a single number."""
        return int(self.rows(sql)[0][0] or 0)

    def simulation_rows(self, sql: str, *values: object) -> list[Any]:
        """Execute a statement on the simulation's SQLite database."""
        with closing(simulation.connect(self.folder / f"{self.name}.db")) as connection, connection:
            return connection.execute(sql, values).fetchall()

    def set_controls(self, **controls: object) -> None:
        """Set the controls: ``alarms`` and ``readings`` (per second), ``route``, ``twice``, ``storm`` and ``quiet``."""
        assignments = ", ".join(f"{name} = ?" for name in controls)
        self.simulation_rows(f"UPDATE controls SET {assignments}", *controls.values())

    def in_outboxes(self) -> int:
        """Count the unpublished events in all outboxes."""
        return sum(waiting(self.engine, prefix) for prefix in OUTBOXES)

    def kill(self, name: str) -> bool:
        """Kill a process, which then restarts. Return False if it is not running."""
        return self.processes[name].kill()


@contextmanager
def running(servers: Servers, folder: Path, devices: int, modules: Mapping[str, str] = MODULES) -> Iterator[System]:
    """Start the system with idle devices. On exit, remove the database and topics but keep the logs in ``folder``."""
    name = f"alarms_{secrets.token_hex(4)}"
    admin = AdminClient({**settings.kafka_config(servers.kafka), "log_level": 0})
    folder.mkdir(parents=True, exist_ok=True)

    with ExitStack() as stack:
        prepare_topics(admin, name)
        stack.callback(_delete_topics, admin, name)

        database = fresh_database(servers.mysql, name)
        stack.callback(drop_database, servers.mysql, name)
        engine = settings.engine(database)
        stack.callback(engine.dispose)
        prepare_database(engine, devices)

        simulation_db = stack.enter_context(closing(simulation.connect(folder / f"{name}.db")))
        simulation_db.executescript(f"{simulation.SCHEMA} INSERT INTO controls (devices) VALUES ({devices});")

        environment = {
            "ALARMS_NAME": name,
            "ALARMS_DATABASE": database,
            "ALARMS_KAFKA": servers.kafka,
            "ALARMS_MQTT": servers.mosquitto,
            "ALARMS_SMS": f"http://127.0.0.1:{free_port()}",
            "ALARMS_SIMULATION_DB": str(folder / f"{name}.db"),
        }
        commands = {process: [sys.executable, "-m", *line.split()] for process, line in modules.items()}
        processes = stack.enter_context(Processes(commands, folder, environment))
        yield System(name, servers, engine, folder, processes.services)


def within(seconds: float, condition: Callable[[], object]) -> bool:
    """Wait for the condition, and return False on timeout. Polling is slow to limit the load on the database."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.25)
    return True


def _delete_topics(admin: AdminClient, name: str) -> None:
    """Delete the run's topics."""
    topics = [topic for topic in admin.list_topics(timeout=30).topics if topic.startswith(f"{name}.")]
    for deleted in admin.delete_topics(topics, operation_timeout=30).values():
        deleted.result(60)
