"""Helpers for tests that call a `Source`, the adapter that receives a broker's messages, without a `Consumer`."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any
from uuid import uuid4

from pillarbox.brokers.consuming import IncomingMessage, Source
from pillarbox.events.message import ID, Message
from pillarbox_lab.brokers import make_source
from pillarbox_lab.conformance.consumer_harness import WAIT, BrokerUnderTest, make_message


@dataclass(slots=True)
class SourceHarness:
    """The broker and a consumer name for one test. `source` is the name of a new topic or queue, not a `Source`."""

    under_test: BrokerUnderTest
    consumer: str = field(default_factory=lambda: f"c-{uuid4().hex[:12]}")
    source: str = field(init=False)

    def __post_init__(self) -> None:
        self.source = self.under_test.new_source()

    @contextmanager
    def member(self, consumer: str | None = None, **options: Any) -> Iterator[Source]:
        """Open a `Source` as one member of the consumer group, and close it when the block ends."""
        member = make_source(self.under_test.broker, consumer or self.consumer, [self.source], options)
        member.open()
        try:
            yield member
        finally:
            member.close()

    def send(self, *messages: Message) -> list[str]:
        """Publish the messages and return their event IDs."""
        self.under_test.send(messages)
        return [message.event_id for message in messages]

    def message(self, n: int = 1, **changes: Any) -> Message:
        """Build a message for `source` whose payload contains `n`. `changes` override its fields."""
        return make_message(self.source, n, **changes)


def fetch(member: Source, count: int, *, within: float = WAIT, limit: int = 100) -> list[IncomingMessage]:
    """Poll until `count` messages have arrived, and return them.

    Args:
        member: The source to poll.
        count: The number of messages to wait for.
        within: The timeout in seconds.
        limit: The maximum number of messages to request in one poll.

    Raises:
        AssertionError: The timeout expired. The error lists the messages that did arrive.
    """
    received: list[IncomingMessage] = []
    deadline = time.monotonic() + within
    while len(received) < count:
        assert time.monotonic() < deadline, f"Only {len(received)} of {count} messages arrived: {ids(received)}"
        received += member.poll(0.1, min(limit, count - len(received)))
    return received


def receives_nothing(member: Source, seconds: float) -> bool:
    """Poll for `seconds` and return whether no message arrived."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        if member.poll(0.1, 10):
            return False
    return True


def ids(messages: Sequence[IncomingMessage]) -> list[str]:
    """Return the event IDs of the messages."""
    return [message.headers.get(ID, "") for message in messages]
