"""The in-memory broker for the consumer conformance suites."""

from collections.abc import Sequence
from uuid import uuid4

import pytest

from pillarbox.events.message import Message
from pillarbox_lab.conformance.consumer import ConsumerCapabilities
from tests.support.brokers.memory_source import MemoryBroker


class InMemory:
    capabilities = ConsumerCapabilities("memory")

    def __init__(self) -> None:
        self.server = MemoryBroker()
        self.broker = self.server.resolved

    def new_source(self) -> str:
        name = f"source-{uuid4().hex[:8]}"
        self.server.declare(name)
        return name

    def send(self, messages: Sequence[Message]) -> None:
        for message in messages:
            self.server.send(message)

    def send_raw(self, source: str, body: bytes) -> None:
        self.server.publish(source, body, {})

    def unacknowledged(self, source: str, consumer: str) -> int:
        return self.server.unacknowledged(source, consumer)


class InMemoryBroker:
    @pytest.fixture
    def under_test(self) -> InMemory:
        return InMemory()
