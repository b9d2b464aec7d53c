"""Fixtures for tests that send tasks: an outbox on SQLite, and a Redis server of the test's own."""

from collections.abc import Iterator

import pytest

from tests.support.relay.outbox_harness import OutboxHarness, open_outbox_harness
from tests.support.servers.redis_server import OwnRedis, own_redis


@pytest.fixture
def harness(sqlite_url: str) -> Iterator[OutboxHarness]:
    with open_outbox_harness(sqlite_url) as harness:
        yield harness


@pytest.fixture
def redis(redis_url: str) -> Iterator[OwnRedis]:
    """`redis_url` marks the test as one that needs Redis to be installed."""
    with own_redis() as server:
        yield server
