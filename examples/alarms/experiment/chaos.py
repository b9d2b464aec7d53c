"""kill -9 at random: every process, Mosquitto, and one Kafka broker at a time."""

import os
import random
import threading
import time

import services
from examples.harness.backlog import Watch

from .system import System

SERVERS = {"mosquitto": ["mosquitto"], "kafka": ["kafka1", "kafka2", "kafka3"]}


def strike(system: System, watch: Watch, stop: threading.Event, every: float) -> None:
    """Until ``stop``, about ``every`` so many seconds; in shuffled rounds, so that nobody is spared by luck."""
    victims = [*system.processes, *filter(_is_ours, SERVERS)]
    while True:
        for name in random.sample(victims, len(victims)):
            if stop.wait(every * random.uniform(0.5, 1.5)):
                return
            if name in SERVERS:
                with services.killed(random.choice(SERVERS[name])):
                    watch.note_kill(name)
                    time.sleep(1)
            elif system.kill(name):
                watch.note_kill(name)


def _is_ours(server: str) -> bool:
    if given := f"PILLARBOX_TEST_{server.upper()}" in os.environ:
        print(f"{server} is yours, and will not be killed", flush=True)
    return not given
