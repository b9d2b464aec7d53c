"""Maps Kafka error codes to publish outcomes: ``Rejected``, ``Unavailable`` (not sent) or ``Unknown`` (maybe stored).

``KafkaError.retriable()`` cannot be used for this, because it is False in every delivery report.
"""

from __future__ import annotations

from typing import Final

from confluent_kafka import KafkaError

from pillarbox.brokers.publishing import Cause, FailureScope, Outcome, Rejected, Unavailable, Unknown

TOO_LARGE: Final = frozenset({KafkaError.MSG_SIZE_TOO_LARGE, KafkaError.RECORD_LIST_TOO_LARGE})

INVALID_DIFFERENT_RECORD: Final = -138
"""The record was rejected because another record in its batch is invalid. confluent-kafka has no constant for it."""

_INVALID: Final = frozenset({KafkaError.INVALID_RECORD, KafkaError.INVALID_MSG_SIZE, KafkaError.POLICY_VIOLATION})

RECORD_BATCH_ERRORS: Final = TOO_LARGE | _INVALID | {KafkaError.INVALID_TIMESTAMP, INVALID_DIFFERENT_RECORD}
"""These errors reject a whole record batch. None of its messages are written, and any of them may be the cause."""

MISSING: Final = frozenset({KafkaError.UNKNOWN_TOPIC_OR_PART, KafkaError._UNKNOWN_TOPIC, KafkaError._UNKNOWN_PARTITION})
"""The topic or partition does not exist. The message is retried, because the topic may be created a little later."""

CAUSES_BY_CODE: Final[dict[int, Cause]] = {
    **dict.fromkeys(MISSING, "destination-missing"),
    KafkaError.TOPIC_AUTHORIZATION_FAILED: "access-denied",
    KafkaError.CLUSTER_AUTHORIZATION_FAILED: "access-denied",
    KafkaError.SASL_AUTHENTICATION_FAILED: "access-denied",
    KafkaError._AUTHENTICATION: "access-denied",
    KafkaError.NOT_ENOUGH_REPLICAS: "too-few-replicas",
    KafkaError.NOT_ENOUGH_REPLICAS_AFTER_APPEND: "too-few-replicas",
    KafkaError.LEADER_NOT_AVAILABLE: "too-few-replicas",
    KafkaError.NOT_LEADER_FOR_PARTITION: "too-few-replicas",
}

_PERMANENT: Final = (
    TOO_LARGE | _INVALID | {KafkaError.TOPIC_EXCEPTION, KafkaError._KEY_SERIALIZATION, KafkaError._VALUE_SERIALIZATION}
)
"""The message itself or the topic name is invalid, so a retry cannot succeed."""

_ADVICE: Final = {
    KafkaError.TOPIC_AUTHORIZATION_FAILED: "grant the relay's user WRITE and DESCRIBE on the topic",
    KafkaError.INVALID_TIMESTAMP: (
        "correct the clock of the relay's host, or check the topic's message.timestamp.before.max.ms and after.max.ms"
    ),
    KafkaError.UNSUPPORTED_FOR_MESSAGE_FORMAT: "raise the topic's message.format.version",
    KafkaError.UNSUPPORTED_COMPRESSION_TYPE: "choose another compression.type in the relay's URL",
}
"""After one of these errors, the broker rejects every message for the topic until an operator follows the advice."""

_EXPLANATIONS: Final = {
    KafkaError.INVALID_RECORD: "a compacted topic rejects events without a key, or the broker validates records",
}

_NOT_WRITTEN: Final = frozenset(
    {
        KafkaError.NOT_ENOUGH_REPLICAS,
        KafkaError.LEADER_NOT_AVAILABLE,
        KafkaError.NOT_LEADER_FOR_PARTITION,
        KafkaError.BROKER_NOT_AVAILABLE,
        KafkaError.KAFKA_STORAGE_ERROR,
        KafkaError.SASL_AUTHENTICATION_FAILED,
        KafkaError.CLUSTER_AUTHORIZATION_FAILED,
        KafkaError._AUTHENTICATION,
        KafkaError._QUEUE_FULL,
    }
)
"""The broker did not store the message, and the message is not at fault."""

_OUTAGE: Final = frozenset(
    {
        KafkaError._TRANSPORT,
        KafkaError._ALL_BROKERS_DOWN,
        KafkaError.NOT_ENOUGH_REPLICAS_AFTER_APPEND,
        # The broker and the producer are out of sync, for example after the broker lost data. No message is at fault.
        KafkaError.OUT_OF_ORDER_SEQUENCE_NUMBER,
        KafkaError.UNKNOWN_PRODUCER_ID,
        KafkaError.INVALID_PRODUCER_EPOCH,
        KafkaError._FATAL,
    }
)
"""The broker may have stored the message, and the destination counts as unhealthy."""

# After a timeout, the publisher purges unconfirmed messages from the client, which reports them with the errors below.
PURGED_IN_FLIGHT: Final = KafkaError._PURGE_INFLIGHT

_PURGED: Final = {
    # _PURGE_QUEUE does not prove that the message was never sent. The client's queue also holds messages that were
    # sent once and are waiting for a retry, so the broker may have stored the message.
    KafkaError._PURGE_QUEUE: "not confirmed in time (it was waiting to be sent or resent)",
    PURGED_IN_FLIGHT: "sent and not confirmed in time",
}

NO_OFFSET: Final = KafkaError._NO_OFFSET
"""Our code for a reported success that no offset proves. librdkafka itself uses this code only in consumers."""

_NO_OFFSET_REASON: Final = (
    "Kafka returned no offset, so the message may not be stored and will be sent again. This can happen once when a"
    " leader changes. If it continues, use a server or proxy that returns offsets"
)


def is_caused_by_purge(fatal_error: KafkaError) -> bool:
    """Return whether the producer stopped only because the publisher purged it, for example at a batch's deadline.

    librdkafka reports that as a violated "gap-less guarantee", and names the cause only in the error's text.
    """
    return any(KafkaError(code).str() in fatal_error.str() for code in _PURGED)


def needs_metadata(code: int) -> bool:
    """Return whether `classify_error` needs a ``problem`` (from the topic's metadata) to classify this code."""
    return code not in (_PERMANENT | MISSING | _NOT_WRITTEN | _ADVICE.keys() | {NO_OFFSET})


_PARTITION_ERRORS: Final = frozenset(
    {
        KafkaError.NOT_ENOUGH_REPLICAS,
        KafkaError.LEADER_NOT_AVAILABLE,
        KafkaError.NOT_LEADER_FOR_PARTITION,
        KafkaError.KAFKA_STORAGE_ERROR,
    }
)
"""The broker is reachable, and the error affects only one partition."""


def classify_error(code: int, text: str, *, problem: str | None = None, broker_reachable: bool = False) -> Outcome:
    """Return the outcome for an error from a delivery report or from ``produce()``.

    An unlisted error code results in ``Unknown``, because the broker may have stored the message.

    Args:
        code: The Kafka error code.
        text: The error message.
        problem: What is wrong with the topic, or None if it is healthy.
        broker_reachable: True if the cluster answered the request for the topic's metadata.
    """
    if code == NO_OFFSET:
        return Unknown(_NO_OFFSET_REASON, scope="broker", certain=True)

    cause = CAUSES_BY_CODE.get(code)
    if code in _PERMANENT:
        if code in _EXPLANATIONS:
            text = f"{text} ({_EXPLANATIONS[code]})"
        return Rejected(text, scope="event", certain=True)

    if code in _ADVICE:
        return Rejected(f"{text}: {_ADVICE[code]}", scope="destination", certain=True, cause=cause)
    if code in MISSING:
        return Rejected(text, scope="destination", certain=True, cause=cause)

    if code in _NOT_WRITTEN:
        scope: FailureScope = "destination" if code in _PARTITION_ERRORS else "broker"
        return Unavailable(text, scope=scope, certain=True, cause=cause)

    reason = _PURGED.get(code, text)
    if problem is not None:
        scope = "destination" if broker_reachable else "broker"
        return Unknown(f"{reason}: {problem}", scope=scope, certain=True, cause=cause)

    if code in _OUTAGE or code == KafkaError._PURGE_QUEUE:
        return Unknown(reason, scope="broker", certain=True, cause=cause)
    return Unknown(reason, scope="event", certain=False, cause=cause)
