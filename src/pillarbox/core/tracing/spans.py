"""Trace context propagation, and the spans of relays and consumers.

The outbox stores the current trace context in an event's W3C `traceparent` and `tracestate` headers. Relays and
consumers create their spans from those headers, following OpenTelemetry's semantic conventions for messaging.
"""

from __future__ import annotations

import json
import logging
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import lru_cache
from importlib.metadata import version
from itertools import islice
from typing import Final, Protocol

from opentelemetry.context import Context
from opentelemetry.trace import (
    Link,
    Span,
    SpanContext,
    SpanKind,
    StatusCode,
    Tracer,
    TracerProvider,
    get_current_span,
    get_tracer_provider,
)
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from pillarbox.brokers.publishing import Confirmed, Outcome, Withheld
from pillarbox.events.limits import MAX_HEADERS_BYTES
from pillarbox.events.message import Message
from pillarbox.support.text.logs import get_logger

log = get_logger("pillarbox.tracing")

Attributes = dict[str, str | int]

MAX_LINKS: Final = 128
"""The maximum number of links in a span. The OpenTelemetry SDK drops links beyond this number."""

# The next three limits apply to each relay and each second.
MAX_EVENT_SPANS: Final = 25
MAX_BATCH_SPANS: Final = 2
_MAX_SEARCHED_EVENTS: Final = 5_000  # How many events are searched for a sampled trace.

# Do not use the global propagator: it would also store baggage, which may contain personal data and has no size limit.
_MESSAGING_SYSTEMS: Final = {"amqp": "rabbitmq", "amqps": "rabbitmq", "sqs": "aws_sqs", "sns": "aws.sns"}
"""The names that OpenTelemetry's conventions have for the brokers of these URL schemes."""

_PROPAGATOR: Final = TraceContextTextMapPropagator()

# Matches a traceparent whose last hex digit is odd, which means that its "sampled" flag is set. This search is much
# faster than parsing every event's headers.
_SAMPLED_TRACEPARENT: Final = re.compile(r'"traceparent": ?".{54}[13579bdf]"')


def tracer() -> Tracer:
    return _cached_tracer(get_tracer_provider())


@lru_cache(maxsize=1)
def _cached_tracer(provider: TracerProvider) -> Tracer:
    return provider.get_tracer("pillarbox", version("pillarbox"))


def mark_failed(span: Span, error_type: str, reason: str | None = None) -> None:
    """Set a span's status to ERROR. `error_type` must have low cardinality, while `reason` can be any text."""
    span.set_attribute("error.type", error_type)
    span.set_status(StatusCode.ERROR, reason)


def _name_and_attributes(operation: str, scheme: str, destination: str | None) -> tuple[str, Attributes]:
    """Return a span's name and common attributes. `destination` is None for a batch with several destinations."""
    attributes: Attributes = {
        "messaging.system": _MESSAGING_SYSTEMS.get(scheme, scheme),
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
    }
    if destination is None:
        return operation, attributes
    return f"{operation} {destination}", attributes | {"messaging.destination.name": destination}


# Propagation


def with_current_trace(message: Message, user_headers: Mapping[str, str]) -> Message:
    """Add the current trace context to a message's headers.

    The message is unchanged if there is no current span, if `user_headers` already has a `traceparent`, or if the
    headers would exceed their size limit.
    """
    trace_headers: dict[str, str] = {}
    _PROPAGATOR.inject(trace_headers)
    if not trace_headers or any(name.lower() == "traceparent" for name in user_headers):
        return message

    stored_headers = json.loads(message.headers) if message.headers else {}
    headers = json.dumps({**trace_headers, **stored_headers}, ensure_ascii=False, separators=(",", ":"))
    if len(headers.encode()) > MAX_HEADERS_BYTES:
        return message
    return message._replace(headers=headers)


def _extract_context(headers: Mapping[str, str]) -> Context:
    """Return the trace context of the code that added an event. It is empty if the headers are missing or malformed."""
    return _PROPAGATOR.extract(headers, Context())


def _span_context(context: Context) -> SpanContext:
    return get_current_span(context).get_span_context()


# Consumers


class ReceivedEvent(Protocol):
    """The fields of a received event that a consumer's span needs."""

    @property
    def id(self) -> str: ...
    @property
    def source(self) -> str: ...  # The topic or queue.
    @property
    def headers(self) -> Mapping[str, str]: ...


def start_process_span(scheme: str, consumer: str, events: Sequence[ReceivedEvent]) -> AbstractContextManager[Span]:
    """Start the span that covers a consumer's transaction, as the current span.

    For a single event, the span continues that event's trace. For a batch, it starts a new trace that links to the
    traces of the events.
    """
    sources = {event.source for event in events}
    common_source = sources.pop() if len(sources) == 1 else None
    name, attributes = _name_and_attributes("process", scheme, common_source)
    attributes["messaging.consumer.group.name"] = consumer

    if len(events) == 1:
        attributes["messaging.message.id"] = events[0].id
        parent = _extract_context(events[0].headers)
        linked = [_span_context(parent)]
    else:
        attributes["messaging.batch.message_count"] = len(events)
        parent = Context()
        producers = (_span_context(_extract_context(event.headers)) for event in events)
        sampled = (producer for producer in producers if producer.trace_flags.sampled)
        linked = list(islice(sampled, MAX_LINKS))

    links = [Link(span_context) for span_context in linked if span_context.is_valid]
    return tracer().start_as_current_span(name, parent, SpanKind.CONSUMER, attributes, links)


# Relays


class SendSpans:
    """Records the `send` spans of one relay. This class is not thread-safe.

    Creating a span takes as long as publishing several events, so the number of spans per second is limited. The spans
    are created after the batch has finished: one for each event with a sampled trace, and one for the whole batch. The
    messages are not changed, so consumers still receive the trace context of the code that added the event.
    """

    def __init__(self, scheme: str, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._scheme = scheme
        self._monotonic = monotonic
        self._reset_at = monotonic()
        self._event_spans_left = 0
        self._batch_spans_left = 0
        self._links_left = 0
        self._searched_events_left = 0
        self._has_warned = False

    def record(self, messages: Sequence[Message], outcomes: Sequence[Outcome], start_ns: int) -> None:
        """Record spans for a batch that started at `start_ns` (`time.time_ns()`) and has just finished."""
        now = self._monotonic()
        if now >= self._reset_at:
            self._reset_at = now + 1
            self._event_spans_left = MAX_EVENT_SPANS
            self._batch_spans_left = MAX_BATCH_SPANS
            self._links_left = MAX_LINKS
            self._searched_events_left = _MAX_SEARCHED_EVENTS

        try:
            self._record(messages, outcomes, (start_ns, time.time_ns()))
        except Exception:  # An error in the user's sampler or span processor must not stop the relay.
            level = logging.DEBUG if self._has_warned else logging.WARNING
            log.log(level, "failed to record spans", exc_info=True)
            self._has_warned = True

    def _record(self, messages: Sequence[Message], outcomes: Sequence[Outcome], times: tuple[int, int]) -> None:
        # A sampled message can get its own span and a link from the batch span. Find enough messages for both uses.
        usable_links = self._links_left if self._batch_spans_left else 0
        limit = max(self._event_spans_left, usable_links)
        searched = messages[: self._searched_events_left]
        sampled = list(islice(_find_sampled(searched, outcomes), limit))
        self._searched_events_left = max(0, self._searched_events_left - len(messages))

        for message, outcome, context in sampled[: self._event_spans_left]:
            self._event_spans_left -= 1
            attributes = self._message_attributes(message, outcome)
            self._emit([message], attributes, parent=context, links=[], outcome=outcome, times=times)

        if self._batch_spans_left and messages:
            links = [Link(_span_context(context)) for _, _, context in sampled[: self._links_left]]
            self._batch_spans_left -= 1
            self._links_left -= len(links)

            failures = (outcome for outcome in outcomes if type(outcome) is not Confirmed)
            batch_outcome = next(failures, outcomes[0])
            attributes = {"messaging.batch.message_count": len(messages)}
            self._emit(messages, attributes, parent=Context(), links=links, outcome=batch_outcome, times=times)

    def _emit(
        self,
        messages: Sequence[Message],
        extra_attributes: Attributes,
        parent: Context,
        links: list[Link],
        outcome: Outcome,
        times: tuple[int, int],
    ) -> None:
        name, attributes = _name_and_attributes("send", self._scheme, self._common_destination(messages))
        start_ns, end_ns = times

        span = tracer().start_span(
            name,
            context=parent,
            kind=SpanKind.CLIENT,
            attributes=attributes | extra_attributes,
            links=links,
            start_time=start_ns,
        )
        if not isinstance(outcome, Confirmed):
            mark_failed(span, type(outcome).__name__.lower(), outcome.reason)
        span.end(end_ns)

    def _common_destination(self, messages: Sequence[Message]) -> str | None:
        """Return the destination that all messages share, if any. On RabbitMQ, it is `exchange:routing key`."""
        names = {message.destination for message in messages}
        if len(names) > 1:
            return None
        if self._scheme != "amqp":
            return names.pop()

        keys = {message.event_type if message.routing_key is None else message.routing_key for message in messages}
        parts = list(names)
        if len(keys) == 1:
            parts.append(keys.pop())
        return ":".join(part for part in parts if part) or "amq.default"

    def _message_attributes(self, message: Message, outcome: Outcome) -> Attributes:
        attributes: Attributes = {"messaging.message.id": message.event_id}
        if isinstance(outcome, Confirmed) and outcome.partition is not None:
            attributes["messaging.destination.partition.id"] = str(outcome.partition)
            if self._scheme == "kafka" and outcome.offset is not None:
                attributes["messaging.kafka.offset"] = outcome.offset
        return attributes


def _find_sampled(
    messages: Sequence[Message], outcomes: Sequence[Outcome]
) -> Iterator[tuple[Message, Outcome, Context]]:
    """Yield the messages that have a sampled trace, except those that the publisher did not send (`Withheld`)."""
    for message, outcome in zip(messages, outcomes, strict=False):
        if message.headers and _SAMPLED_TRACEPARENT.search(message.headers) and not isinstance(outcome, Withheld):
            context = _extract_context(json.loads(message.headers))
            if _span_context(context).is_valid:
                yield message, outcome, context
