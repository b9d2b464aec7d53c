"""Relays that run as processes and receive real SIGKILL, SIGSTOP and SIGTERM signals."""

import signal
import threading
from collections import Counter
from collections.abc import Callable
from random import Random
from typing import cast

from pillarbox.support.config.relay import RelaySettings
from pillarbox_lab.errors import LabError
from pillarbox_lab.processes.launcher import Launcher, modules_to_preload
from tests.support.relay_intervals import INTERVALS
from tests.support.rounds import child
from tests.support.rounds.broker import Broker
from tests.support.rounds.file_broker import FileBroker
from tests.support.rounds.harnesses import Harness, SqlHarness
from tests.support.rounds.rounds import FaultKind

SECONDS_PER_BOUNDARY = 0.008  # converts the boundary counts of threaded relays to a delay


def launcher_for(harness: SqlHarness) -> Launcher:
    """Return a launcher that preloads all modules that a relay imports."""
    return Launcher(child.__name__, modules_to_preload(harness.url, None))


class ProcessRelay:
    """A relay in its own process. Implements RunningRelay."""

    def __init__(
        self, launcher: Launcher, harness: Harness, broker: Broker, random: Random, name: str, settings: RelaySettings
    ) -> None:
        self.name = name
        self.error: BaseException | None = None
        task = {
            "relay": name,
            "url": cast("SqlHarness", harness).url,
            "path": str(cast("FileBroker", broker).path),
            "seed": random.random(),
            "settings": settings.model_dump() | {name: getattr(settings, name) for name in INTERVALS},
            "timing": {name: getattr(module, name) for name, module in child.TIMING_CONSTANTS.items()},
        }
        self._log = launcher.log_path_for(name)
        self._process = launcher.start("relay", task, log=self._log)
        self._process.run_to("up", timeout=60)

    @property
    def is_running(self) -> bool:
        return not self._process.has_exited

    def kill(self, after: int) -> None:
        self._later(after * SECONDS_PER_BOUNDARY, lambda: self._signal(signal.SIGKILL))

    def sleep(self, after: int, seconds: float, rng: Random) -> FaultKind:
        self._later(after * SECONDS_PER_BOUNDARY, lambda: self._signal(signal.SIGSTOP))
        self._later(after * SECONDS_PER_BOUNDARY + seconds, lambda: self._signal(signal.SIGCONT))
        return "stall"

    def drop_responses(self, count: int) -> None:
        """Do nothing. For a process, only a terminated connection can lose a response."""

    def leave(self) -> None:
        self._signal(signal.SIGTERM)

    def end(self) -> Counter[str]:
        self._signal(signal.SIGCONT)
        self._signal(signal.SIGTERM)
        try:
            cause = self._process.wait().cause
        except LabError as error:
            self.error, cause = error, self._process.kill().cause
        if cause not in ("status 0", "signal 9"):
            self.error = RuntimeError(f"ended with {cause}: {self._log.read_text()}")
        return Counter({"process killed": int(cause == "signal 9")})

    def _signal(self, number: signal.Signals) -> None:
        if self.is_running:
            self._process.signal(number)

    @staticmethod
    def _later(seconds: float, action: Callable[[], None]) -> None:
        timer = threading.Timer(seconds, action)
        timer.daemon = True
        timer.start()
