"""Per-key ordering: ordering keys, blocked keys, RabbitMQ's chained batches and Kafka's producer priming."""

import socket
from collections import Counter

import pytest

from pillarbox.brokers.kafka.client import PRIMED_SECONDS, PrimedPartitions
from pillarbox.brokers.ordering import OUT_OF_TIME, BlockedKeys, ChainedBatch, MessageBatch, publish_one_by_one
from pillarbox.brokers.publishing import Confirmed, Outcome, Rejected, Unavailable, Unknown, Withheld
from pillarbox.errors import BrokerUnavailableError
from pillarbox.events.destination import Topic
from pillarbox.events.message import Message
from pillarbox_lab.conformance.publisher_harness import message, messages
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.deadlines import FOREVER

TOPIC, OTHER_TOPIC = Topic("there"), Topic("elsewhere")


def test_ordering_key_combines_destination_and_key_and_can_be_absent() -> None:
    here = [message(TOPIC, key=key) for key in ("a", "a", "A", "", None, "a")]
    batch = MessageBatch([*here, message(OTHER_TOPIC, key="a")], unordered=[5])
    keys = [batch.ordering_key(index) for index in range(7)]
    assert keys == [("there", "a"), ("there", "a"), ("there", "A"), ("there", ""), None, None, ("elsewhere", "a")]


def test_blocked_key_names_its_first_unconfirmed_message() -> None:
    blocked = BlockedKeys()
    first, second = messages(TOPIC, 2, keys=1)
    assert not blocked
    blocked.block(("there", "k-0"), first)
    blocked.block(("there", "k-0"), second)
    blocked.block(None, second)
    assert blocked.keys() == {("there", "k-0")}
    assert first.event_id in blocked["there", "k-0"].reason


# One message at a time ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "failure", [Rejected("no"), Unavailable("down"), Unknown("late"), Withheld("no room")], ids=repr
)
def test_one_by_one_sends_nothing_behind_an_unconfirmed_message_of_the_same_key(failure: Outcome) -> None:
    batch = [message(TOPIC, key=key) for key in "aabaaa"]
    batch.append(message(OTHER_TOPIC, key="a"))
    sent: list[int] = []

    def send(outgoing: Message) -> Outcome:
        sent.append(batch.index(outgoing))
        return failure if outgoing is batch[1] else Confirmed()

    outcomes = publish_one_by_one(batch, unordered=[4], send=send, seconds=FOREVER)

    assert sent == [0, 1, 2, 4, 6]
    assert list(map(type, outcomes)) == [Confirmed, type(failure), Confirmed, Withheld, Confirmed, Withheld, Confirmed]


@pytest.mark.parametrize(
    ("cause", "is_outage"),
    [
        (ConnectionResetError(), False),
        (ConnectionRefusedError(), True),
        (socket.gaierror(), True),
        (BrokerUnavailableError("Down."), True),
    ],
)
def test_one_by_one_keeps_the_earlier_outcomes_after_an_exception(cause: Exception, is_outage: bool) -> None:
    def send(outgoing: Message) -> Outcome:
        if outgoing.payload == b"1":
            raise RuntimeError from cause
        return Confirmed()

    outcomes = publish_one_by_one(messages(TOPIC, 4), unordered=(), send=send, seconds=FOREVER)

    assert list(map(type, outcomes)) == [Confirmed, Unknown, Unavailable, Unavailable]
    assert outcomes[1].certain == is_outage


def test_one_by_one_sends_nothing_after_its_time() -> None:
    outcomes = publish_one_by_one(messages(TOPIC, 2), unordered=(), send=lambda _: Confirmed(), seconds=0)
    assert outcomes == [OUT_OF_TIME] * 2


# RabbitMQ's batch ---------------------------------------------------------------------------------------------------


def test_one_message_per_key_is_ready_and_its_confirm_releases_the_next() -> None:
    batch = ChainedBatch(messages(TOPIC, 7, keys=3))
    assert batch.ready() == {"there": [0, 1, 2]}
    assert batch.confirm([0, 2], Confirmed()) == [3, 5]
    assert batch.confirm([0], Confirmed()) == [], "a repeated confirm must not release another message"
    assert batch.confirm([3], Confirmed()) == [6]
    assert batch.confirm([1, 4, 5, 6], Confirmed()) == [4]
    assert batch.done.is_set()


def test_failure_withholds_the_later_messages_of_its_key() -> None:
    sent = messages(TOPIC, 7, keys=3)
    batch = ChainedBatch(sent)
    batch.ready()
    batch.confirm([0], Confirmed())
    batch.fail([3], Rejected("no"))
    batch.fail_remaining(Unavailable("gone"))
    kinds = [type(outcome) for outcome in batch.results()]
    assert kinds == [Confirmed, Unavailable, Unavailable, Rejected, Withheld, Withheld, Withheld]
    waits = [outcome.reason for outcome in batch.results() if isinstance(outcome, Withheld)]
    assert [sent[index].event_id in reason for index, reason in zip((1, 2, 3), waits, strict=True)] == [True] * 3
    assert batch.done.is_set()


def test_each_failed_message_withholds_its_whole_key_even_if_a_confirm_follows() -> None:
    batch = ChainedBatch(messages(TOPIC, 8, keys=2))
    batch.ready()

    batch.fail([0, 1], Unknown("late"))

    assert batch.confirm([0, 1], Confirmed()) == []
    assert list(map(type, batch.outcomes)) == [Unknown] * 2 + [Withheld] * 6
    assert batch.done.is_set()


def test_batch_that_stops_sending_waits_only_for_the_messages_in_flight() -> None:
    batch = ChainedBatch(messages(TOPIC, 6, keys=2))
    batch.ready()

    batch.stop_sending(OUT_OF_TIME)
    assert batch.outcomes == [None] * 2 + [OUT_OF_TIME] * 4

    assert batch.confirm([0], Confirmed()) == []
    assert not batch.done.is_set()
    assert batch.confirm([1], Confirmed()) == []
    assert batch.done.is_set()


def test_key_has_one_chain_for_each_destination() -> None:
    batch = ChainedBatch([message(topic, key="a") for topic in (TOPIC, OTHER_TOPIC) * 2])
    assert batch.ready() == {"there": [0], "elsewhere": [1]}
    assert batch.confirm([1], Confirmed()) == [3]


def test_messages_without_a_key_are_all_ready() -> None:
    batch = ChainedBatch([outgoing._replace(key=None) for outgoing in messages(TOPIC, 3)])
    assert batch.ready() == {"there": [0, 1, 2]}
    batch.fail([0], Unknown("late", scope="event"))
    assert batch.outcomes[1] is None


def test_unordered_messages_of_a_key_are_all_ready_and_nothing_waits_for_them() -> None:
    batch = ChainedBatch(messages(TOPIC, 6, keys=1), unordered=[1, 2, 4])
    assert batch.ready() == {"there": [0, 1, 2, 4]}
    batch.fail([1], Rejected("no"))
    assert batch.confirm([0], Confirmed()) == [3]
    assert [type(outcome) for outcome in batch.outcomes] == [Confirmed, Rejected] + [type(None)] * 4


# The memory publisher -----------------------------------------------------------------------------------------------


def test_failures_injected_in_memory_stop_their_key() -> None:
    answers: dict[bytes, Outcome] = {b"4": Unknown("lost", scope="event"), b"5": Unavailable("away")}
    attempted: list[Message] = []

    def answer(outgoing: Message) -> Outcome | None:
        attempted.append(outgoing)
        return answers.get(outgoing.payload)

    publisher = MemoryPublisher(answer)
    outcomes = publisher.publish(messages(TOPIC, 12, keys=3))
    assert Counter(map(type, outcomes)) == {Confirmed: 6, Unknown: 1, Unavailable: 1, Withheld: 4}
    assert [outgoing.payload for outgoing in publisher.arrived] == [b"0", b"1", b"2", b"3", b"4", b"6", b"9"]
    assert len(attempted) == 8
    publisher.down = True
    outcomes = publisher.publish(messages(TOPIC, 6, keys=3))
    assert Counter(map(type, outcomes)) == {Unavailable: 3, Withheld: 3}


# Kafka's priming ----------------------------------------------------------------------------------------------------


def test_confirm_primes_a_partition_for_a_limited_time() -> None:
    now = [1_000.0]
    primed = PrimedPartitions(monotonic=lambda: now[0])
    primed.mark("t", 3)
    now[0] += PRIMED_SECONDS - 1
    primed.mark("t", 4)
    assert primed.partitions("t") == {3, 4}
    now[0] += 2
    assert primed.partitions("t") == {4}
    primed.clear()
    assert primed.partitions("t") == set()
