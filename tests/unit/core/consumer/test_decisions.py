"""Consumer logic that needs no database or broker: retry decisions, headers and Kafka offsets."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

import pillarbox.testing
from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.brokers.kafka.offsets import PartitionTracker
from pillarbox.brokers.kafka.reader import readable_headers
from pillarbox.brokers.rabbitmq.encoding import text_headers
from pillarbox.core.consumer.handlers.registry import DecodedEvent, HandlerRegistry, Unhandled, decode_message
from pillarbox.core.consumer.parking.failure_handling import compute_fingerprint, decide_after_failure
from pillarbox.core.consumer.reporting.error_reporting import MAX_REASON_LENGTH, format_reason
from pillarbox.core.consumer.settings import FailurePolicy
from pillarbox.errors import DeserializationError
from pillarbox.support.config.retry import RetryPolicy

PARTITION = ("orders", 0)


def test_every_exported_testing_name_exists() -> None:
    for name in pillarbox.testing.__all__:
        assert getattr(pillarbox.testing, name) is not None


# Retries and dead letters


def test_failure_is_retried_until_the_attempts_are_exhausted() -> None:
    policy = FailurePolicy(retry=RetryPolicy(base=1, cap=8, max_attempts=3, jitter=False))
    failures = [decide_after_failure(ValueError("no such order"), attempts, policy) for attempts in (1, 2, 3)]
    assert [(failure.attempts, failure.delay) for failure in failures] == [(1, 1.0), (2, 2.0), (3, None)]
    assert {failure.error for failure in failures} == {"ValueError: no such order"}


@given(st.text())
def test_a_reason_is_one_line_that_can_be_stored(text: str) -> None:
    reason = format_reason(ValueError(text))
    assert 0 < len(reason) <= MAX_REASON_LENGTH
    assert reason.isprintable() or not {"\n", "\r", "\0"} & set(reason)
    reason.encode()


# Incoming messages

VALID_HEADERS = {"id": "1", "eventType": "order.created", "occurredAt": "2026-01-02T03:04:05Z"}


def incoming(headers: dict[str, str], body: bytes = b"{}") -> IncomingMessage:
    return IncomingMessage("orders", headers, body, None, None, redelivered=False)


def test_event_without_a_handler_is_decoded_as_unhandled() -> None:
    assert decode_message(incoming(VALID_HEADERS), HandlerRegistry()) == Unhandled("1", "order.created")


def test_empty_event_id_is_rejected() -> None:
    with pytest.raises(DeserializationError):
        decode_message(incoming(VALID_HEADERS | {"id": ""}), HandlerRegistry())


def test_decoded_event_is_formatted_with_its_id_type_and_source() -> None:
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


def test_amqp_header_name_that_is_not_utf8_is_tolerated() -> None:
    # pika delivers such a name as bytes.
    headers = text_headers({**VALID_HEADERS, b"\xff\xfe": "x"})  # type: ignore[dict-item]
    assert headers["\ufffd\ufffd"] == "x"
    assert isinstance(decode_message(incoming(headers), HandlerRegistry()), Unhandled)


def test_kafka_header_name_that_is_not_utf8_is_tolerated() -> None:
    class Message:
        def headers(self) -> list[tuple[str, bytes]]:
            # This is the error that confluent-kafka raises.
            raise SystemError("<method 'headers'> returned a result with an exception set")

    assert readable_headers(Message()) == []  # type: ignore[arg-type]


# Kafka offsets


def test_committed_offset_never_passes_an_unfinished_message() -> None:
    partitions = PartitionTracker()
    partitions.assigned([PARTITION])
    five, six, seven = (partitions.record_delivery(PARTITION, offset) for offset in (5, 6, 7))
    assert five is not None
    assert six is not None
    assert seven is not None
    assert partitions.finish([six]) == {PARTITION: 5}
    assert partitions.finish([five]) == {PARTITION: 7}
    assert partitions.finish([seven]) == {PARTITION: 8}


def test_message_delivered_before_a_revocation_is_never_committed_after_it() -> None:
    partitions = PartitionTracker()
    partitions.assigned([PARTITION])
    before = partitions.record_delivery(PARTITION, 5)
    assert before is not None
    assert partitions.owns(before)
    assert partitions.revoked([PARTITION]) == 1
    assert not partitions.owns(before)
    assert partitions.finish([before]) == {}
    assert partitions.record_delivery(PARTITION, 6) is None
    partitions.assigned([PARTITION])  # a new assignment of the same partition
    assert not partitions.owns(before)
    assert partitions.finish([before]) == {}


@pytest.mark.parametrize(
    ("retry", "expected"),
    [
        (RetryPolicy(), (2, 600, 90)),
        (RetryPolicy(cap=3600), (2, 3600, 90)),
        (RetryPolicy(cap=1), (1, 1, 90)),
        (RetryPolicy(base=120), (120, 600, 90)),
        (RetryPolicy(base=900), (900, 900, 90)),
        (RetryPolicy(max_attempts=10), (2, 600, 10)),
        (RetryPolicy.model_validate({"jitter": False}), (2, 600, 90)),
        (RetryPolicy(base=120).model_copy(update={"max_attempts": 5}), (120, 600, 5)),
    ],
)
def test_omitted_retry_fields_keep_the_defaults_of_a_consumer(retry: RetryPolicy, expected: tuple[int, ...]) -> None:
    policy = FailurePolicy(retry=retry).retry
    assert (policy.base, policy.cap, policy.max_attempts) == expected


def test_fingerprint_depends_on_the_event_type_and_the_function_but_not_on_the_message() -> None:
    def email(order: int) -> None:
        raise ConnectionError(order)

    def crm(order: int) -> None:
        raise ConnectionError(order)

    fingerprints = []
    for order, (event_type, handler) in enumerate([("a", email), ("a", email), ("a", crm), ("b", email)]):
        with pytest.raises(ConnectionError) as caught:
            handler(order)
        fingerprints.append(compute_fingerprint(event_type, caught.value))
    assert fingerprints[0] == fingerprints[1]
    assert len(set(fingerprints)) == 3
