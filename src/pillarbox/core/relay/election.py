"""Decides which of an outbox's embedded relays are active.

An *embedded* relay runs in an application's process, and a *standalone* relay has its own process. Usually only one
embedded relay is active, and only while no standalone relay runs. The others are on *standby*, and the oldest is next.

If the active relay fails to publish, a second relay tries, preferably on another host. If the second relay succeeds,
the first one steps down. A relay that steps down becomes the youngest standby.

Each relay computes the result from the same rows. The election only saves resources: if two relays disagree for a
moment, the leases still give each partition a single owner.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple, Protocol

Role = Literal["standalone", "embedded", "standby"]


class Candidate(NamedTuple):
    """A running relay."""

    relay_id: str
    role: Role
    wants_partitions: bool = True
    state: str | None = None
    has_published: bool = False  # The broker has confirmed an event since the relay became active.
    host: str = ""

    @property
    def is_failing(self) -> bool:
        """True if the relay cannot reach the broker, or if its database account lacks a privilege."""
        return self.state in ("broker-outage", "refused")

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
    if any(relay.role == "standalone" and not relay.is_failing for relay in usable):
        return set()
    # One of the relays that refuse to publish stays active, to report the problem and to notice when it is solved.
    elected = [relay for relay in candidates if relay.role == "embedded" and relay.refuses_to_publish][-1:]
    in_line = [relay for role in ("embedded", "standby") for relay in usable if relay.role == role]
    if in_line and in_line[0].is_failing:
        first, *others = in_line
        publishing = [relay for relay in others if relay.state == "working" and relay.has_published]
        others.sort(key=lambda relay: relay.host == first.host)
        elected += publishing[:1] or [first, *others[:1]]
    else:
        elected += in_line[:1]
    return {relay.relay_id for relay in elected}


def blocks_another_host(relay: Candidate, candidates: Sequence[Candidate]) -> bool:
    """Return True if ``relay`` is the second active relay that fails, while a standby on a third host could try."""
    failing = [other for other in candidates if other.role == "embedded" and other.is_failing]
    standby_hosts = {other.host for other in candidates if other.role == "standby"}
    return relay in failing[1:] and bool(standby_hosts - {other.host for other in failing})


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
