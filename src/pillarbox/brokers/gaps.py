"""How a source reports a *gap*: messages that the broker deleted before the consumer read them.

A broker can lose or move a consumer's position together with the messages. A source therefore stores a position of its
own for each *log*, which is a Kafka partition or a stream. Every message before that position was handled, was reported
as a gap, or is older than the consumer. Positions only detect gaps. They never decide where a consumer reads.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import Protocol, runtime_checkable

from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.consumer")


class GapLog:
    """Logs a consumer's gaps, and keeps its positions in memory.

    A running consumer uses a subclass that stores both in its database. Its methods can raise DatabaseError, so a
    source must report a gap before it does anything that would prevent it from finding that gap again.

    Attributes:
        has_connected: Whether a source has subscribed before. This object outlives a source that is replaced.
    """

    def __init__(self, consumer: str) -> None:
        self.consumer = consumer
        self.has_connected = False
        self._positions = defaultdict[str, dict[str, int]](dict)

    def report(self, source: str, description: str) -> None:
        """Report a gap in a topic or queue. ``description`` says what was deleted, with the known positions."""
        self.defer_report(source, description)
        self.store_reports()

    def defer_report(self, source: str, description: str) -> None:
        """Log a gap, and leave it to the next `store_reports`. This does not use the database."""
        template = "consumer %s may have missed events of %r: %s; see `pillarbox runbook consumer-missed-events`"
        _log.error(template, self.consumer, source, description)

    def store_reports(self) -> None:
        """Store the gaps that were deferred, or for which `report` has failed."""

    def read_positions(self, source: str) -> dict[str, int]:
        """Return the position in each log of a source, by the log's name."""
        return dict(self._positions[source])

    def advance(self, source: str, positions: Mapping[str, int]) -> None:
        """Store the positions that are new or higher. A log's name has at most 100 ASCII characters."""
        stored = self._positions[source]
        stored |= {log: max(position, stored.get(log, 0)) for log, position in positions.items()}


@runtime_checkable
class GapDetectingSource(Protocol):
    """A `Source` that can find gaps. The consumer replaces ``gaps`` before it calls ``open``."""

    gaps: GapLog
