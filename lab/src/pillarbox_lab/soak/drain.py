"""Wait until all events have been published, settled and applied, after the faults have ended."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

from sqlalchemy import Connection

from pillarbox.db.engines import relay_engine
from pillarbox.db.transactions import Transactions
from pillarbox.events.destination import Destination
from pillarbox.ops.dead_letters import list_dead_letters
from pillarbox.ops.sql.repair import replay
from pillarbox_lab.soak.queries import ProgressMonitor
from pillarbox_lab.soak.roles import application_engine, device_names, transaction_writer
from pillarbox_lab.soak.supervisor import Supervisor

CRASH_LOOP: Final = "crash-loop"
"""The prefix of the error of a dead letter that a relay suspects of being a poison event."""

_REPLAY_INTERVAL: Final = 5.0  # seconds
_POLL_INTERVAL: Final = 0.05


def drain(
    monitor: ProgressMonitor,
    supervisor: Supervisor,
    shop_url: str,
    timeout: float,
    on_progress: Callable[[float], None],
) -> tuple[bool, float, int]:
    """Wait up to ``timeout`` seconds until all events are published and applied, replaying suspects meanwhile.

    Returns:
        Whether the outbox drained in time, the seconds spent waiting, and the number of replayed events.
    """
    elapsed, replayed = 0.0, 0

    def report_total(seconds: float) -> None:
        on_progress(elapsed + seconds)

    while elapsed < timeout:
        done, seconds = _wait_until_drained(monitor, supervisor, min(_REPLAY_INTERVAL, timeout - elapsed), report_total)
        elapsed += seconds
        if done:
            return True, elapsed, replayed
        replayed += replay_suspects(shop_url)
    return False, elapsed, replayed


def drain_final_events(
    monitor: ProgressMonitor,
    supervisor: Supervisor,
    shop_url: str,
    keys: int,
    to: Destination,
    timeout: float,
    on_progress: Callable[[float], None],
) -> bool:
    """Write one final event per key, and return whether all of them were applied within ``timeout`` seconds.

    Once these events are applied, the consumers have also handled every earlier record. Otherwise, a duplicate that is
    still unread in the broker could hide an event that would be applied twice.
    """
    engine = application_engine(shop_url)
    add, names = transaction_writer(engine, to), device_names(keys)
    for start in range(0, len(names), 20):
        add(names[start : start + 20])
    engine.dispose()
    return _wait_until_drained(monitor, supervisor, timeout, on_progress)[0]


def _wait_until_drained(
    monitor: ProgressMonitor, supervisor: Supervisor, seconds: float, on_progress: Callable[[float], None]
) -> tuple[bool, float]:
    """Keep the processes running until the outbox has drained. Return whether it did, and the seconds spent."""
    started = time.monotonic()
    next_check = 0.0
    while (now := time.monotonic() - started) < seconds:
        if now >= next_check:
            next_check = now + 0.5
            on_progress(now)
            if monitor.is_drained():
                return True, now
        supervisor.poll(_POLL_INTERVAL)
    return False, seconds


def replay_suspects(shop_url: str) -> int:
    """Replay the events that relays mistook for poison events, and return their number.

    A relay dead-letters an event when several relays have crashed while publishing only that event. Random kills
    occasionally produce the same pattern for a harmless event. An operator would replay such an event, and so does this
    function. Other dead letters are not replayed and become findings.

    Raises:
        DatabaseUnavailableError: The database is unreachable (PB-004).
    """
    engine = relay_engine(shop_url, pool_size=1)
    try:
        return Transactions(engine).write(_replay)
    finally:
        engine.dispose()


def _replay(connection: Connection) -> int:
    dead_letters = list_dead_letters(connection, limit=500)
    suspects = [
        letter.event_id for letter in dead_letters if letter.state == "DEAD" and letter.error.startswith(CRASH_LOOP)
    ]
    if not suspects:
        return 0
    reason = "the soak test killed the relays; this event did not crash them"
    return replay(connection, suspects, by="pillarbox lab soak", reason=reason)
