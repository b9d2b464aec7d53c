"""Follow the first example of the Redis guide."""

import sys
from pathlib import Path

import pytest

from tests.support.docs.guides import GUIDES
from tests.support.docs.quickstart import Reader
from tests.support.servers.redis_server import own_redis


@pytest.mark.usefixtures("redis_url")
def test_the_example_delivers_its_event(tmp_path: Path) -> None:
    page = (GUIDES / "redis.md").read_text(encoding="utf-8")
    example = page[page.index("<!-- file: ") : page.index("\n## ")]
    with own_redis() as server, Reader(tmp_path, Path(sys.executable).parent) as reader:
        reader.follow(example.replace("redis://localhost:6379", server.url))
        assert "database sqlite:///shop.db, broker redis://" in reader.running[-1].output
