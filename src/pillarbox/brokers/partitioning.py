"""Maps a message's key to a partition, as Kafka's Java client does."""

from __future__ import annotations

from functools import lru_cache

_SEED = 0x9747B28C
_MULTIPLIER = 0x5BD1E995
_MASK = 0xFFFFFFFF


def murmur2(data: bytes) -> int:
    """Return the unsigned 32-bit MurmurHash2 (by Austin Appleby, public domain) with the seed that Kafka uses."""
    length = len(data)
    h = _SEED ^ length
    aligned_length = length & ~3
    for start in range(0, aligned_length, 4):
        k = int.from_bytes(data[start : start + 4], "little") * _MULTIPLIER & _MASK
        k = (k ^ (k >> 24)) * _MULTIPLIER & _MASK
        h = (h * _MULTIPLIER & _MASK) ^ k

    if aligned_length < length:
        h = (h ^ int.from_bytes(data[aligned_length:], "little")) * _MULTIPLIER & _MASK

    h = (h ^ (h >> 13)) * _MULTIPLIER & _MASK
    return h ^ (h >> 15)


@lru_cache(maxsize=16_384)
def partition_of_key(key: str, partitions: int) -> int:
    """Return the key's partition number, as Kafka's Java client and librdkafka's ``murmur2_random`` compute it."""
    return (murmur2(key.encode("utf-8")) & 0x7FFFFFFF) % partitions
