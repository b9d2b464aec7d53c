"""What a relay writes down for operators. Delivery never depends on it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple, Protocol

from pillarbox.relay.store import DeliveryKey


class RelayState(NamedTuple):
    """What a relay is doing. ``reason``: the server's own words. ``refused``: by the database."""

    name: Literal["working", "broker-outage", "database-outage", "refused", "stalled", "wrong-broker"]
    reason: str = ""


class Attempt(NamedTuple):
    """A send that was charged or got no answer."""

    key: DeliveryKey
    outcome: Literal["rejected", "unknown"]
    error: str


class Journal(Protocol):
    """Called on the thread that renews the leases. Each returns whether it is written, and raises nothing."""

    def state(self, state: RelayState) -> bool:
        """Called every second; costs a statement only when something has changed."""
        ...

    def attempts(self, attempts: Sequence[tuple[Attempt, float]]) -> bool:
        """Each with its age in seconds."""
        ...

    def counts(self, sent: Mapping[str, int], dead: Mapping[str, int]) -> bool:
        """Add deliveries, by destination, to this minute."""
        ...

    def survey(self) -> bool:
        """What one relay does for all: note what waits, look for orphans, remove what is old. Called every second."""
        ...
