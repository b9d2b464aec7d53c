"""Decides which of an outbox's embedded relays are active.

An *embedded* relay runs in an application's process, and a *standalone* relay has its own process. Usually only the
oldest embedded relay is active, and only while no standalone relay runs. The others are on *standby*.

Each relay computes the result from the same rows. The election only saves resources: if two relays disagree for a
moment, the leases still give each partition a single owner.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Literal, NamedTuple, Protocol

Role = Literal["standalone", "embedded", "standby"]

MAX_ACTIVE: Final = 2
"""If the active relay cannot reach the broker, one more relay tries, because only one host may be affected.

If the second relay succeeds, the first one steps down.
"""


class Candidate(NamedTuple):
    """A running relay."""

    relay_id: str
    role: Role
    wants_partitions: bool = True
    state: str | None = None
    has_published: bool = False  # The broker has confirmed an event since the relay became active.

    @property
    def refuses_to_publish(self) -> bool:
        """True if the relay has found that its broker or its source differs from the outbox's."""
        return self.role != "standby" and not self.wants_partitions


def elect(candidates: Sequence[Candidate]) -> set[str]:
    """Return the IDs of the embedded relays that should be active. ``candidates`` starts with the oldest relay.

    >>> elect([Candidate("a", "embedded"), Candidate("b", "standby")])
    {'a'}
    """
    usable = [relay for relay in candidates if not relay.refuses_to_publish]
    if any(relay.role == "standalone" and relay.state != "broker-outage" for relay in usable):
        return set()
    # One of the relays that refuse to publish stays active, to report the problem and to notice when it is solved.
    elected = [relay for relay in candidates if relay.role == "embedded" and relay.refuses_to_publish][-1:]
    oldest = [relay for relay in usable if relay.role != "standalone"][:MAX_ACTIVE]
    if oldest and oldest[0].state != "broker-outage":
        elected.append(oldest[0])
    else:
        elected += [relay for relay in oldest if relay.state == "working" and relay.has_published] or oldest
    return {relay.relay_id for relay in elected}


class Election(Protocol):
    """One embedded relay's part in the election."""

    def stand_by(self) -> float | None:
        """Stay registered as a standby. Return the seconds until the next call, or None if the relay is elected.

        Raises:
            DatabaseError: It is safe to repeat the call.
        """

    def should_step_down(self, *, has_published: bool) -> bool:
        """Return True if the active relay is no longer elected. Called on the heartbeat thread."""

    def leave(self) -> None:
        """Deregister and close the connection. The relay may call `stand_by` again afterwards."""
