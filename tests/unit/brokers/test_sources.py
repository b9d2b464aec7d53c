"""Message source logic that needs no broker: offset tracking, retry delays, delayed messages and headers."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pika import BasicProperties

from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.brokers.kafka.offsets import PartitionTracker
from pillarbox.brokers.rabbitmq.dead_letters import DELAY_STEPS_MS, Queue, delay_queue
from pillarbox.brokers.rabbitmq.encoding import copy_properties, headers_before_retry
from pillarbox.brokers.retries import DelayedMessages, read_retry_headers

PARTITION = ("orders", 0)


@given(st.permutations(range(8)), st.integers(0, 8))
def test_only_contiguous_finished_offsets_are_committed(order: list[int], finished: int) -> None:
    partitions = PartitionTracker()
    partitions.assigned([PARTITION])
    positions = [partitions.record_delivery(PARTITION, offset) for offset in range(8)]
    committed = 0
    for offset in order[:finished]:
        position = positions[offset]
        assert position is not None
        committed = partitions.finish([position])[PARTITION]
    done = set(order[:finished])
    assert committed == next(offset for offset in range(9) if offset not in done)


def test_recreated_topic_restarts_its_offsets_and_old_messages_can_still_finish() -> None:
    partitions, partition = PartitionTracker(), ("orders", 0)
    partitions.assigned([partition])
    old = [partitions.record_delivery(partition, offset) for offset in range(300)]
    partitions.finish(position for position in old[:299] if position)
    new = [partitions.record_delivery(partition, offset) for offset in range(35)]
    assert partitions.finish(position for position in new if position) == {partition: 35}
    assert old[299]
    assert partitions.owns(old[299]), "no other consumer can receive a message of the deleted topic"
    assert partitions.finish([old[299]]) == {}


def test_message_from_an_earlier_assignment_does_not_advance_the_offset() -> None:
    partitions = PartitionTracker()
    partitions.assigned([PARTITION])
    before = partitions.record_delivery(PARTITION, 5)
    assert before is not None
    assert partitions.revoked([PARTITION]) == 1
    assert partitions.record_delivery(PARTITION, 6) is None
    partitions.assigned([PARTITION])
    assert not partitions.owns(before)
    assert partitions.finish([before]) == {}


@given(st.floats(0, 100_000))
def test_delay_is_at_least_the_requested_time_up_to_a_day(seconds: float) -> None:
    retry = Queue("orders.stock.retry", {})
    queue = delay_queue(retry, seconds, {"x-queue-type": "quorum"})
    if seconds < 0.03:
        assert queue == retry
    else:
        assert queue.arguments["x-message-ttl"] >= min(seconds * 1_000, DELAY_STEPS_MS[-1])
        assert queue.arguments["x-dead-letter-routing-key"] == retry.name
        assert queue.arguments["x-queue-type"] == "quorum"


def test_delayed_messages_report_when_full_and_drop_revoked_messages() -> None:
    delayed = DelayedMessages(max_messages=3, max_bytes=100)
    messages = [IncomingMessage("orders", {}, b"x" * 10, None, number, False) for number in range(3)]
    for number, message in enumerate(messages):
        assert not delayed.full
        delayed.add(message, due=10.0 - number)
    assert delayed.full
    delayed.drop_revoked(lambda incoming: incoming.position != 1)
    assert not delayed.full
    assert delayed.seconds_until_next(now=5.0, limit=60.0) == pytest.approx(3.0)
    assert [incoming.position for incoming in delayed.take(now=20.0, limit=9)] == [2, 0]
    delayed.add(messages[0]._replace(body=b"x" * 100), due=0.0)
    assert delayed.full
    assert len(delayed.take(now=20.0, limit=1)) == 1
    assert not delayed.full


@pytest.mark.parametrize("due", ["", "tomorrow", "9" * 400, "2026-01-01T00:00:00"])
@pytest.mark.parametrize("attempts", ["", "-1", "many", "9" * 400, "²"])
def test_malformed_retry_headers_are_tolerated(due: str, attempts: str) -> None:
    retry = read_retry_headers({"retryDue": due, "retryAttempts": attempts})
    assert retry.attempts == 0
    assert isinstance(retry.due, float)


def test_broker_headers_added_by_the_delay_queue_are_removed() -> None:
    original = {"id": "1", "x-death": [{"queue": "orders", "count": 2}], "x-last-death-queue": "orders"}
    waiting = copy_properties(BasicProperties(headers=original), [("retryAttempts", "1")], retry=True).headers
    from_broker = {"x-death": [{"queue": "orders.stock.retry.5000", "count": 1}], "x-first-death-reason": "expired"}
    assert headers_before_retry(waiting | from_broker) == original


def test_copy_drops_the_cc_and_bcc_headers() -> None:
    properties = copy_properties(BasicProperties(headers={"CC": ["other"], "BCC": ["more"], "id": "1"}), [("a", "b")])
    assert properties.headers == {"id": "1", "a": "b"}


def test_retry_reason_is_dropped_first_if_the_headers_exceed_the_frame() -> None:
    original = BasicProperties(headers={"id": "1", "large": "x" * 900})
    added = [("retryAttempts", "1"), ("retryReason", "y" * 500)]
    assert copy_properties(original, added, max_bytes=1_000).headers == {**original.headers, "retryAttempts": "1"}
