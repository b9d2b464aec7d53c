"""The relay's spans. One costs as much as several events, so they are bounded by the second, however many are sent.

They are made when a batch has its outcomes, and change no message: consumers see the context in which it was added.
"""

from __future__ import annotations

import json
import logging
import re
import time
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Final

from opentelemetry.context import Context
from opentelemetry.trace import Link, SpanKind

from pillarbox.brokers.publishing import Confirmed, Outcome, Withheld
from pillarbox.events.message import Message
from pillarbox.logs import get_logger
from pillarbox.tracing.conventions import MOST_LINKS, Attributes, described, mark_failed, tracer
from pillarbox.tracing.propagation import context_of, origin_of

log = get_logger("pillarbox.tracing")

# In a second, at most.
EVENTS: Final = 25
BATCHES: Final = 2
LINKS: Final = MOST_LINKS
SEARCHED: Final = 5_000  # events among which the sampled ones are looked for

# Far quicker than to parse the headers of all that were not sampled: the flags' lowest bit says it.
_SAMPLED: Final = re.compile(r'"traceparent": ?".{54}[13579bdf]"')


class SendSpans:
    """Of one relay, for one thread. ``scheme`` is its broker's."""

    def __init__(self, scheme: str, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._scheme = scheme
        self._monotonic = monotonic
        self._renew_at = monotonic()
        self._events = self._batches = self._links = self._searched = 0  # left for this second
        self._complained = False

    def record(self, messages: Sequence[Message], outcomes: Sequence[Outcome], began: int) -> None:
        """A batch that was handed over at ``began`` (nanoseconds since 1970) has ended now. Never raises."""
        if (now := self._monotonic()) >= self._renew_at:
            self._renew_at = now + 1
            self._events, self._batches, self._links, self._searched = EVENTS, BATCHES, LINKS, SEARCHED
        try:
            self._record(messages, outcomes, (began, time.time_ns()))
        except Exception:  # a sampler or processor of the user's must not hold events up
            log.log(logging.DEBUG if self._complained else logging.WARNING, "spans are lost", exc_info=True)
            self._complained = True

    def _record(self, messages: Sequence[Message], outcomes: Sequence[Outcome], times: tuple[int, int]) -> None:
        wanted = max(self._events, self._links if self._batches else 0)
        sampled = [*islice(_sampled(messages[: self._searched], outcomes), wanted)]
        self._searched = max(0, self._searched - len(messages))
        for message, outcome, context in sampled[: self._events]:
            self._events -= 1
            self._span([message], self._place(message, outcome), context, [], outcome, times)
        if self._batches and messages:
            links = [Link(origin_of(context)) for _, _, context in sampled[: self._links]]
            self._batches, self._links = self._batches - 1, self._links - len(links)
            failure = next((one for one in outcomes if type(one) is not Confirmed), outcomes[0])
            self._span(messages, {"messaging.batch.message_count": len(messages)}, Context(), links, failure, times)

    def _span(
        self,
        messages: Sequence[Message],
        more: Attributes,
        parent: Context,
        links: list[Link],
        outcome: Outcome,
        times: tuple[int, int],
    ) -> None:
        name, attributes = described("send", self._scheme, self._destination(messages))
        span = tracer().start_span(name, parent, SpanKind.CLIENT, attributes | more, links, times[0])
        if not isinstance(outcome, Confirmed):
            mark_failed(span, type(outcome).__name__.lower(), outcome.reason)
        span.end(times[1])

    def _destination(self, messages: Sequence[Message]) -> str | None:
        """That of all of them; on RabbitMQ ``exchange:routing key``."""
        names = {one.destination for one in messages}
        if len(names) > 1:
            return None
        if self._scheme != "amqp":
            return names.pop()
        keys = {one.event_type if one.routing_key is None else one.routing_key for one in messages}
        return ":".join(filter(None, [*names, *(keys if len(keys) == 1 else ())])) or "amq.default"

    def _place(self, message: Message, outcome: Outcome) -> Attributes:
        found: Attributes = {"messaging.message.id": message.event_id}
        if isinstance(outcome, Confirmed) and outcome.partition is not None:
            found["messaging.destination.partition.id"] = str(outcome.partition)
            if self._scheme == "kafka" and outcome.offset is not None:
                found["messaging.kafka.offset"] = outcome.offset
        return found


def _sampled(messages: Sequence[Message], outcomes: Sequence[Outcome]) -> Iterator[tuple[Message, Outcome, Context]]:
    for message, outcome in zip(messages, outcomes, strict=False):
        if message.headers and _SAMPLED.search(message.headers) and not isinstance(outcome, Withheld):
            context = context_of(json.loads(message.headers))
            if origin_of(context).is_valid:
                yield message, outcome, context
