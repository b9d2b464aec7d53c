"""A round: a short run of writers, relays and random faults, followed by a check of the invariants.

The seed determines every random choice, but not the interleaving of threads.
"""

import time
import traceback
from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Literal, NamedTuple, Protocol

from pillarbox.support.config.relay import RelaySettings
from pillarbox.support.config.retry import RetryPolicy
from tests.support.relay_intervals import settings_with_intervals
from tests.support.rounds.broker import Broker
from tests.support.rounds.checks import check_inbox_effects, find_unfinished, find_violations
from tests.support.rounds.harnesses import Harness, SqlHarness
from tests.support.rounds.writers import Writer

TIMEOUT = 40.0

FaultKind = Literal["kill", "stall", "suspend", "lost responses", "cut", "revoke", "stop", "join", "replay"]
FAULT_KINDS: tuple[FaultKind, ...] = (
    "kill",
    "kill",
    "stall",
    "stall",
    "suspend",
    "lost responses",
    "cut",
    "revoke",
    "stop",
    "join",
    "replay",
)


class RoundResult(NamedTuple):
    """The violations, counts and history of a round."""

    seed: int
    violations: list[str]
    faults: Counter[str]
    events: int
    arrivals: int
    history: list[str]
    seconds: float


class RunningRelay(Protocol):
    """A running relay, either a thread or a process. Faults take effect after ``after`` more boundaries."""

    name: str
    error: BaseException | None

    @property
    def is_running(self) -> bool:
        """Return True unless the relay has crashed or stopped."""
        ...

    def kill(self, after: int) -> None:
        """Crash the relay, as SIGKILL does."""
        ...

    def sleep(self, after: int, seconds: float, rng: Random) -> FaultKind:
        """Pause the relay, as SIGSTOP and SIGCONT do, and return the kind of pause."""
        ...

    def drop_responses(self, count: int) -> None:
        """Drop the database's responses to the next ``count`` commits."""
        ...

    def leave(self) -> None:
        """Ask the relay to stop, as SIGTERM does."""
        ...

    def end(self) -> Counter[str]:
        """Stop the relay, wait for it to exit, and return its fault counts. This also works after a crash."""
        ...


RelayFactory = Callable[[Harness, Broker, Random, str, RelaySettings], RunningRelay]


class Round:
    """A single round. Do not reuse an instance."""

    def __init__(self, harness: Harness, seed: int, broker: Broker, start_relay: RelayFactory) -> None:
        self._harness = harness
        self._seed = seed
        self._random = Random(seed)
        self._broker = broker
        self._start_relay = start_relay
        self._active_relays: list[RunningRelay] = []
        self._all_relays: list[RunningRelay] = []
        self._faults: Counter[str] = Counter()
        self._history: list[str] = []
        self._started_at = time.monotonic()
        self._keep_order = self._random.random() >= 0.2
        slow_retries = self._random.random() < 0.3  # retries wait long enough for a paused relay to resume
        self._settings = settings_with_intervals(
            lease=harness.lease,
            broker_timeout=harness.lease / 2.5,
            batch=self._random.choice((1, 3, 10, 50)),
            retry=RetryPolicy(base=0.5, cap=0.5, max_attempts=6, jitter=False)
            if slow_retries
            else RetryPolicy(base=0.01, cap=0.05, max_attempts=self._random.choice((2, 6))),
            poll_max=0.05,
            due_interval=0.02,
            probe_interval=0.05,
            keep_order=self._keep_order,
        )

    def run(self) -> RoundResult:
        """Run the round and return its result."""
        rng = self._random
        self._log(f"{self._settings}")
        for _ in range(rng.randint(1, 3)):
            self._add_relay()
        keys = rng.choice((1, 2, 3, 3, 6))
        task_share = rng.choice((0.0, 0.05, 0.5))
        writer_count = rng.randint(2, 3)
        writers = [
            Writer(self._harness, Random(rng.random()), keys, task_share, self._log) for _ in range(writer_count)
        ]
        threads = [writer.start(rng.randint(3, 7)) for writer in writers]
        for _ in range(rng.randint(1, 4)):
            time.sleep(rng.random() * 0.25)
            self._inject_fault(rng.choice(FAULT_KINDS))
        for thread in threads:
            thread.join(60)
        self._faults["late commit"] += sum(writer.late for writer in writers)
        self._faults["rolled back event"] += sum(len(writer.rolled_back) for writer in writers)
        self._faults["writer cut off"] += sum(writer.lost for writer in writers)
        self._log("all events are written")
        self._stop_faults()
        violations = self._wait_until_finished()
        self._log("all events are processed")
        for relay in self._all_relays:
            self._faults.update(relay.end())
            if relay.error is not None:
                violations.append(f"relay {relay.name} raised " + "".join(traceback.format_exception(relay.error)))
        self._log("all relays ended")
        return self._check_invariants(violations, {event_id for writer in writers for event_id in writer.rolled_back})

    # Faults -------------------------------------------------------------------------------------------------------

    def _inject_fault(self, kind: FaultKind) -> None:
        rng = self._random
        victim = rng.choice(self._active_relays)
        boundaries = int(rng.expovariate(1 / 25))
        self._log(f"{kind} {victim.name} (after {boundaries})")
        if kind == "kill":
            victim.kill(boundaries)
            self._replace(victim)
        elif kind in ("stall", "suspend"):
            kind = victim.sleep(boundaries, self._settings.lease * (1.2 + rng.random()), rng)
        elif kind == "lost responses":
            victim.drop_responses(rng.randint(1, 6))
        elif kind == "cut":
            self._harness.cut()
        elif kind == "revoke":
            self._harness.revoke(victim.name)
        elif kind == "stop":
            self._active_relays.remove(victim)
            victim.leave()
            self._replace(victim)
        elif kind == "join" and len(self._active_relays) < 4:
            self._add_relay()
        elif kind == "replay":
            self._harness.replay_dead()
        self._faults[kind] += 1

    def _replace(self, victim: RunningRelay) -> None:
        if victim in self._active_relays and len(self._active_relays) > 1:
            self._active_relays.remove(victim)
        if self._random.random() < 0.7 or not [relay for relay in self._active_relays if relay is not victim]:
            self._add_relay()

    def _add_relay(self) -> None:
        name = f"r{self._seed}-{len(self._all_relays)}"
        relay = self._start_relay(self._harness, self._broker, Random(self._random.random()), name, self._settings)
        self._active_relays.append(relay)
        self._all_relays.append(relay)
        self._log(f"{name} joins")

    def _stop_faults(self) -> None:
        self._broker.stop_faults()
        if self._random.random() < 0.5:
            self._log(f"replayed {self._harness.replay_dead()}")
        if not any(relay.is_running for relay in self._all_relays):
            self._add_relay()

    # Final checks -------------------------------------------------------------------------------------------------

    def _wait_until_finished(self) -> list[str]:
        deadline, fewest = 0.0, float("inf")
        while remaining := find_unfinished(self._harness.rows()):
            if len(remaining) < fewest:  # extend the deadline while there is progress
                deadline, fewest = time.monotonic() + TIMEOUT, len(remaining)
            if time.monotonic() > deadline:
                return [f"not done after {TIMEOUT} s: {item}" for item in remaining]
            if not any(relay.is_running for relay in self._all_relays):
                self._add_relay()  # a delayed fault crashed the last relay
            time.sleep(0.1)
        return []

    def _check_invariants(self, violations: list[str], rolled_back: set[str]) -> RoundResult:
        rows, arrivals = self._harness.rows(), self._broker.arrivals
        violations += find_violations(rows, self._broker, rolled_back, keep_order=self._keep_order)
        if isinstance(self._harness, SqlHarness):
            violations += check_inbox_effects(self._harness.engine, arrivals, self._random)
        row_ids = {messages[0].event_id: number for number, messages in rows.events.items()}
        for arrival in arrivals:
            delivery = (arrival.message.destination, arrival.message.key, row_ids.get(arrival.message.event_id))
            self._history.append(f"arrived {delivery} by {arrival.relay}, offset {arrival.offset}")
        self._history += [f"{key}: {state}, {rows.errors[key]}" for key, state in sorted(rows.parked.items())]
        self._faults.update(self._broker.faults)
        return RoundResult(
            self._seed,
            violations,
            self._faults,
            len(rows.events),
            len(arrivals),
            self._history,
            time.monotonic() - self._started_at,
        )

    def _log(self, entry: str) -> None:
        self._history.append(f"{time.monotonic() - self._started_at:.3f} {entry}")
