"""The entry point of a relay process, which the lab's fork server starts for rounds that send real signals."""

import logging
import os
import signal
import threading
from contextlib import suppress
from functools import partial
from pathlib import Path
from random import Random

from pillarbox.core.relay import housekeeping, leases, watermark
from pillarbox.core.relay.runner import RelayRunner
from pillarbox.core.relay.sql import crash_detector
from pillarbox.core.relay.sql.store import SqlStore
from pillarbox.core.relay.sql.wakeup import CommitWatcher
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.support import faultpoints
from pillarbox_lab.processes.child import LabConnection, Task
from tests.support.relay_intervals import settings_with_intervals
from tests.support.rounds.broker import FaultyPublisher, create_applications, random_fault_rates
from tests.support.rounds.faults import FaultInjector
from tests.support.rounds.file_broker import FileBroker

TIMING_CONSTANTS = {
    "REBALANCE_INTERVAL": leases,
    "CHECK_INTERVAL": crash_detector,
    "WATERMARK_INTERVAL": housekeeping,
    "TRANSACTION_LIST_DELAY": watermark,
}
"""Timing constants and their modules. The test passes its own values for them to the relay process."""


class SelfKillingInjector(FaultInjector):
    """Kills the relay process while it is publishing.

    A signal from outside usually hits an idle relay. Therefore, the first relay of a round to complete a random number
    of steps kills itself: at a fault point, between two messages, or after a short delay.
    """

    def __init__(self, name: str, broker: FileBroker, rng: Random) -> None:
        super().__init__(name)
        self._broker = broker
        self._steps = rng.randint(1, 25)
        self._delay = rng.choice((0, 0, rng.random() * 0.1))

    def boundary(self, before: str = "a message") -> bool:
        self._steps -= 1
        if not self._steps:
            with suppress(FileExistsError):
                self._broker.path.with_suffix(".killed").touch(exist_ok=False)
                if self._delay:
                    threading.Timer(self._delay, self._kill, ["any moment"]).start()
                else:
                    self._kill(before)
        return True

    def _kill(self, where: str) -> None:
        self._broker.count(f"sender killed at {where}")
        os.kill(os.getpid(), signal.SIGKILL)


def relay(task: Task, lab: LabConnection) -> None:
    """Run a relay until it receives SIGTERM."""
    logging.disable(logging.CRITICAL)
    for name, module in TIMING_CONSTANTS.items():
        setattr(module, name, task["timing"][name])
    random, broker = Random(task["seed"]), FileBroker(Path(task["path"]))
    settings = settings_with_intervals(**task["settings"])
    engine = create_own_engine(task["url"])
    store = SqlStore(engine, relay_id=task["relay"], lease=settings.lease)
    injector = SelfKillingInjector(task["relay"], broker, random)
    faultpoints.attach(injector.boundary)
    publisher = FaultyPublisher(broker, injector, random_fault_rates(random), random)
    child_relay = RelayRunner(
        store,
        publisher,
        settings,
        create_watcher=partial(CommitWatcher, engine),
        crash_detector=store.crash_detector,
        applications=create_applications(broker, injector, random),
    )
    signal.signal(signal.SIGTERM, lambda *_: child_relay.stop())
    lab.report("up")
    child_relay.run()


ROLES = {"relay": relay}
