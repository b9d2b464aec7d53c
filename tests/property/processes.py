"""Relays as processes: SIGKILL, SIGSTOP and SIGTERM are what they are."""

import signal
import threading
from collections import Counter
from collections.abc import Callable
from dataclasses import asdict
from random import Random
from typing import cast

from pillarbox.cdc.sources import get_log_source
from pillarbox.errors import LabError
from pillarbox.relay.settings import RelaySettings
from pillarbox_lab.processes.launcher import Launcher, modules_for
from tests.property import child
from tests.property.broker import Broker
from tests.property.files import FileBroker
from tests.property.rounds import Kind
from tests.property.worlds import SqlWorld, World

MILLISECONDS = 0.008  # for each boundary that a thread would pass


def launcher_for(world: SqlWorld) -> Launcher:
    """With all that a relay would import."""
    return Launcher(child.__name__, [*modules_for(world.url, None), type(get_log_source(world.engine)).__module__])


class Child:
    """Implements Alive."""

    def __init__(
        self, launcher: Launcher, world: World, broker: Broker, random: Random, name: str, settings: RelaySettings
    ) -> None:
        self.name = name
        self.error: BaseException | None = None
        task = {
            "relay": name,
            "url": cast("SqlWorld", world).url,
            "path": str(cast("FileBroker", broker).path),
            "seed": random.random(),
            "settings": asdict(settings),
            "pace": {name: getattr(module, name) for name, module in child.PACE.items()},
        }
        self._log = launcher.log_of(name)
        self._process = launcher.start("relay", task, log=self._log)
        self._process.reach("up", timeout=60)

    @property
    def works(self) -> bool:
        return not self._process.has_exited

    def kill(self, after: int) -> None:
        self._later(after * MILLISECONDS, lambda: self._signal(signal.SIGKILL))

    def sleep(self, after: int, seconds: float, dice: Random) -> Kind:
        self._later(after * MILLISECONDS, lambda: self._signal(signal.SIGSTOP))
        self._later(after * MILLISECONDS + seconds, lambda: self._signal(signal.SIGCONT))
        return "stall"

    def drop_responses(self, count: int) -> None:
        """Cannot be done to a process from outside; connections that are cut do it."""

    def leave(self) -> None:
        self._signal(signal.SIGTERM)

    def end(self) -> Counter[str]:
        self._signal(signal.SIGCONT)
        self._signal(signal.SIGTERM)
        try:
            how = self._process.wait().how
        except LabError as error:
            self.error, how = error, self._process.kill().how
        if how not in ("status 0", "signal 9"):
            self.error = RuntimeError(f"ended with {how}: {self._log.read_text()}")
        return Counter({"process killed": int(how == "signal 9")})

    def _signal(self, number: signal.Signals) -> None:
        if self.works:
            self._process.signal(number)

    @staticmethod
    def _later(seconds: float, strike: Callable[[], None]) -> None:
        timer = threading.Timer(seconds, strike)
        timer.daemon = True
        timer.start()
