"""Describe the events that an application sends and receives as an AsyncAPI 3.0 document."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Hashable, Iterable
from typing import Any, Literal, NamedTuple
from urllib.parse import parse_qs

from pillarbox.brokers.kafka.url import CLOUDEVENTS_OPTION
from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.core.consumer.consumer import Consumer, runtime_of
from pillarbox.core.outbox.drafts import Routes
from pillarbox.errors import DuplicateEventTypeError, SerializationError
from pillarbox.events import cloudevents
from pillarbox.events.codec import JSON
from pillarbox.events.destination import Destination, destinations
from pillarbox.events.message import AGGREGATE_ID, AGGREGATE_TYPE, CONTENT_TYPE, ID, OCCURRED_AT, TYPE, VERSION
from pillarbox.events.schemas.json_schema import Schema, SchemaMode, generate_schema
from pillarbox.events.types import declared_type, find_codec, find_declared_type, find_destinations

_Format = Literal["plain", "cloudevents", "received"]
"""How a message carries its ID and type. The format of a received message is up to its producer."""


class _EventSchema(NamedTuple):
    """An event type and its payload class, which is ``Any`` if the application has none."""

    name: str
    payload_type: Any = Any

    @property
    def version(self) -> int | None:
        declared = find_declared_type(self.payload_type)
        return declared.version if declared else None

    def __str__(self) -> str:
        return self.name if self.version is None else f"{self.name}.v{self.version}"


def build_document(
    title: str,
    version: str,
    broker: ResolvedBroker,
    routes: Routes,
    consumers: Iterable[Consumer],
    classes: Collection[type],
) -> tuple[dict[str, Any], list[str]]:
    """Return the document, and the names of the event types that have neither a route nor a handler.

    The document lists no servers, because their addresses differ between environments and can contain credentials.

    Args:
        broker: The application's broker.
        classes: The application's ``@event_type`` classes.

    Raises:
        SerializationError: A payload class has no JSON Schema (PB-011).
        DuplicateEventTypeError: Two classes declare the same version of a routed event type (PB-053).
    """
    document = _Document()
    uses_cloudevents = broker.scheme == "kafka" and CLOUDEVENTS_OPTION in parse_qs(broker.url.partition("?")[2])
    broker_format: _Format = "cloudevents" if uses_cloudevents else "plain"

    declared = [_EventSchema(declared_type(cls).name, cls) for cls in classes]
    declared.sort(key=lambda event: (event.name, event.version, repr(event.payload_type)))

    routes_by_name = {}
    for key, to in routes.items():
        name = key if isinstance(key, str) else declared_type(key).name
        routes_by_name[name] = to

    sent_names = dict.fromkeys(routes_by_name)
    sent_names |= dict.fromkeys(event.name for event in declared if find_destinations(event.payload_type))
    for name in sent_names:
        for event in _find_versions(name, declared, routes):
            to = destinations(routes_by_name[name]) if name in routes_by_name else find_destinations(event.payload_type)
            for destination in to:
                channel_name, fields = _describe_destination(destination, name, broker.scheme)
                channel = document.add_channel(channel_name, fields)
                message = document.add_message(event, broker_format)
                document.add_operation(action="send", name="send", channel=channel, message=message)

    used_names = set(sent_names)
    for consumer in consumers:
        used_names.update(consumer.event_types)
        _add_consumer(document, consumer)

    unrouted = [event for event in declared if event.name not in used_names]
    for event in unrouted:
        document.add_message(event, broker_format)

    return document.to_dict(title, version), sorted({event.name for event in unrouted})


def _find_versions(name: str, declared: list[_EventSchema], routes: Routes) -> list[_EventSchema]:
    """Return the class of each version of an event type. A class that is a key of the routes takes precedence."""
    events = [event for event in declared if event.name == name]
    routed_versions = {event.version for event in events if event.payload_type in routes}

    by_version: dict[int | None, _EventSchema] = {}
    for event in events:
        if event.payload_type not in routes and event.version in routed_versions:
            continue

        other = by_version.setdefault(event.version, event)
        if other != event:
            raise DuplicateEventTypeError(
                f"Both {other.payload_type} and {event.payload_type} declare version {event.version} of {name!r}.",
                fix="Use the class that the application publishes as the key of its route.",
            )

    return list(by_version.values()) or [_EventSchema(name)]


def _describe_destination(destination: Destination, event_type: str, scheme: str) -> tuple[str, dict[str, Any]]:
    """Return a name for the destination's channel, and the channel's fields."""
    name, routing_key = destination
    if scheme.startswith("amqp"):
        address = event_type if routing_key is None else routing_key
        binding = {"is": "routingKey", "exchange": {"name": name}}
        return f"{name}.{address}".strip("."), {"address": address, "bindings": {"amqp": binding}}

    address = f"{name}.{routing_key}" if scheme == "nats" and routing_key else name
    return address, {"address": address}


def _add_consumer(document: _Document, consumer: Consumer) -> None:
    runtime = runtime_of(consumer)
    for source in consumer.sources:
        fields: dict[str, Any] = {"address": source}
        if runtime.broker.scheme.startswith("amqp"):
            queue = runtime.broker.adapter.queue_name(consumer.name, source)
            fields = {"address": queue, "bindings": {"amqp": {"is": "queue", "queue": {"name": queue}}}}

        channel = document.add_channel(fields["address"], fields)
        for name in consumer.event_types:
            types = [handler.payload_type for handler in runtime.handlers.for_type(name)]
            payload_classes = [cls for cls in types if cls not in (Any, object, bytes)]
            for payload_type in payload_classes or [Any]:
                messages = document.find_sent(channel, name)
                if not messages:
                    messages = [document.add_message(_EventSchema(name, payload_type), "received")]

                for message in messages:
                    document.add_operation(
                        action="receive", name=f"receive.{consumer.name}", channel=channel, message=message
                    )


class _Document:
    """Collects the parts of a document. Adding a part again returns the key that it already has."""

    def __init__(self) -> None:
        self._channels: dict[str, Any] = {}
        self._operations: dict[str, Any] = {}
        self._messages: dict[str, Any] = {}
        self._schemas: dict[str, Schema] = {}
        self._keys: dict[Hashable, str] = {}

    def add_channel(self, name: str, fields: dict[str, Any]) -> str:
        key = self._choose_key(json.dumps(fields), name, self._channels)
        self._channels.setdefault(key, {**fields, "messages": {}})
        return key

    def add_message(self, event: _EventSchema, message_format: _Format) -> str:
        name = f"{event}.received" if message_format == "received" else str(event)
        key = self._choose_key((event, message_format), name, self._messages)
        if key in self._messages:
            return key

        message: dict[str, Any] = {"name": event.name}
        if event.version is not None:
            message["x-schema-version"] = event.version
        if message_format != "received":
            message["headers"] = _describe_headers(event, message_format)

        mode: SchemaMode = "validation" if message_format == "received" else "serialization"
        message |= self._describe_payload(event, key, mode)
        self._messages[key] = message
        return key

    def find_sent(self, channel: str, event_type: str) -> list[str]:
        """Return the messages of this type that the application sends to a channel. Only those describe headers."""
        messages = {key: self._messages[key] for key in self._channels[channel]["messages"]}
        return [key for key, message in messages.items() if message["name"] == event_type and "headers" in message]

    def add_operation(self, action: Literal["send", "receive"], name: str, channel: str, message: str) -> None:
        self._channels[channel]["messages"][message] = {"$ref": f"#/components/messages/{message}"}

        key = self._choose_key((name, channel), f"{name}.{channel}", self._operations)
        operation: Any = {"action": action, "channel": {"$ref": f"#/channels/{channel}"}, "messages": []}
        messages = self._operations.setdefault(key, operation)["messages"]

        reference = {"$ref": f"#/channels/{channel}/messages/{message}"}
        if reference not in messages:
            messages.append(reference)

    def to_dict(self, title: str, version: str) -> dict[str, Any]:
        return {
            "asyncapi": "3.0.0",
            "info": {"title": title, "version": version},
            "channels": self._channels,
            "operations": self._operations,
            "components": {"messages": self._messages, "schemas": self._schemas},
        }

    def _choose_key(self, identity: Hashable, name: str, taken: Collection[str]) -> str:
        """Return the key of a part of the document. For a new part, derive an unused key from ``name``.

        AsyncAPI allows few characters in a key, so different names can need a number to stay different.
        """
        if identity not in self._keys:
            base = re.sub(r"[^A-Za-z0-9._-]", "_", name)
            candidates = (base, *(f"{base}-{number}" for number in range(2, len(taken) + 2)))
            self._keys[identity] = next(key for key in candidates if key not in taken)
        return self._keys[identity]

    def _describe_payload(self, event: _EventSchema, key: str, mode: SchemaMode) -> dict[str, Any]:
        cls = event.payload_type
        if cls is Any:
            return {}
        if codec := find_codec(cls):
            return {"contentType": codec.content_type}

        try:
            schema, definitions = generate_schema(cls, key, mode)
        except Exception as error:  # Pydantic runs the class's own schema methods.
            raise SerializationError(
                f"The payload class {cls} of {event.name!r} has no JSON Schema: {str(error).rstrip('.')}.",
                fix="Annotate its fields with types that msgspec or Pydantic can describe.",
            ) from error

        self._schemas |= definitions
        return {"contentType": JSON, "payload": schema}


def _describe_headers(event: _EventSchema, message_format: _Format) -> Schema:
    text = {"type": "string"}
    event_id = text | {"description": "The event ID. It is the same in every delivery, so use it to skip duplicates."}
    required = {
        ID: event_id,
        TYPE: text | {"const": event.name},
        VERSION: text if event.version is None else text | {"const": str(event.version)},
        OCCURRED_AT: text | {"format": "date-time"},
        CONTENT_TYPE: text,
    }
    optional = {AGGREGATE_TYPE: text, AGGREGATE_ID: text}

    if message_format == "cloudevents":
        required = {cloudevents.NAMES[name]: schema for name, schema in required.items()}
        required |= {cloudevents.SOURCE: text, cloudevents.SPEC_VERSION: text | {"const": "1.0"}}
        optional = {cloudevents.NAMES[name]: schema for name, schema in optional.items()}

    return {"type": "object", "properties": required | optional, "required": list(required)}
