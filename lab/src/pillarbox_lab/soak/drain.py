"""After the storm: until everything has been sent, settled and applied."""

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
from pillarbox_lab.soak.members import Members
from pillarbox_lab.soak.reading import Gauge
from pillarbox_lab.soak.roles import adding, device_names, engine_for

CRASH_LOOP: Final = "crash-loop"
"""How the reason of a dead letter begins that is a suspect."""

_SUSPECTS_EVERY: Final = 5.0  # seconds between looks for them
_LOOK: Final = 0.05


def drain(
    gauge: Gauge, members: Members, shop_url: str, bound: float, show: Callable[[float], None]
) -> tuple[bool, float, int]:
    """Wait until all is sent and applied; whether it was within ``bound`` seconds, when, and how many were replayed."""
    spent, suspects = 0.0, 0

    def show_all(seconds: float) -> None:
        show(spent + seconds)

    while spent < bound:
        done, seconds = _wait(gauge, members, min(_SUSPECTS_EVERY, bound - spent), show_all)
        spent += seconds
        if done:
            return True, spent, suspects
        suspects += replay_suspects(shop_url)
    return False, spent, suspects


def close(
    gauge: Gauge,
    members: Members,
    shop_url: str,
    keys: int,
    to: Destination,
    bound: float,
    show: Callable[[float], None],
) -> bool:
    """Write one last event for each key, and wait for them: then all that the broker had before them was applied, too.

    Without them, a second copy that still lies unread in the broker would be missing from the count of what was applied
    twice.
    """
    engine = engine_for(shop_url)
    add, names = adding(engine, to), device_names(keys)
    for at in range(0, len(names), 20):
        add(names[at : at + 20])
    engine.dispose()
    return _wait(gauge, members, bound, show)[0]


def _wait(gauge: Gauge, members: Members, seconds: float, show: Callable[[float], None]) -> tuple[bool, float]:
    """Tend the processes until everything is sent and applied; whether it was within ``seconds``, and when."""
    began = time.monotonic()
    due = 0.0
    while (now := time.monotonic() - began) < seconds:
        if now >= due:
            due = now + 0.5
            show(now)
            if gauge.at_rest():
                return True, now
        members.tend(_LOOK)
    return False, seconds


def replay_suspects(shop_url: str) -> int:
    """Replay events that relays have set aside because, by chance, several were killed while they sent just these.

    That is what protects an outbox from an event that kills every relay that sends it, and to a few innocent events a
    storm of random kills looks like that. They are dead letters: kept, shown, and replayed by an operator, which is
    what happens here. Dead letters for any other reason are left alone, and are findings.

    Returns how many. Raises DatabaseUnavailableError (PB-004).
    """
    engine = relay_engine(shop_url, pool_size=1)
    try:
        return Transactions(engine).write(_replay)
    finally:
        engine.dispose()


def _replay(connection: Connection) -> int:
    found = list_dead_letters(connection, limit=500)
    suspects = [one.event_id for one in found if one.state == "DEAD" and one.error.startswith(CRASH_LOOP)]
    if not suspects:
        return 0
    reason = "its relays were killed at random, not by this event"
    return replay(connection, suspects, by="pillarbox lab soak", reason=reason)
