"""*Drain* the outbox after a soak test's faults: wait until all events are published, recorded as sent and applied.

A *suspect* is an event that a relay dead-lettered because it seemed to crash the relays. In a soak test, the real cause
of those crashes is the lab, so the suspects are replayed. `shop_url` is the URL of the database with the outbox.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final, NamedTuple

from sqlalchemy import Connection

from pillarbox.core.relay.sql.repair.changes import replay
from pillarbox.core.relay.sql.repair.failures import FailureFilter, iter_failed_rows
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.connections.transactions import Transactions
from pillarbox.events.destination import Destination
from pillarbox_lab.soak.queries import ProgressMonitor
from pillarbox_lab.soak.roles import create_application_engine, device_names, make_transaction_writer
from pillarbox_lab.soak.supervisor import Supervisor

"""The prefix of the error of a dead letter that a relay suspects of being a poison event."""

_REPLAY_INTERVAL: Final = 5.0  # seconds
_POLL_INTERVAL: Final = 0.05  # seconds between two calls to the supervisor, which keeps the processes running
_CHECK_INTERVAL: Final = 0.5  # seconds between two queries of the backlog
_FINAL_EVENTS_PER_TRANSACTION: Final = 20


class DrainResult(NamedTuple):
    """Whether the outbox drained in time, how long the wait took, and how many suspects were replayed."""

    drained: bool
    seconds: float
    replayed: int


def drain(
    monitor: ProgressMonitor,
    supervisor: Supervisor,
    shop_url: str,
    timeout: float,
    on_progress: Callable[[float], None],
) -> DrainResult:
    """Wait up to ``timeout`` seconds until all events are published and applied, replaying suspects meanwhile."""
    elapsed = 0.0
    replayed = 0

    def report_total(seconds: float) -> None:
        on_progress(elapsed + seconds)

    while elapsed < timeout:
        done, seconds = _wait_until_drained(monitor, supervisor, min(_REPLAY_INTERVAL, timeout - elapsed), report_total)
        elapsed += seconds
        if done:
            return DrainResult(drained=True, seconds=elapsed, replayed=replayed)
        replayed += replay_suspects(shop_url)

    return DrainResult(drained=False, seconds=elapsed, replayed=replayed)


def drain_final_events(
    monitor: ProgressMonitor,
    supervisor: Supervisor,
    shop_url: str,
    key_count: int,
    destination: Destination,
    timeout: float,
    on_progress: Callable[[float], None],
) -> bool:
    """Write one final event per key, and return whether all of them were applied within ``timeout`` seconds.

    Each key is a device's name. A key's events are consumed in order, so once its final event is applied, its earlier
    messages have been handled too. Without this step, the test could end before a consumer reads a duplicate, and so
    miss that the consumer would apply the event twice.
    """
    engine = create_application_engine(shop_url)
    write_alarms = make_transaction_writer(engine, destination)
    devices = device_names(key_count)
    for start in range(0, len(devices), _FINAL_EVENTS_PER_TRANSACTION):
        write_alarms(devices[start : start + _FINAL_EVENTS_PER_TRANSACTION])
    engine.dispose()
    drained, _ = _wait_until_drained(monitor, supervisor, timeout, on_progress)
    return drained


def _wait_until_drained(
    monitor: ProgressMonitor, supervisor: Supervisor, timeout: float, on_progress: Callable[[float], None]
) -> tuple[bool, float]:
    """Keep the processes running until the outbox has drained. Return whether it did, and the seconds spent."""
    started = time.monotonic()
    next_check = 0.0
    while (elapsed := time.monotonic() - started) < timeout:
        if elapsed >= next_check:
            next_check = elapsed + _CHECK_INTERVAL
            on_progress(elapsed)
            if monitor.is_drained():
                return True, elapsed
        supervisor.poll(_POLL_INTERVAL)

    return False, timeout


def replay_suspects(shop_url: str) -> int:
    """Replay the events that relays mistook for poison events, and return their number.

    A relay dead-letters an event when several relays have crashed while publishing only that event. Random kills
    occasionally produce the same pattern for a harmless event. An operator would replay such an event, and so does this
    function. Other dead letters are not replayed, so they fail the test.

    Raises:
        DatabaseUnavailableError: The database is unreachable (PB-004).
    """
    engine = create_own_engine(shop_url, pool_size=1)
    try:
        return Transactions(engine).write(_find_and_replay_suspects)
    finally:
        engine.dispose()


def _find_and_replay_suspects(connection: Connection) -> int:
    dead_letters = iter_failed_rows(connection, FailureFilter(state="DEAD"))
    suspects = [letter.name for letter in dead_letters if letter.cause == "crash-loop"]
    if not suspects:
        return 0
    reason = "the soak test killed the relays; this event did not crash them"
    return replay(connection, suspects, by="pillarbox lab soak", reason=reason)
