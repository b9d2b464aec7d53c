"""When a consumer counts as alive, and when as ready."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import Final, NamedTuple

from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.events.cloudevents import to_plain
from pillarbox.events.message import OCCURRED_AT
from pillarbox.relay.health import Health

# A single worker runs handlers in the loop itself, so both are far longer than a relay's.
SLOW: Final = 60.0
DEAD: Final = 300.0


class Vitals(NamedTuple):
    """What a consumer knows of itself. ``moved_ago``: seconds since its loop went round; None while it opens."""

    moved_ago: float | None
    waits_for: Sequence[str]
    in_hand: Sequence[IncomingMessage] = ()


def judge(vitals: Vitals, now: datetime, *, running: bool, paused: bool, handler_timeout: float | None) -> Health:
    """A server that is away makes it unready, never dead. A pause is somebody's wish, and neither.

    >>> judge(Vitals(301.0, []), datetime.now(), running=True, paused=False, handler_timeout=None)[:3]
    (False, False, ('the loop has not moved for 301 s',))
    """
    moved_ago, allowed = vitals.moved_ago or 0.0, 2 * (handler_timeout or 0.0)
    problems = [reason for reason in vitals.waits_for if reason]
    if not running:
        problems = ["the consumer does not run"]
    elif vitals.moved_ago is None and not problems:
        problems = ["the consumer has only begun"]
    elif moved_ago > max(SLOW, allowed):
        problems.append(f"the loop has not moved for {moved_ago:.0f} s")
    behind = max([0.0, *(_age(one, now) for one in vitals.in_hand)])
    details = {"paused": paused, "buffered": len(vitals.in_hand), "lag_seconds": behind}
    return Health(running and moved_ago <= max(DEAD, allowed), not problems, tuple(problems), details)


def _age(incoming: IncomingMessage, now: datetime) -> float:
    try:
        return (now - datetime.fromisoformat(to_plain(incoming.headers)[OCCURRED_AT])).total_seconds()
    except (KeyError, ValueError, TypeError):  # no event; the processor says so
        return 0.0
