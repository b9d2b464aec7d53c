"""Reading what a broker keeps, outside any group: nothing is acknowledged, and no consumer notices."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from typing import NamedTuple, Protocol

from pillarbox.events.destination import Destination


class Stored(NamedTuple):
    """One record. ``event_id`` is empty for a foreign one; ``at`` is seconds since 1970, where that is kept."""

    event_id: str
    partition: int
    offset: int
    at: float | None


class Browser(Protocol):
    """For one thread. Each call has a deadline, and raises BrokerUnavailableError (PB-005), AccessDeniedError (PB-008) or
    SourceMissingError (PB-042). A broker without partitions has partition 0."""

    def topic_of(self, destination: Destination) -> str:
        """Where the events for a destination are kept. Asks nobody."""
        ...

    def offsets(self, topic: str, since: datetime | None = None) -> dict[int, range]:
        """By partition, from its low watermark (or from this time) to its high one."""
        ...

    def compacts(self, topic: str) -> bool:
        """Whether records between the watermarks are removed by design, so that one that is missing proves nothing."""
        ...

    def read(self, topic: str, offsets: Mapping[int, range]) -> Iterator[Sequence[Stored]]:
        """The records at these offsets, in batches, rising within each partition."""
        ...

    def close(self) -> None:
        """Let go of the connections."""
        ...
