"""The pieces of sources that decide without a broker: partitions, delays, delayed messages, headers."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pika import BasicProperties

from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.brokers.kafka.offsets import PartitionTracker
from pillarbox.brokers.rabbitmq.dead_letters import DELAY_STEPS_MS, Queue, delay_queue
from pillarbox.brokers.rabbitmq.encoding import copy_properties, headers_before_retry
from pillarbox.brokers.retries import DelayedMessages, read_retry_headers

PLACE = ("orders", 0)


@given(st.permutations(range(8)), st.integers(0, 8))
def test_whatever_the_order_of_finishing_only_what_has_no_gap_before_it_is_committed(
    order: list[int], finished: int
) -> None:
    partitions = PartitionTracker()
    partitions.assigned([PLACE])
    positions = [partitions.record_delivery(PLACE, offset) for offset in range(8)]
    committed = 0
    for offset in order[:finished]:
        position = positions[offset]
        assert position is not None
        committed = partitions.finish([position])[PLACE]
    done = set(order[:finished])
    assert committed == next(offset for offset in range(9) if offset not in done)


def test_a_topic_made_again_counts_anew_and_what_was_in_hand_of_the_old_one_is_finished_here() -> None:
    partitions, place = PartitionTracker(), ("orders", 0)
    partitions.assigned([place])
    old = [partitions.record_delivery(place, offset) for offset in range(300)]
    partitions.finish(one for one in old[:299] if one)
    new = [partitions.record_delivery(place, offset) for offset in range(35)]
    assert partitions.finish(one for one in new if one) == {place: 35}
    assert old[299]
    assert partitions.owns(old[299]), "nobody else will ever get it"
    assert partitions.finish([old[299]]) == {}


def test_what_was_handed_out_before_a_partition_left_and_came_back_moves_nothing() -> None:
    partitions = PartitionTracker()
    partitions.assigned([PLACE])
    before = partitions.record_delivery(PLACE, 5)
    assert before is not None
    assert partitions.revoked([PLACE]) == 1
    assert partitions.record_delivery(PLACE, 6) is None
    partitions.assigned([PLACE])
    assert not partitions.owns(before)
    assert partitions.finish([before]) == {}


@given(st.floats(0, 100_000))
def test_a_delay_is_never_shorter_than_was_asked_for_up_to_a_day(seconds: float) -> None:
    retry = Queue("orders.stock.retry", {})
    queue = delay_queue(retry, seconds, {"x-queue-type": "quorum"})
    if seconds < 0.03:
        assert queue == retry
    else:
        assert queue.arguments["x-message-ttl"] >= min(seconds * 1_000, DELAY_STEPS_MS[-1])
        assert queue.arguments["x-dead-letter-routing-key"] == retry.name
        assert queue.arguments["x-queue-type"] == "quorum"


def test_a_store_of_delayed_messages_says_when_it_is_full_and_forgets_what_was_taken_back() -> None:
    delayed = DelayedMessages(max_messages=3, max_bytes=100)
    messages = [IncomingMessage("orders", {}, b"x" * 10, None, number, False) for number in range(3)]
    for number, message in enumerate(messages):
        assert not delayed.full
        delayed.add(message, due=10.0 - number)
    assert delayed.full
    delayed.drop_revoked(lambda incoming: incoming.position != 1)
    assert not delayed.full
    assert delayed.seconds_until_next(now=5.0, limit=60.0) == pytest.approx(3.0)
    assert [one.position for one in delayed.take(now=20.0, limit=9)] == [2, 0]
    delayed.add(messages[0]._replace(body=b"x" * 100), due=0.0)
    assert delayed.full
    assert len(delayed.take(now=20.0, limit=1)) == 1
    assert not delayed.full


@pytest.mark.parametrize("due", ["", "tomorrow", "9" * 400, "2026-01-01T00:00:00"])
@pytest.mark.parametrize("attempts", ["", "-1", "many", "9" * 400, "²"])
def test_headers_that_somebody_else_wrote_into_a_retry_topic_break_nothing(due: str, attempts: str) -> None:
    waited = read_retry_headers({"retryDue": due, "retryAttempts": attempts})
    assert waited.attempts == 0
    assert isinstance(waited.due, float)


def test_the_brokers_own_notes_about_a_wait_are_taken_off_and_others_stay() -> None:
    original = {"id": "1", "x-death": [{"queue": "orders", "count": 2}], "x-last-death-queue": "orders"}
    waiting = copy_properties(BasicProperties(headers=original), [("retryAttempts", "1")], retry=True).headers
    from_broker = {"x-death": [{"queue": "orders.stock.retry.5000", "count": 1}], "x-first-death-reason": "expired"}
    assert headers_before_retry(waiting | from_broker) == original


def test_a_copy_goes_to_no_queue_that_the_originals_sender_named() -> None:
    properties = copy_properties(BasicProperties(headers={"CC": ["other"], "BCC": ["more"], "id": "1"}), [("a", "b")])
    assert properties.headers == {"id": "1", "a": "b"}


def test_of_a_retry_that_does_not_fit_the_frame_the_reason_goes_first() -> None:
    original = BasicProperties(headers={"id": "1", "large": "x" * 900})
    added = [("retryAttempts", "1"), ("retryReason", "y" * 500)]
    assert copy_properties(original, added, max_bytes=1_000).headers == {**original.headers, "retryAttempts": "1"}
