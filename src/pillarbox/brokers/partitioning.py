"""How many of a topic's partitions get keys. The number must stay the same when a topic grows, or keys would move."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol


class PartitionCount(NamedTuple):
    """Keys are spread over the first ``used`` of a topic's ``total`` partitions."""

    used: int
    total: int


@dataclass(eq=False)
class PartitionCounts:
    """Connects a publisher with the outbox's record. Only the relay's main thread uses the database.

    Attributes:
        recorded: The record, by topic. None if the publisher has no relay, so that it uses all partitions.
        changed: For each topic that differs from its record, its number of partitions, and whether it is new. The
            publisher withholds the topic's messages until the relay has recorded that.
    """

    recorded: Mapping[str, PartitionCount] | None = None
    changed: dict[str, tuple[int, bool]] = field(default_factory=dict)


class PartitionCounter(Protocol):
    """A publisher that can ask its broker how many partitions a topic has."""

    def count_partitions(self, topic: str) -> int: ...
