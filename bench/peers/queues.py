"""Declare, count and read the RabbitMQ queues, in the same way for every contender."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from typing import Any

import pika
from pika.adapters.blocking_connection import BlockingChannel

from bench.peers import key_of

SILENCE_TIMEOUT = 30.0
"""A run fails if events are missing and none has arrived for this many seconds."""

Arrivals = dict[int, float]
"""The monotonic time at which each event first arrived, by event number and in the order of arrival."""


@dataclass(frozen=True, slots=True)
class Queue:
    """A durable queue, with a connection that only one thread at a time may use."""

    name: str
    channel: BlockingChannel

    def length(self) -> int:
        """Return the number of messages that wait in the queue."""
        return int(self.channel.queue_declare(self.name, passive=True).method.message_count)

    def receive(self, numbers: range, on_subscribed: Callable[[], None] = lambda: None) -> Arrivals:
        """Consume until all these events have arrived. Raise RuntimeError if one is missing or not persistent."""
        arrivals: Arrivals = {}
        last_arrival = time.monotonic()

        def on_message(_channel: Any, _method: Any, properties: Any, body: bytes) -> None:
            nonlocal last_arrival
            last_arrival = time.monotonic()
            if properties.delivery_mode != pika.DeliveryMode.Persistent.value:
                raise RuntimeError(f"a message in {self.name} is not persistent")
            if (number := json.loads(body)["number"]) in numbers:
                arrivals.setdefault(number, last_arrival)

        consumer_tag = self.channel.basic_consume(self.name, on_message, auto_ack=True)
        on_subscribed()
        while len(arrivals) < len(numbers):
            if time.monotonic() > last_arrival + SILENCE_TIMEOUT:
                raise RuntimeError(f"only {len(arrivals)} of {len(numbers)} events arrived in {self.name}")
            self.channel.connection.process_data_events(1.0)
        self.channel.basic_cancel(consumer_tag)
        return arrivals


@contextmanager
def fresh_queue(broker: str, name: str, queue_type: str) -> Iterator[Queue]:
    """Yield a new queue, and delete it afterwards."""
    parameters = pika.URLParameters(broker)
    parameters.heartbeat = 0  # The connection is not polled between two measurements.
    with closing(pika.BlockingConnection(parameters)) as connection:
        channel = connection.channel()
        channel.queue_declare(name, durable=True, arguments={"x-queue-type": queue_type})
        try:
            yield Queue(name, channel)
        finally:
            channel.queue_delete(name)


def count_reordered(arrivals: Arrivals) -> int:
    """Count the events that arrived after a later event with the same key."""
    highest: dict[str, int] = {}
    reordered = 0
    for number in arrivals:
        key = key_of(number)
        highest[key] = max(number, highest.get(key, number))
        reordered += number < highest[key]
    return reordered
