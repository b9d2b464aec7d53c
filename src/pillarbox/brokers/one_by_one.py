"""Publishing through a client that sends one message at a time, and raises when it cannot."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Sequence

from pillarbox.brokers.batch import NO_TIME, BlockedKeys, MessageBatch
from pillarbox.brokers.outcomes import Confirmed, Outcome, Unavailable, Unknown
from pillarbox.events.message import Message


def one_by_one(
    messages: Sequence[Message],
    unordered: Collection[int],
    send: Callable[[Message], Outcome],
    seconds: float,
) -> list[Outcome]:
    """``Publisher.publish`` by ``send``, which is not called after ``seconds``. What it raises is an outage."""
    batch, blocked, end = MessageBatch(messages, unordered), BlockedKeys(), time.monotonic() + seconds
    outcomes: list[Outcome] = []
    for index, message in enumerate(messages):
        key = batch.ordering_key(index)
        try:
            outcome = blocked.get(key) or (send(message) if time.monotonic() < end else NO_TIME)
        except Exception as error:  # noqa: BLE001 - each transport has errors of its own
            why = f"{type(error).__name__}: {error}"
            return [
                *outcomes,
                Unknown(why, destination_healthy=False),
                *[Unavailable(why)] * len(messages[index + 1 :]),
            ]
        if not isinstance(outcome, Confirmed):
            blocked.block(key, message)
        outcomes.append(outcome)
    return outcomes
