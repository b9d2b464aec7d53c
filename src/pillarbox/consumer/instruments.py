"""The inbox transaction as others watch it: timed for the metrics, and in a span."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from pillarbox import tracing
from pillarbox.consumer.handlers import Prepared
from pillarbox.consumer.inbox_connection import InboxConnection
from pillarbox.consumer.inbox_transaction import DatabaseAway, Failed, Results, apply_events


@dataclass(slots=True)
class Instruments:
    """Of one consumer. ``scheme`` is its broker's; ``timed`` is told the seconds of each transaction, by any worker."""

    consumer: str
    scheme: str
    timed: Callable[[float], None] | None = None

    def apply(self, inbox: InboxConnection, events: Sequence[Prepared]) -> Results | Failed | DatabaseAway:
        """See :func:`.apply_events`."""
        began = time.perf_counter()
        found = self._in_span(inbox, events) if tracing.is_enabled() else apply_events(inbox, self.consumer, events)
        if self.timed is not None:
            self.timed(time.perf_counter() - began)
        return found

    def _in_span(self, inbox: InboxConnection, events: Sequence[Prepared]) -> Results | Failed | DatabaseAway:
        from pillarbox.tracing.spans import mark_failed, processing

        with processing(self.scheme, self.consumer, [event.calls[0][1] for event in events]) as span:
            found = apply_events(inbox, self.consumer, events)
            for result in found.values() if isinstance(found, dict) else [found]:
                if isinstance(result, Failed | DatabaseAway):
                    mark_failed(span, type(result.error).__qualname__)  # its text may tell of people
            return found
