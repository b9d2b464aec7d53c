"""The relay's liveness and readiness checks, and its counters."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from typing import Final, NamedTuple

from pillarbox.support.process.clock import Clock
from pillarbox.support.process.health import Health

NOT_READY_AFTER: Final = 5.0
"""Seconds without a loop iteration after which the relay is not ready. The usual cause is a slow server."""

NOT_LIVE_AFTER: Final = 60.0
"""Seconds without a loop iteration after which the relay is not live. If the lease is longer, its duration applies.

Every call to a server has a shorter timeout, so a slow server alone cannot fail the liveness check.
"""


class HealthInputs(NamedTuple):
    running: bool
    last_iteration_age: float | None  # In seconds. None before the first iteration of the loop.
    database_reachable: bool
    broker_reachable: bool
    owned: int | None = None  # The number of partitions that the relay owns, if known.
    fair_share: int | None = None  # The number of partitions that it should own, if known.


def evaluate_health(inputs: HealthInputs, timeout: float, details: Mapping[str, object] | None = None) -> Health:
    """Decide whether a relay is live and ready.

    A relay is live if its loop has iterated within ``timeout`` seconds. An unavailable broker or database does not
    affect liveness, because a restart would not help.

    A relay is ready if its loop has iterated recently, it reaches both servers, and it owns partitions. A standby
    relay, which is not expected to own partitions, is also ready, so that a rolling update does not wait for it.

    >>> evaluate_health(HealthInputs(True, 0.1, True, False), timeout=60).problems
    ('the broker is unreachable',)
    """
    age = inputs.last_iteration_age or 0.0
    checks = {
        "the relay is not running": not inputs.running,
        f"the loop has made no progress for {age:.0f} s": inputs.running and age > NOT_READY_AFTER,
        "the relay is starting": inputs.running and inputs.last_iteration_age is None,
        "the database is unreachable": not inputs.database_reachable,
        "the broker is unreachable": not inputs.broker_reachable,
        "the relay does not own a partition yet": inputs.owned == 0 and inputs.fair_share != 0,
    }
    problems = tuple(problem for problem, applies in checks.items() if applies)
    return Health(inputs.running and age <= timeout, not problems, problems, details or {})


class LivenessTracker:
    """Records when the relay's loop last iterated. The relay is not live after ``timeout`` seconds without progress.

    Any thread may read the tracker without a lock, because every update is a single assignment.
    """

    def __init__(self, timeout: float, clock: Clock) -> None:
        self._timeout = timeout
        self._clock = clock
        self._running = False
        self._iterated_at: float | None = None
        self._database_reachable = True

    @contextmanager
    def running(self) -> Iterator[None]:
        self._running = True
        try:
            yield
        finally:
            self._running = False

    def is_stalled(self, seconds: float) -> bool:
        """Return True if the loop has not iterated in the last ``seconds``, or has not started."""
        return self._iterated_at is None or self._clock.monotonic() - self._iterated_at > seconds

    def record_iteration(self, *, database_reachable: bool = True) -> None:
        self._database_reachable = database_reachable
        self._iterated_at = self._clock.monotonic()

    def expect_sleep(self, seconds: float) -> None:
        """Record that the loop is about to sleep, so that the pause does not count as a stall."""
        if self._iterated_at is not None:
            self._iterated_at = self._clock.monotonic() + seconds

    def health(
        self,
        *,
        broker_reachable: bool,
        owned: int | None = None,
        fair_share: int | None = None,
        details: Mapping[str, object] | None = None,
    ) -> Health:
        """Return the current health. The relay owns ``owned`` partitions, and should own ``fair_share``."""
        age = None if self._iterated_at is None else max(0.0, self._clock.monotonic() - self._iterated_at)
        inputs = HealthInputs(self._running, age, self._database_reachable, broker_reachable, owned, fair_share)
        common_details = {
            "database_reachable": self._database_reachable,
            "broker_reachable": broker_reachable,
            "moved_seconds_ago": None if age is None else round(age, 3),  # The time since the last loop iteration.
        }
        if owned is not None:
            common_details |= {"partitions_owned": owned, "partitions_entitled": fair_share}
        return evaluate_health(inputs, self._timeout, common_details | dict(details or {}))


@dataclass(slots=True)
class RelayStats:
    """Counts what a relay has done since it started. The counters are safe to read from any thread.

    Attributes:
        claimed: Deliveries passed to the publisher.
        sent: Deliveries that the broker confirmed and the relay recorded as sent.
        retried: Deliveries scheduled for a retry.
        dead: Deliveries that became dead letters.
        unknown: Deliveries that were published, but that the broker neither confirmed nor rejected.
        lost: Outcomes that were not recorded because another relay had taken over the partition.
        unrecorded: Outcomes that could not be recorded before the lease ended. These events are published again.
        came_due: How often retries or scheduled events of a partition became due and were queued. Events that were
            queued together count as one.
        outages: Outages of the broker or of a destination.
        database_errors: Database calls that failed.
        restarts: Restarts of the loop after an error.
        renewed: Lease renewals.
        held: Deliveries that had to wait for a failed event with the same key, or for an unavailable destination.
        skipped: Failed deliveries that did not block later events because ``on_failure`` is ``"skip"``.
        vanished: Deliveries whose row another program deleted while the relay held the lease, before the relay could
            record the outcome.
        stragglers: How often an unsent row was found below the low watermark, the row ID where reads normally start.
        partitions: The number of partitions that the relay owns now.
        acquired: Partitions acquired.
        released: Partitions released.
        partitions_lost: Partitions lost to another relay.
        crashes_seen: Partitions taken over from a relay that crashed with events in flight.
        pruned: Old events that this relay has deleted.

    Example:
        relay.run(until_empty=True)
        print(relay.stats.sent)
    """

    claimed: int = 0
    sent: int = 0
    retried: int = 0
    dead: int = 0
    unknown: int = 0
    lost: int = 0
    unrecorded: int = 0
    came_due: int = 0
    outages: int = 0
    database_errors: int = 0
    restarts: int = 0
    renewed: int = 0
    held: int = 0
    skipped: int = 0
    vanished: int = 0
    stragglers: int = 0
    partitions: int = 0
    acquired: int = 0
    released: int = 0
    partitions_lost: int = 0
    crashes_seen: int = 0
    pruned: int = 0

    def as_dict(self) -> dict[str, int]:
        """Copy the counters.

        Returns:
            Each counter's value by name.
        """
        return asdict(self)
