"""Ordering key to hash, hash to partition.

Computable in SQL and in any language (unlike Python's ``hash``); test vectors are in ``tests/unit/events/test_partitions.py``
and ``docs/tables.md``. An event without a key is its own key: its event id. SHA-256, because MySQL 9.7 has no MD5() any
more, while every server that Pillarbox runs on can compute this one in SQL.
"""

from __future__ import annotations

from hashlib import sha256
from typing import Final

PARTITIONS: Final = 16
"""Partitions of the outbox. Stored in ``outbox_meta``; it changes only with writers stopped and the table drained."""

HASH_NAME: Final = "sha256-60"

UNORDERED: Final = 1 << 60
"""Set beside the 60 bits of the hash where an event has a key and yet no place in its order."""


def hash_of(text: str) -> int:
    """The first 15 hex digits of SHA-256 over the UTF-8 bytes: 60 bits, positive in any database."""
    return int(sha256(text.encode("utf-8")).hexdigest()[:15], 16)


def key_hash_of(key: str | None, event_id: str, *, ordered: bool = True) -> int:
    """What decides an event's partition, and with which others it stays in order: its key, or else itself alone."""
    if key is None:
        return hash_of(event_id)
    return hash_of(key) if ordered else hash_of(event_id) | UNORDERED


def is_ordered(key: str | None, key_hash: int) -> bool:
    """Whether other events may have to wait for this one."""
    return key is not None and key_hash < UNORDERED


def partition_of(key_hash: int, partitions: int = PARTITIONS) -> int:
    """The partition of a hashed key, from 0 to ``partitions`` - 1."""
    return key_hash % partitions
