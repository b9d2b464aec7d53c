"""Deliveries and their confirmations, column by column.

A batch that is read from memory and confirmed whole needs no object for each of its events: making them, walking over
them and freeing them was a fifth of a relay's work. Whoever asks for rows all the same gets them, made once.
"""

from __future__ import annotations

from abc import abstractmethod
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, TypeVar

from pillarbox.brokers.outcomes import Outcome
from pillarbox.events.message import Message
from pillarbox.relay.store import Delivery, DeliveryKey, Sent

T = TypeVar("T")

_new: Any = tuple.__new__  # quicker than the constructors of named tuples


class _Rows(Sequence[T]):
    @abstractmethod
    def _make(self) -> list[T]: ...

    @cached_property
    def _rows(self) -> list[T]:
        return self._make()

    def __getitem__(self, index: Any) -> Any:
        return self._rows[index]

    def __iter__(self) -> Iterator[T]:
        return iter(self._rows)

    def __eq__(self, other: object) -> bool:
        return self._rows == other


@dataclass(frozen=True, eq=False)
class Columns(_Rows[Delivery]):
    """``ids`` by partition, none empty. As rows: first attempts, at the first destination of each event."""

    ids: Mapping[int, Sequence[int]]
    key_hashes: Sequence[int]
    messages: Sequence[Message]

    def __len__(self) -> int:
        return len(self.messages)

    def _make(self) -> list[Delivery]:
        keys = [_new(DeliveryKey, (number, row, 0)) for number, rows in self.ids.items() for row in rows]
        each = zip(keys, self.key_hashes, self.messages, strict=True)
        return [_new(Delivery, (key, key_hash, 0, 0, message)) for key, key_hash, message in each]


@dataclass(frozen=True, eq=False)
class AllSent(_Rows[Sent]):
    """Each of the ``outcomes`` is a Confirmed."""

    deliveries: Sequence[Delivery]
    outcomes: Sequence[Outcome]

    def __post_init__(self) -> None:
        if len(self.deliveries) != len(self.outcomes):
            raise ValueError(f"the publisher gave {len(self.outcomes)} outcomes for {len(self.deliveries)} messages")

    def __len__(self) -> int:
        return len(self.outcomes)

    def _make(self) -> list[Sent]:
        return [_new(Sent, one[:1] + outcome) for one, outcome in zip(self.deliveries, self.outcomes, strict=True)]


def messages_of(deliveries: Sequence[Delivery]) -> Sequence[Message]:
    """In their order."""
    return deliveries.messages if isinstance(deliveries, Columns) else [one.message for one in deliveries]


def key_hashes_of(deliveries: Sequence[Delivery]) -> Sequence[int]:
    """In their order."""
    return deliveries.key_hashes if isinstance(deliveries, Columns) else [one.key_hash for one in deliveries]


def ids_of(rows: Sequence[Any]) -> Mapping[int, Sequence[int]]:
    """The row ids of whatever has a DeliveryKey as its ``key``, by partition."""
    if isinstance(rows, AllSent):
        rows = rows.deliveries
    if isinstance(rows, Columns):
        return rows.ids
    found: dict[int, list[int]] = defaultdict(list)
    for one in rows:
        found[one.key.partition_no].append(one.key.id)
    return dict(found)
