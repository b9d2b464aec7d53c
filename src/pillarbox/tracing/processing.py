"""The consumer's span: around mark, handlers and commit."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from itertools import islice
from typing import Protocol

from opentelemetry.context import Context
from opentelemetry.trace import Link, Span, SpanKind

from pillarbox.tracing.conventions import MOST_LINKS, described, tracer
from pillarbox.tracing.propagation import context_of, origin_of


class Arrived(Protocol):
    """What a span needs of a received event."""

    @property
    def id(self) -> str: ...
    @property
    def source(self) -> str: ...
    @property
    def headers(self) -> Mapping[str, str]: ...


def processing(scheme: str, consumer: str, events: Sequence[Arrived]) -> AbstractContextManager[Span]:
    """The current span for the length of the block. It goes on with the trace of a single event; a batch begins one."""
    sources = {one.source for one in events}
    name, attributes = described("process", scheme, sources.pop() if len(sources) == 1 else None)
    attributes["messaging.consumer.group.name"] = consumer
    if len(events) == 1:
        attributes["messaging.message.id"] = events[0].id
        parent = context_of(events[0].headers)
        origins = [origin_of(parent)]
    else:
        attributes["messaging.batch.message_count"] = len(events)
        parent, each = Context(), (origin_of(context_of(one.headers)) for one in events)
        origins = [*islice((one for one in each if one.trace_flags.sampled), MOST_LINKS)]
    links = [Link(one) for one in origins if one.is_valid]
    return tracer().start_as_current_span(name, parent, SpanKind.CONSUMER, attributes, links)
