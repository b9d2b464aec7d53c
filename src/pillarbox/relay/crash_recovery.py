"""After a crash: what was on its way then is sent in groups that shrink with each further crash, so that an event that
kills the relay that sends it is found, and its neighbours are delivered.

Crashes are counted by partition, and only for a partition that had something on its way. So the count grows for the
culprit's partition alone, as long as partitions with a crash behind them are worked one at a time.

Relays die for reasons of their own, too: a host that restarts, an application that crashes at its boot, memory that
ends. An event is guilty only if relays live without it and die with it. So a relay has to live for a while before it
sends a suspect alone, each time twice as long, and a death counts only if it follows soon; one that comes while nothing
was on its way clears everybody.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from pillarbox.relay.partitions import OwnedPartition
from pillarbox.relay.store import ISOLATION_THRESHOLD

GROUPS: Final = (256, 64, 16, 4, 1)
"""Events sent together after one crash, two, …"""

MAX_ALONE: Final = 3
"""So many times an event may be sent alone and take the relay with it."""

QUIET: Final = 1 / 4
"""Of a lease: how long a relay lives at least before it sends a suspect alone."""

SOON: Final = 1 / 16
"""Of a lease: a relay that dies later than so long after it sent a suspect did not die of it."""

ALONE_ENOUGH: Final = 500
"""When so many were sent alone and the relay lives, the culprit was none of them. It was in a group of at most four;
far
more than that, since parked events may come in another order."""


def group_size(crashes: int, batch: int) -> int:
    """How many events may be sent together after so many crashes in a row."""
    return batch if crashes < 1 else min(batch, GROUPS[min(crashes, len(GROUPS)) - 1])


def is_alone(crashes: int) -> bool:
    """True when each event is sent alone, and charged for it before."""
    return crashes >= ISOLATION_THRESHOLD


def is_given_up(claims: int, crashes: int) -> bool:
    """True when an event, charged so often, is not sent any more. Charges from before its partition was cleared do not
    count."""
    return min(claims, crashes - len(GROUPS) + 1) > MAX_ALONE


def quiet_for(crashes: int, lease: float) -> float:
    """Seconds that a relay lives before it works on a partition with so many crashes.

    No two are alike in a row, so that deaths at the same age (a probe that kills, a job with a limit) blame nobody.
    """
    return lease * QUIET * 2 ** min(crashes - len(GROUPS), 2) if is_alone(crashes) else 0.0


def is_cleared(sent_for: float, lease: float) -> bool:
    """True when an event that is under way for so many seconds has not killed its relay, and will not be blamed."""
    return sent_for > lease * SOON


def reason() -> str:
    """What the dead letter says."""
    return f"crash-loop: {MAX_ALONE} relays died while they sent this event alone; it stops the relay that sends it"


def suspect(owned: Iterable[OwnedPartition], now: float) -> OwnedPartition | None:
    """The one partition with a crash behind it that may be worked on, or looked at for whether anything is left."""
    waits = [one for one in owned if one.after_crash and not one.leaving]
    ready = (one for one in waits if one.quiet_until <= now or not one.seen_after_crash)
    ones = sorted(ready, key=lambda one: one.number)
    return next((one for one in ones if one.busy), next(iter(ones), None))


def end_if_through(one: OwnedPartition, first_ready: int | None, now: float) -> None:
    """Forget the crash when all that was on its way is through; while the rest waits behind a hold, it rests.

    ``first_ready``: the lowest id that is still to be sent.
    """
    if len(one.charged) < ALONE_ENOUGH:
        if (first_ready is not None and first_ready <= one.recovery_max_id) or one.holds.due(now, 1):
            return
        if any(waiting.hold.head_id <= one.recovery_max_id for waiting in one.holds.coming):
            one.resting = True
            return
    one.crashes = one.recovery_max_id = 0
    one.charged.clear()


def wake(owned: Iterable[OwnedPartition], now: float) -> None:
    """What rested behind a hold that is due now is sent in groups as small as before."""
    for one in owned:
        if one.resting and one.is_free and one.holds.due(now, 1):
            one.resting = False
