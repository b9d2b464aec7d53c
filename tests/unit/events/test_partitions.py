"""The key hash, which writers in other languages must reproduce."""

import pytest

from pillarbox.events.partitions import PARTITIONS, hash_of, partition_of
from tests.support.outbox.key_hashes import VECTORS


@pytest.mark.parametrize(("key", "key_hash", "partition"), VECTORS)
def test_the_hash_matches_the_documented_test_vectors(key: str, key_hash: int, partition: int) -> None:
    assert (hash_of(key), partition_of(hash_of(key))) == (key_hash, partition)


def test_keys_that_differ_only_in_case_have_different_hashes() -> None:
    assert hash_of("a") != hash_of("A")


def test_a_hash_fits_a_signed_64_bit_column() -> None:
    assert all(0 <= hash_of(str(n)) < 2**60 for n in range(1000))


def test_partitions_are_used_evenly() -> None:
    used = [partition_of(hash_of(f"order-{n}")) for n in range(16_000)]
    counts = [used.count(p) for p in range(PARTITIONS)]
    assert min(counts) > 800
    assert max(counts) < 1200
