"""The trace's way through the outbox: W3C's ``traceparent`` and ``tracestate`` among an event's headers."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Final

from opentelemetry.context import Context
from opentelemetry.trace import SpanContext, get_current_span
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from pillarbox.events.limits import MAX_HEADERS_BYTES
from pillarbox.events.message import Message

# Not the process's propagator: that would store baggage, too, which may tell of people and has no bound.
_W3C: Final = TraceContextTextMapPropagator()


def with_current_trace(message: Message, own: Mapping[str, str]) -> Message:
    """As it is when no span is current, when its ``own`` headers name a trace, or when they leave no room."""
    current: dict[str, str] = {}
    _W3C.inject(current)
    if not current or any(name.lower() == "traceparent" for name in own):
        return message
    headers = json.dumps({**current, **own}, ensure_ascii=False, separators=(",", ":"))
    return message._replace(headers=headers) if len(headers.encode()) <= MAX_HEADERS_BYTES else message


def context_of(headers: Mapping[str, str]) -> Context:
    """In which the event was added; empty when its headers name none, or nonsense."""
    return _W3C.extract(headers, Context())


def origin_of(context: Context) -> SpanContext:
    """Its span, which may be invalid."""
    return get_current_span(context).get_span_context()
