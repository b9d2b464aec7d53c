"""The router divides a batch between two publishers, and custom publishers must inherit from `Publisher`."""

from collections.abc import Collection, Sequence
from typing import Any

import pytest

from pillarbox import relay_for
from pillarbox.brokers import BrokerIdentity, Confirmed, Message, Outcome, Publisher, PublisherCapabilities
from pillarbox.brokers.memory.publisher import MemoryPublisher
from pillarbox.brokers.publishing import InFlightBatch
from pillarbox.brokers.router import Router
from pillarbox.errors import ConfigError
from pillarbox.events.destination import Topic
from pillarbox_lab.conformance.publisher_harness import messages


class Recording(Publisher):
    """Confirms each message with its own number as the partition, and the position in the batch as the offset."""

    capabilities = PublisherCapabilities("recording", positions=True, headers=True)

    def __init__(self, number: int) -> None:
        self.number = number
        self.calls: list[tuple[int, list[int]]] = []

    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        self.calls.append((len(messages), list(unordered)))
        return [Confirmed(self.number, offset) for offset in range(len(messages))]


class Slow(Recording):
    """Is still in flight at the first wait."""

    def begin(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> InFlightBatch:
        answers = iter([None, self.publish(messages, unordered)])
        return lambda seconds: next(answers)


def batch(*destinations: str) -> list[Message]:
    return [messages(Topic(destination), 1)[0] for destination in destinations]


def find_others(batch: Sequence[Message]) -> list[int]:
    return [index for index, message in enumerate(batch) if message.destination == "other"]


@pytest.mark.parametrize("broker_class", [Recording, Slow])
@pytest.mark.parametrize("secondary_class", [Recording, Slow])
def test_each_message_is_published_once_and_its_outcome_keeps_its_place(
    broker_class: type[Recording], secondary_class: type[Recording]
) -> None:
    broker, secondary = broker_class(1), secondary_class(2)
    outcomes = Router(broker, secondary, find_others).publish(batch("other", "main", "main", "other"), [0, 2])
    assert outcomes == [Confirmed(2, 0), Confirmed(1, 0), Confirmed(1, 1), Confirmed(2, 1)]
    assert (broker.calls, secondary.calls) == ([(2, [1])], [(2, [0])])


def test_the_default_identity_is_the_scheme_of_the_broker() -> None:
    assert Router(Recording(1), MemoryPublisher(), find_others).identity() == BrokerIdentity("recording")


def test_a_publisher_that_does_not_inherit_from_the_base_class_is_rejected() -> None:
    methods = {name: getattr(Recording, name) for name in ("capabilities", "open", "publish", "close")}
    publisher: Any = type("Standalone", (), methods)()
    with pytest.raises(ConfigError, match=r"Standalone does not inherit from pillarbox\.brokers\.Publisher"):
        relay_for("sqlite:///unused.db", publisher)
