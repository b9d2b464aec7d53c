"""What a consumer decides, without database or broker."""

from datetime import UTC, datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pika import BasicProperties

import pillarbox.testing
from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.brokers.dead_letters import dead_letter_headers, dead_letter_name, fit_headers
from pillarbox.brokers.kafka.offsets import PartitionTracker
from pillarbox.brokers.kafka.reader import readable_headers
from pillarbox.brokers.rabbitmq.encoding import MAX_PROPERTIES, copy_properties, text_headers
from pillarbox.consumer.failure_handling import (
    MAX_REASON_LENGTH,
    MoveToDeadLetters,
    RetryLater,
    decide_after_failure,
    format_reason,
)
from pillarbox.consumer.handlers import DecodedEvent, HandlerRegistry, Unhandled, decode_message
from pillarbox.errors import DeserializationError
from pillarbox.retry import RetryPolicy

PLACE = ("orders", 0)


def test_every_name_for_tests_is_there() -> None:
    for name in pillarbox.testing.__all__:
        assert getattr(pillarbox.testing, name) is not None


# After a failure ------------------------------------------------------------------------------------------------------


def test_a_failure_is_tried_again_until_the_attempts_are_used_up() -> None:
    policy = RetryPolicy(base=1, cap=8, max_attempts=3, jitter=False)
    error = ValueError("no such order")
    assert decide_after_failure(error, 1, policy, 0.5) == RetryLater(1.0, 1)
    assert decide_after_failure(error, 2, policy, 0.5) == RetryLater(2.0, 2)
    assert decide_after_failure(error, 3, policy, 0.5) == MoveToDeadLetters("ValueError: no such order", 3)
    assert decide_after_failure(error, 1, policy, 0.5, final=True) == MoveToDeadLetters("ValueError: no such order", 1)


@given(st.text())
def test_a_reason_is_one_line_that_fits_a_header(text: str) -> None:
    reason = format_reason(ValueError(text))
    assert 0 < len(reason) <= MAX_REASON_LENGTH
    assert reason.isprintable() or not {"\n", "\r", "\0"} & set(reason)
    reason.encode()


def test_a_dead_letter_says_where_it_stood_and_why_it_is_there() -> None:
    moment = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)
    made = dead_letter_headers(incoming({}), "stock", "0/17", reason="r", attempts=5, at=moment)
    assert dict(made) == {
        "deadLetterReason": "r",
        "deadLetterAttempts": "5",
        "deadLetterConsumer": "stock",
        "deadLetterSource": "orders",
        "deadLetterPosition": "0/17",
        "deadLetterAt": "2026-01-02T03:04:05.000000Z",
    }
    assert dead_letter_name("orders", "stock") == "orders.stock.dead"


# What came ------------------------------------------------------------------------------------------------------------

GOOD = {"id": "1", "eventType": "order.created", "occurredAt": "2026-01-02T03:04:05Z"}


def incoming(headers: dict[str, str], body: bytes = b"{}") -> IncomingMessage:
    return IncomingMessage("orders", headers, body, None, None, redelivered=False)


def test_an_event_of_a_type_without_handler_is_told_apart() -> None:
    assert decode_message(incoming(GOOD), HandlerRegistry()) == Unhandled("1", "order.created")


def test_an_empty_id_is_refused() -> None:
    with pytest.raises(DeserializationError):
        decode_message(incoming(GOOD | {"id": ""}), HandlerRegistry())


def test_the_text_of_an_event_for_logs_names_it() -> None:
    assert str(DecodedEvent("1", "order.created", "orders", ())) == "event 1 (order.created) of 'orders'"


def test_amqp_header_values_become_text() -> None:
    table = {"a": "x", "b": b"\xff", "n": 5, "t": True, "none": None, "deaths": [{"queue": "q", "count": 2}]}
    assert text_headers(table) == {
        "a": "x",
        "b": "\ufffd",
        "n": "5",
        "t": "true",
        "deaths": '[{"queue": "q", "count": 2}]',
    }


def test_an_amqp_header_whose_name_is_no_text_stops_nobody() -> None:
    headers = text_headers({**GOOD, b"\xff\xfe": "x"})  # type: ignore[dict-item]  # so pika delivers it
    assert headers["\ufffd\ufffd"] == "x"
    assert isinstance(decode_message(incoming(headers), HandlerRegistry()), Unhandled)


def test_a_dead_letter_leaves_out_the_largest_headers_rather_than_burst_the_frame() -> None:
    added = [("deadLetterReason", "r" * 2_000)]
    small = BasicProperties(headers={"a": "1"}, message_id="m")
    assert copy_properties(small, added).headers == {"a": "1", "deadLetterReason": "r" * 2_000}
    large = BasicProperties(headers={"a": "1", "big": "x" * 130_960, "b": "2"}, message_id="m", expiration="60000")
    copied = copy_properties(large, added)
    assert copied.headers == {"a": "1", "b": "2", "deadLetterReason": "r" * 100, "deadLetterLeftOut": "big"}
    assert sum(map(len, copied.encode())) <= MAX_PROPERTIES
    assert large.headers["big"] == "x" * 130_960


def test_a_dead_letter_shortens_its_reason_to_keep_the_original_headers() -> None:
    original = BasicProperties(headers={"big": "x" * 130_800})
    copied = copy_properties(original, [("deadLetterReason", "r" * 2_000)])
    assert copied.headers == {**original.headers, "deadLetterReason": "r" * 100}


def test_fitting_thousands_of_headers_encodes_them_only_a_few_times() -> None:
    attempts = []

    def fits(headers: dict[str, str]) -> bool:
        attempts.append(len(headers))
        return len(headers) <= 1_000

    fitted = fit_headers({str(n): "" for n in range(5_000)} | GOOD, {"deadLetterReason": "r"}, fits)
    assert (len(fitted), fitted["id"]) == (1_000, "1")
    assert len(attempts) < 30


def test_a_kafka_header_whose_name_is_no_text_stops_nobody() -> None:
    class Message:
        def headers(self) -> list[tuple[str, bytes]]:
            raise SystemError("<method 'headers'> returned a result with an exception set")  # so the client says it

    assert readable_headers(Message()) == []  # type: ignore[arg-type]


# Kafka's partitions ---------------------------------------------------------------------------------------------------


def test_the_offset_to_commit_is_below_everything_unfinished() -> None:
    partitions = PartitionTracker()
    partitions.assigned([PLACE])
    five, six, seven = (partitions.record_delivery(PLACE, offset) for offset in (5, 6, 7))
    assert five is not None
    assert six is not None
    assert seven is not None
    assert partitions.finish([six]) == {PLACE: 5}
    assert partitions.finish([five]) == {PLACE: 7}
    assert partitions.finish([seven]) == {PLACE: 8}


def test_nothing_that_was_handed_out_before_a_revocation_is_committed_after_it() -> None:
    partitions = PartitionTracker()
    partitions.assigned([PLACE])
    before = partitions.record_delivery(PLACE, 5)
    assert before is not None
    assert partitions.owns(before)
    assert partitions.revoked([PLACE]) == 1
    assert not partitions.owns(before)
    assert partitions.finish([before]) == {}
    assert partitions.record_delivery(PLACE, 6) is None
    partitions.assigned([PLACE])  # back again: another holding
    assert not partitions.owns(before)
    assert partitions.finish([before]) == {}
