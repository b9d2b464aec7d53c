"""Relays that run as threads of the test process, each with its own fault injector."""

import threading
from collections import Counter
from collections.abc import Callable
from functools import partial
from random import Random

from pillarbox.core.relay.runner import RelayRunner
from pillarbox.core.relay.sql.wakeup import CommitWatcher
from pillarbox.core.relay.store import CrashDetector
from pillarbox.support.config.relay import RelaySettings
from pillarbox.support.process.clock import SystemClock
from tests.support.rounds.broker import Broker, FaultyPublisher, create_applications, random_fault_rates
from tests.support.rounds.faults import FaultInjector, FaultyStore, SuspendedClock
from tests.support.rounds.harnesses import Harness
from tests.support.rounds.rounds import FaultKind


class KillableDetector:
    """A crash detector that a simulated crash can stop from another thread, even while the relay is starting it."""

    def __init__(self, detector: CrashDetector) -> None:
        self._detector = detector
        self._lock = threading.Lock()
        self._is_stopped = False

    def start(self, on_relays_changed: Callable[[], None], renew_now: Callable[[], None]) -> None:
        with self._lock:
            if not self._is_stopped:
                self._detector.start(on_relays_changed, renew_now)

    def stop(self) -> None:
        with self._lock:
            self._is_stopped = True
            self._detector.stop()


class ThreadRelay:
    """A relay in a thread. Implements RunningRelay."""

    def __init__(self, harness: Harness, broker: Broker, random: Random, name: str, settings: RelaySettings) -> None:
        self.name = name
        self._injector = FaultInjector(name)
        self._suspends = random.random() < 0.5
        publisher = FaultyPublisher(broker, self._injector, random_fault_rates(random), random)
        real_store = harness.store(name, settings.lease)
        store = FaultyStore(real_store, self._injector)
        clock = SuspendedClock(self._injector) if self._suspends else SystemClock()
        detector = getattr(real_store, "crash_detector", None)
        if detector is not None:
            detector = KillableDetector(detector)
            self._injector.on_death = detector.stop  # The connections of a killed process close.
        engine = harness.get_engine(real_store)
        create_watcher = None if engine is None else partial(CommitWatcher, engine)
        self._relay = RelayRunner(
            store,
            publisher,
            settings,
            clock=clock,
            create_watcher=create_watcher,
            crash_detector=detector,
            applications=create_applications(broker, self._injector, random),
        )
        self._raised: BaseException | None = None
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    @property
    def error(self) -> BaseException | None:
        """Return the error that the relay raised, unless it was caused by a simulated crash."""
        return None if self._injector.dead else self._raised

    @property
    def is_running(self) -> bool:
        return not self._injector.dead and self._thread.is_alive()

    def kill(self, after: int) -> None:
        self._injector.die_after(after)

    def sleep(self, after: int, seconds: float, rng: Random) -> FaultKind:
        at = rng.choice((None, "read", "read_parked"))  # a pause before a read is the most dangerous
        self._injector.sleep_after(after if at is None else after // 10, seconds, at)
        return "suspend" if self._suspends else "stall"

    def drop_responses(self, count: int) -> None:
        self._injector.drop_responses(count)

    def leave(self) -> None:
        self._relay.stop()

    def end(self) -> Counter[str]:
        self._relay.stop()
        self._thread.join(20)
        if self._thread.is_alive():
            self._raised = self._raised or TimeoutError("the relay did not stop")
        stats = self._relay.stats
        return Counter(
            {
                "takeover seen as crash": stats.crashes_seen,
                "partition lost": stats.revoked,
                "event found below the watermark": stats.stragglers,
            }
        )

    def _run(self) -> None:
        try:
            self._relay.run()
        except BaseException as error:  # noqa: BLE001 - the round reports every error
            self._raised = error
