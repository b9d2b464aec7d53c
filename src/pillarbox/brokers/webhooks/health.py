"""Maps an endpoint's responses to outcomes, and decides when to stop sending requests. This module does no I/O.

A status code rarely says whether the event or the endpoint is at fault. Receivers return 400 for a wrong secret, 403 if
a firewall dislikes one payload, and 503 both for a crash that one event triggers and for a deployment. Most failures
are therefore reported as outages. The relay counts them as attempts if the endpoint keeps accepting other events.

Requests stop only if no connection is possible, or if the endpoint asks for it: with ``Retry-After``, 410 or 429.
"""

from __future__ import annotations

from datetime import UTC
from email.utils import parsedate_to_datetime
from http.client import responses
from typing import Final

from pillarbox.brokers.publishing import Confirmed, Outcome, Rejected, Unavailable, Unknown
from pillarbox.brokers.webhooks.http import NoResponse, Response

MAX_RETRY_AFTER: Final = 3_600.0
"""The longest pause, in seconds, that an endpoint can request."""

_MIN_GONE_PAUSE: Final = 5.0
_MAX_GONE_PAUSE: Final = 300.0
_GONE: Final = 410
_TOO_MANY_REQUESTS: Final = 429
_INVALID_EVENT_STATUSES: Final = (413, 422)
_EVENTS_PER_OUTAGE: Final = 3  # If this many events fail in a row for their first time, the endpoint may be down.
_MAX_REMEMBERED_FAILURES: Final = 10_000
_CONFIRMED: Final = Confirmed()


def parse_retry_after(value: str, now: float) -> float:
    """Return the seconds that a ``Retry-After`` header asks for, or 0 if it is invalid. ``now`` is the Unix time.

    >>> parse_retry_after("120", 0), parse_retry_after("Thu, 01 Jan 1970 00:01:00 GMT", 15), parse_retry_after("-1", 0)
    (120.0, 45.0, 0.0)
    """
    try:
        if value.replace(".", "", 1).isdecimal():
            seconds = float(value)
        else:
            date = parsedate_to_datetime(value)
            seconds = date.replace(tzinfo=date.tzinfo or UTC).timestamp() - now
    except (ValueError, OverflowError):
        return 0.0
    return min(max(seconds, 0.0), MAX_RETRY_AFTER)


class EndpointHealth:
    """The recent results of one endpoint.

    Attributes:
        outage: The outcome for messages that are not sent because requests have stopped. Otherwise None.
        paused_until: The monotonic time before which the endpoint wants no requests.
    """

    def __init__(self) -> None:
        self.outage: Unavailable | None = None
        self.paused_until = 0.0
        self._outage_started_at = 0.0
        self._failed_ids: dict[str, None] = {}  # oldest first
        self._new_failures = 0  # since the endpoint last accepted an event

    def has_failed(self, event_id: str) -> bool:
        return event_id in self._failed_ids

    def record(self, event_id: str, result: Response | NoResponse, *, monotonic: float, unix_time: float) -> Outcome:
        """Record the result of a request, and return the outcome of its message."""
        if isinstance(result, NoResponse):
            if result.malformed:
                # The endpoint may have processed the event. As an outage, this would cause duplicates without end.
                self._end_outage(monotonic)
                return Unknown(result.reason, destination_healthy=True)
            if not result.sent:
                return self._start_outage(result.reason, monotonic)
            is_down = self._record_failure(event_id)
            self._end_outage(monotonic)
            return Unknown(result.reason, destination_healthy=False, broker_reachable=True, suspected_outage=is_down)
        if 200 <= result.status < 300:
            self._failed_ids.pop(event_id, None)
            self._new_failures = 0
            self._end_outage(monotonic)
            return _CONFIRMED
        reason = f"HTTP {result.status} {responses.get(result.status, '')}".strip()
        if pause := parse_retry_after(result.retry_after, unix_time):
            reason += f", with a Retry-After of {pause:.0f} s"
        elif result.status in _INVALID_EVENT_STATUSES:
            self._end_outage(monotonic)
            return Rejected(reason, permanent=True)
        elif 300 <= result.status < 400:
            reason += "; redirects are not followed, so correct the endpoint's URL"
        is_down = self._record_failure(event_id)
        if not pause and not (is_down and result.status in (_GONE, _TOO_MANY_REQUESTS)):
            self._end_outage(monotonic)
            return Unavailable(reason, broker_reachable=True, suspected_outage=is_down)
        outage = self._start_outage(reason, monotonic)
        if result.status == _GONE:
            pause = pause or min(max(monotonic - self._outage_started_at, _MIN_GONE_PAUSE), _MAX_GONE_PAUSE)
        self.paused_until = max(self.paused_until, monotonic + pause)
        return outage._replace(known_outage=is_down)

    def _record_failure(self, event_id: str) -> bool:
        """Return True if the endpoint may be down. An event that fails repeatedly is no evidence of that."""
        if event_id not in self._failed_ids:
            if len(self._failed_ids) >= _MAX_REMEMBERED_FAILURES:
                del self._failed_ids[next(iter(self._failed_ids))]
            self._failed_ids[event_id] = None
            self._new_failures += 1
        return self._new_failures >= _EVENTS_PER_OUTAGE

    def _end_outage(self, now: float) -> None:
        if now >= self.paused_until:  # Otherwise the request had started before the pause.
            self.outage = None

    def _start_outage(self, reason: str, now: float) -> Unavailable:
        if self.outage is None:
            self._outage_started_at = now
        self.outage = Unavailable(reason, broker_reachable=True, known_outage=True)
        return self.outage
