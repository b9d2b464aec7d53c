"""Convert message headers to and from CloudEvents 1.0 in Kafka's binary mode. The body does not change.

Each attribute is a header with the prefix ``ce_``, except for ``content-type`` (Kafka Protocol Binding for CloudEvents,
section 3.2). Fields that have no standard attribute become the extensions ``schemaversion`` and ``aggregatetype``. The
user's headers keep their names. ``traceparent`` and ``tracestate`` are also sent as the Distributed Tracing extension.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import Final

SOURCE: Final = "ce_source"
SPEC_VERSION: Final = "ce_specversion"
OUTBOX_SOURCE: Final = "ce_outboxsource"
"""A copy of ``ce_source``, which shows that a Pillarbox outbox created the event.

CloudEvents IDs are only unique per source, so consumers normally derive an event ID (`foreign.assign_event_id`).
An outbox's IDs are globally unique, so consumers use ``ce_id`` unchanged if this header equals ``ce_source``. The two
differ if another producer has copied the headers and set its own source.
"""
PREFIXES: Final = ("ce_", "ce-", "cloudevents_", "cloudevents:")
"""The prefixes of attributes in lowercase: for Kafka, for RabbitMQ and NATS, and two for AMQP 1.0."""
_SUBJECT: Final = "ce_subject"

NAMES: Final[Mapping[str, str]] = MappingProxyType(
    {
        "id": "ce_id",
        "eventType": "ce_type",
        "schemaVersion": "ce_schemaversion",
        "occurredAt": "ce_time",
        "contentType": "content-type",
        "aggregateType": "ce_aggregatetype",
        "aggregateId": _SUBJECT,
    }
)
"""Maps Pillarbox's header names to the CloudEvents header names."""

_TRACE: Final[Mapping[str, str]] = MappingProxyType({"traceparent": "ce_traceparent", "tracestate": "ce_tracestate"})
RESERVED: Final = frozenset({*NAMES.values(), SOURCE, OUTBOX_SOURCE, SPEC_VERSION, *_TRACE.values()})
_URI_REFERENCE: Final = re.compile(r"(?:[A-Za-z0-9\-._~:/?#\[\]@!$&'()*+,;=]|%[0-9A-Fa-f]{2})+")


def is_valid_source(text: str) -> bool:
    """Return True if ``text`` is a valid ``source`` attribute: a non-empty URI reference such as ``/shop``."""
    return _URI_REFERENCE.fullmatch(text) is not None


def to_binary(headers: Iterable[tuple[str, str]], source: str) -> list[tuple[str, str]]:
    """Convert the result of `message.to_headers` to the headers of a CloudEvent from ``source``.

    A user's header is dropped if it has the same name as one of the attributes.
    """
    converted = [(SPEC_VERSION, "1.0"), (SOURCE, source), (OUTBOX_SOURCE, source)]
    for name, value in headers:
        if name in NAMES:
            converted.append((NAMES[name], value))
        elif name not in RESERVED:
            converted.append((name, value))
            if name in _TRACE:
                converted.append((_TRACE[name], value))

    return converted


def is_cloudevent(headers: Mapping[str, str]) -> bool:
    """Return True if the message is a CloudEvent in binary mode. A message with an ``id`` header never is."""
    return "id" not in headers and headers.get(SPEC_VERSION, "").startswith("1.") and NAMES["id"] in headers


def to_plain(headers: Mapping[str, str]) -> dict[str, str]:
    """Convert the headers of any producer's CloudEvent to Pillarbox's names. Other headers are returned unchanged.

    The source and unknown attributes keep their ``ce_`` names, so that handlers can read them.
    """
    if not is_cloudevent(headers):
        return dict(headers)

    remaining_headers = {name: value for name, value in headers.items() if name not in (SPEC_VERSION, OUTBOX_SOURCE)}
    converted = {}
    for plain_name, name in NAMES.items():
        # The subject counts as an aggregate ID only if the event also has an aggregate type.
        if name in remaining_headers and (name != _SUBJECT or "aggregateType" in converted):
            converted[plain_name] = remaining_headers.pop(name)

    for plain_name, name in _TRACE.items():
        if name in remaining_headers:
            value = remaining_headers.pop(name)
            remaining_headers.setdefault(plain_name, value)

    return remaining_headers | converted
