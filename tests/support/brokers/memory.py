"""The in-memory broker for the consumer conformance suites."""

from collections.abc import Sequence
from uuid import uuid4

import pytest

from pillarbox.brokers.memory.source import MemoryBroker
from pillarbox.events.message import Message
from pillarbox_lab.conformance.consumer import ConsumerCapabilities


class InMemory:
    capabilities = ConsumerCapabilities("memory")

    def __init__(self) -> None:
        self.broker = MemoryBroker()

    def new_source(self) -> str:
        name = f"source-{uuid4().hex[:8]}"
        self.broker.declare(name)
        return name

    def send(self, messages: Sequence[Message]) -> None:
        for message in messages:
            self.broker.send(message)

    def send_raw(self, source: str, body: bytes) -> None:
        self.broker.publish(source, body, {})

    def unacknowledged(self, source: str, consumer: str) -> int:
        return self.broker.unacknowledged(source, consumer)


class InMemoryBroker:
    @pytest.fixture
    def under_test(self) -> InMemory:
        return InMemory()
