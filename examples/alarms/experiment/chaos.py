"""Kill random processes with SIGKILL: the services, Mosquitto, and one Kafka broker at a time."""

import os
import random
import threading
import time

from examples.harness.backlog import BacklogMonitor
from services import faults

from .system import System

SERVERS = {"mosquitto": ["mosquitto"], "kafka": ["kafka1", "kafka2", "kafka3"]}


def kill_randomly(system: System, monitor: BacklogMonitor, stop: threading.Event, every: float) -> None:
    """Kill a process about once per ``every`` seconds until ``stop`` is set. Each round kills every process once."""
    victims = [*system.processes, *filter(_may_kill, SERVERS)]
    while True:
        for name in random.sample(victims, len(victims)):
            if stop.wait(every * random.uniform(0.5, 1.5)):
                return

            if name in SERVERS:
                with faults.killed(random.choice(SERVERS[name])):
                    monitor.record_kill(name)
                    time.sleep(1)
            elif system.kill(name):
                monitor.record_kill(name)


def _may_kill(server: str) -> bool:
    if f"PILLARBOX_TEST_{server.upper()}" in os.environ:
        print(f"{server} was configured through the environment and will not be killed", flush=True)
        return False
    return True
