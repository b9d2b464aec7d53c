"""How the delivery reports of a Kafka producer become the outcomes of a batch."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from confluent_kafka import KafkaError

from pillarbox.brokers.kafka.batch import KafkaBatch
from pillarbox.brokers.ordering import OUT_OF_TIME, BlockedKeys
from pillarbox.brokers.publishing import Confirmed, Outcome, Rejected, Unavailable, Unknown
from pillarbox.events.destination import Topic
from pillarbox_lab.conformance.publisher_harness import message
from tests.support.brokers.scripted_kafka import ScriptedProducer

MISSING = Rejected("no such topic", scope="destination")
TIMED_OUT = KafkaError(KafkaError._MSG_TIMED_OUT)


def create_batch(*topics: str) -> KafkaBatch:
    """Return a batch with a message for each topic. The message's index is its key."""
    return KafkaBatch([message(Topic(topic), key=str(index)) for index, topic in enumerate(topics)], deadline=0.0)


def create_producer() -> Any:
    return ScriptedProducer(lambda _: None)


def report(offset: int | None, partition: int | None = 0) -> Any:
    return SimpleNamespace(offset=lambda: offset, partition=lambda: partition)


@pytest.mark.parametrize("missing_offset", [None, -1])
def test_a_report_without_an_offset_ends_the_confirmations_of_only_its_partition(missing_offset: int | None) -> None:
    batch = create_batch("refunds", "orders", "orders", "orders", "refunds", "orders")
    on_report = batch.create_callback(create_producer())

    on_report(0, None, report(0, partition=1))
    on_report(1, None, report(missing_offset, partition=1))
    on_report(2, None, report(7, partition=1))
    on_report(3, None, report(8, partition=0))
    on_report(4, None, report(9, partition=1))
    on_report(5, None, report(8, partition=1))

    assert batch.outcomes == [Confirmed(1, 0), None, None, Confirmed(0, 8), Confirmed(1, 9), None]
    assert list(batch.failures) == [1, 2, 5]
    assert batch.has_failed
    assert not batch.has_failure_report, "purging the queue of a running producer could leave a gap"


def test_a_producer_remembers_each_partition_without_an_offset_for_its_other_batches() -> None:
    producer = create_producer()
    first = create_batch("orders", "orders")
    second = create_batch("orders", "orders")
    on_first_report = first.create_callback(producer)
    on_second_report = second.create_callback(producer)

    for number in range(2):
        on_first_report(number, None, report(None, partition=number))
    for number in range(2):
        on_second_report(number, None, report(7, partition=number))

    assert second.outcomes == [None, None]


def test_a_report_with_an_error_confirms_nothing_even_with_an_offset() -> None:
    batch = create_batch("orders", "orders")
    on_report = batch.create_callback(create_producer())

    on_report(0, TIMED_OUT, report(6, partition=None))
    on_report(1, None, report(7))

    assert batch.outcomes == [None, Confirmed(0, 7)]
    assert batch.failures[0].partition == -1
    assert batch.has_failure_report


def test_a_batch_has_failed_even_if_the_error_of_its_report_cannot_be_read() -> None:
    batch = create_batch("orders")
    on_report = batch.create_callback(create_producer())
    error = Mock(**{"str.side_effect": UnicodeError})

    with pytest.raises(UnicodeError):
        on_report(0, error, report(None))

    assert batch.has_failed


@pytest.mark.parametrize("order", [(0, 1, 2), (2, 1, 0), (0, 2, 1), (1, 2, 0)])
def test_a_batch_is_confirmed_only_after_its_last_report(order: tuple[int, ...]) -> None:
    batch = create_batch("orders", "orders", "orders")
    on_report = batch.create_callback(create_producer())

    for index in order:
        assert not batch.is_confirmed
        on_report(index, None, report(index))

    assert batch.is_confirmed


@pytest.mark.parametrize("fatal", [KafkaError(KafkaError._FATAL), KafkaError(KafkaError.INVALID_RECORD, fatal=True)])
def test_a_fatal_error_is_not_forgotten_after_an_ordinary_one(fatal: KafkaError) -> None:
    batch = create_batch("orders", "orders", "orders")

    batch.fail(0, TIMED_OUT)
    assert not batch.producer_failed

    batch.fail(1, fatal)
    batch.fail(2, TIMED_OUT)
    batch.reset_failures(range(3))
    assert batch.producer_failed
    assert batch.has_failed


def test_only_the_messages_that_are_sent_again_lose_their_failures() -> None:
    batch = create_batch("orders", "orders", "orders")
    on_report = batch.create_callback(create_producer())
    for index in range(3):
        on_report(index, TIMED_OUT, report(None))

    batch.reset_failures([0, 2])

    assert list(batch.failures) == [1]
    assert not batch.has_failure_report


def test_a_failed_topic_changes_only_its_messages_that_have_no_report() -> None:
    batch = create_batch("orders", "orders", "orders", "refunds", "orders")
    on_report = batch.create_callback(create_producer())
    on_report(0, None, report(7))
    on_report(1, TIMED_OUT, report(None))

    batch.fail_topics({"orders": MISSING})

    assert batch.outcomes == [Confirmed(0, 7), None, MISSING, None, MISSING]


def test_a_batch_with_a_failed_topic_is_not_confirmed() -> None:
    batch = create_batch("orders")

    batch.fail_topics({"orders": MISSING})

    assert not batch.is_confirmed


@pytest.mark.parametrize("outcome", [None, MISSING, Unknown("timeout"), Unavailable("down"), OUT_OF_TIME])
@pytest.mark.parametrize("unconfirmed", [{0}, {2}, {1, 2}, {0, 1, 2}])
def test_each_unconfirmed_message_blocks_its_key(outcome: Outcome | None, unconfirmed: set[int]) -> None:
    batch = create_batch("orders", "orders", "orders")
    batch.outcomes[:] = [outcome if index in unconfirmed else Confirmed(0, index) for index in range(3)]
    blocked = BlockedKeys()

    batch.block_unconfirmed(blocked)

    assert set(blocked) == {("orders", str(index)) for index in unconfirmed}
