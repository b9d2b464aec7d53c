"""A relay as a process, for rounds that really kill: a role for the lab's fork server."""

import logging
import os
import signal
import threading
from contextlib import suppress
from pathlib import Path
from random import Random

from pillarbox import faultpoints
from pillarbox.cdc import reader
from pillarbox.cdc.store import ModeSwitchingStore
from pillarbox.db.engines import relay_engine
from pillarbox.relay import housekeeping, leases, watermark
from pillarbox.relay.loop import RelayLoop
from pillarbox.relay.settings import RelaySettings
from pillarbox.retry import RetryPolicy
from pillarbox_lab.processes.child import LabConnection, Task
from tests.property.broker import DicePublisher, odds_of
from tests.property.fate import Fate
from tests.property.files import FileBroker

PACE = {
    "REBALANCE_INTERVAL": leases,
    "WATERMARK_INTERVAL": housekeeping,
    "TRANSACTION_LIST_DELAY": watermark,
    "HEARTBEAT_SECONDS": reader,
    "CHECKPOINT_SECONDS": reader,
}
"""Constants that are in a child what the test has made them."""


class AtWork(Fate):
    """A kill from outside mostly hits a relay that waits. So the first of a round to have taken some steps of sending
    kills itself: at a fault point, between two messages, or wherever it is a moment later."""

    def __init__(self, name: str, broker: FileBroker, dice: Random) -> None:
        super().__init__(name)
        self._broker = broker
        self._steps = dice.randint(1, 25)
        self._delay = dice.choice((0, 0, dice.random() * 0.1))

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
    """Run until SIGTERM."""
    logging.disable(logging.CRITICAL)
    for name, module in PACE.items():
        setattr(module, name, task["pace"][name])
    random, broker = Random(task["seed"]), FileBroker(Path(task["path"]))
    settings = RelaySettings(**{**task["settings"], "retry": RetryPolicy(**task["settings"]["retry"])})
    store = ModeSwitchingStore(relay_engine(task["url"]), relay_id=task["relay"], lease=settings.lease)
    fate = AtWork(task["relay"], broker, random)
    faultpoints.attach(fate.boundary)
    publisher = DicePublisher(broker, fate, odds_of(random), random)
    found = RelayLoop(store, publisher, settings, transaction_log=store)
    signal.signal(signal.SIGTERM, lambda *_: found.stop())
    lab.report("up")
    found.run()


ROLES = {"relay": relay}
