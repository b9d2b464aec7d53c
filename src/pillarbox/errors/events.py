"""Errors in encoding, routing or decoding an event."""

from pillarbox.errors.base import PillarboxError


class EventError(PillarboxError):
    """The base class for events that cannot be encoded, routed or decoded."""


class InvalidEventError(EventError, code="PB-010"):
    """A field of the event has the wrong type, is empty, is too long or contains unsupported characters."""


class InvalidEventIdError(EventError, code="PB-077"):
    """The event ID is not a UUID."""

    fix = "Pass the complete UUID. To look it up, run `pillarbox find --aggregate ID` or `pillarbox find --key KEY`."


class SerializationError(EventError, code="PB-011"):
    """The payload cannot be encoded without loss."""

    fix = (
        "Use JSON types, Decimal, UUID, date, datetime, dataclasses, or msgspec or Pydantic models. Alternatively, "
        "pass bytes with a content type."
    )


class PayloadTooLargeError(EventError, code="PB-012"):
    """The encoded payload exceeds the outbox's size limit."""

    fix = "Store the body elsewhere and send a reference, or raise max_payload_bytes (and the broker's own limit)."


class AggregateIdMissingError(EventError, code="PB-013"):
    """The aggregate ID is None, usually because the row has no primary key yet."""

    fix = "Call session.flush() between session.add(row) and outbox.add(...), so that the row gets its ID."


class NoDestinationError(EventError, code="PB-014"):
    """The event has no destination, or the destination is empty."""

    fix = "Pass to='topic' (or Exchange(name, routing_key)), or configure routes: {event type: destination}."


class UndeclaredEventTypeError(EventError, code="PB-015"):
    """The payload's class does not declare an event type."""

    fix = "Decorate it with @event_type('name', version=1), or pass Event(..., type='name')."


class DeserializationError(EventError, code="PB-016"):
    """The message body does not match the handler's payload type."""

    fix = "Compare the producer's event type and schema version with the class that the handler is registered for."


class MalformedMessageError(DeserializationError):
    """The message is not an event: it has no ID or type, an unexpected content type, or invalid JSON."""


class InvalidWebhookError(EventError, code="PB-180"):
    """A received webhook has no valid signature, is too old, or is malformed."""

    fix = "Check that both sides use the same secret, and pass the request's body exactly as it arrived."


class NewerSchemaVersionError(DeserializationError, code="PB-017"):
    """The event has a higher schema version than the consumer supports."""

    fix = "Update the consumer and replay the dead letter, or set FailurePolicy(on_newer_version=...)."


class SchemaLookupError(EventError, code="PB-190"):
    """The schema registry is unavailable, denies access, or lacks or rejects a schema. A consumer retries the event."""

    fix = "Check that the registry is running, that it has the schema, and that the credentials allow reading it."


class UnresolvedSchemaError(EventError, code="PB-191"):
    """The event's codec needs a schema ID, which the process has not fetched from the schema registry."""

    fix = "Call SchemaRegistry.resolve_schemas with the event's class when the process starts."


class UnsupportedWithDebeziumError(EventError, code="PB-114"):
    """Debezium publishes each event immediately, to one Kafka topic.

    The event cannot be delayed, canceled or redirected, and the outbox cannot have tasks.
    """

    fix = "Add one event per topic at the time it is due, or keep such events in a second outbox that has a relay."
