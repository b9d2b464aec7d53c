"""A RocketMQ server, which only the lab's tests need."""

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from pillarbox_lab.ports import port_is_free
from services.layout import Layout
from services.rocketmq import GRPC, RocketMQ

PORT_OFFSETS = range(GRPC + 1)


@pytest.fixture(scope="module")
def rocketmq() -> Iterator[RocketMQ]:
    first_port = next(base for base in range(27_000, 27_500, 10) if all(port_is_free(base + n) for n in PORT_OFFSETS))
    with tempfile.TemporaryDirectory(prefix="pillarbox-rocketmq-") as name:
        folder = Path(name)
        folder.chmod(0o755)
        server = RocketMQ(Layout(folder, folder, Layout.of_checkout().cache, first_port))
        try:
            server.start()
            yield server
        finally:
            server.end()


@pytest.fixture
def rocketmq_url(rocketmq: RocketMQ) -> str:
    return rocketmq.settings()["PILLARBOX_TEST_ROCKETMQ"]
