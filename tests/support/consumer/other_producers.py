"""Consume, collect and replay messages that Pillarbox did not publish."""

import pytest

from pillarbox import Consumer, Received
from pillarbox_lab.conformance.consumer_harness import WAIT, ConsumerHarness, Thing

TYPE = "thing.happened"
on_rabbitmq = pytest.mark.parametrize("broker", ["rabbitmq"], indirect=True)
on_kafka = pytest.mark.parametrize("broker", ["kafka"], indirect=True)


def collect(consumer: Consumer) -> list[Received[Thing]]:
    events = []

    @consumer.on(TYPE)
    def handle(event: Received[Thing]) -> None:
        events.append(event)

    return events


def consume(harness: ConsumerHarness, consumer: Consumer, messages: int) -> None:
    with consumer.start() as running:
        harness.wait_until_finished(running, consumer, messages)


def replay_all(harness: ConsumerHarness, consumer: Consumer) -> None:
    harness.act(consumer, "replay", *sorted(letter.event_id for letter in harness.dead_letters(consumer)))
    with consumer.start() as running:
        running.wait_until(lambda: not harness.hold_due_at(consumer), WAIT)
