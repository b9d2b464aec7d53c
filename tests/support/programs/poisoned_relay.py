"""A supervisor that restarts relays, which crash whenever they publish an event with the payload ``poison``.

Run it as ``python -m tests.support.programs.poisoned_relay DATABASE BROKER LEASE COUNT ROLE``. It prints ``died`` for
each crash and exits when its standard input is closed.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Collection, Sequence

from pillarbox.brokers.database.publisher import DatabasePublisher
from pillarbox.brokers.publishing import Outcome, Rejected, Withheld
from pillarbox.core.relay import crash_recovery
from pillarbox.core.relay.runner import RelayRunner
from pillarbox.core.relay.sql.store import SqlStore
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.events.message import Message
from pillarbox.support.config.retry import RetryPolicy
from tests.support.relay_intervals import settings_with_intervals


class CrashingPublisher(DatabasePublisher):
    """Kills the process when it sees the payload ``poison``. If ``harmless`` is set, it rejects the event instead."""

    harmless = False

    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        poison = [message for message in messages if message.payload == b"poison"]
        if poison and not self.harmless:
            os.kill(os.getpid(), signal.SIGKILL)
        if not poison:
            return super().publish(messages, unordered)
        keys = {message.key for message in poison}
        withheld = [Withheld("behind") if message.key in keys else None for message in messages]
        sent = iter(super().publish([message for message in messages if message.key not in keys]))
        refused = Rejected("not yet")
        return [
            refused if m in poison else outcome or next(sent) for m, outcome in zip(messages, withheld, strict=True)
        ]


def relay(database: str, broker: str, lease: float, name: str, *, harmless: bool = False) -> RelayRunner:
    """Return a relay with short intervals that uses the crashing publisher."""
    # The default window, a sixteenth of this short lease, could end before the poison event is published.
    crash_recovery.BLAME_WINDOW_FRACTION = 1.0  # type: ignore[misc]
    crashing_publisher = CrashingPublisher(broker, timeout=lease / 3)
    crashing_publisher.harmless = harmless
    settings = settings_with_intervals(
        lease=lease,
        broker_timeout=lease / 3,
        retry=RetryPolicy(base=0.05, cap=0.1, max_attempts=1_000),
        poll_max=0.1,
        due_interval=0.05,
    )
    store = SqlStore(create_own_engine(database), relay_id=name, lease=lease)
    return RelayRunner(store, crashing_publisher, settings, election=store.election)


def main(database: str, broker: str, lease: str, count: str, role: str) -> None:
    """Fork the relays, so that a restart takes only milliseconds."""
    starts = 0
    children: set[int] = set()

    def spawn() -> None:
        nonlocal starts
        starts += 1
        child = os.fork()
        if child == 0:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            instance = relay(database, broker, float(lease), f"life-{starts}")
            if role == "embedded":
                with instance.running():
                    signal.pause()
            else:
                instance.run()
            os._exit(0)
        children.add(child)

    def exit_when_stdin_closes() -> None:
        sys.stdin.read()
        for child in list(children):
            os.kill(child, signal.SIGKILL)
        os._exit(0)

    for _ in range(int(count)):
        spawn()
    threading.Thread(target=exit_when_stdin_closes, daemon=True).start()
    while True:
        child, _ = os.wait()
        children.discard(child)
        print("died", flush=True)
        spawn()


if __name__ == "__main__":
    main(*sys.argv[1:])
