"""Combine the consumers' heartbeats with what the broker reports about them. These functions do no I/O.

Each running consumer process (an *instance*) writes a heartbeat to the consumer's database. The broker knows the
*members* of a consumer group and the waiting messages, also of consumers that are down or use another database.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from fnmatch import fnmatchcase
from itertools import takewhile
from typing import Final, Literal, NamedTuple

from pillarbox.brokers.queues import QUEUE_PREFIX
from pillarbox.brokers.registry import find_adapter
from pillarbox.brokers.subscriptions import Subscription
from pillarbox.core.inbox.sql.heartbeats import INTERVAL_SECONDS, Heartbeat
from pillarbox.db.sql.states import StateCounts
from pillarbox.events.queue_traits import QueueTraits

GRACE_SECONDS: Final = 20.0
"""How long a consumer may be absent, blocked or behind before that is a finding. Restarts and bursts are shorter."""

_NO_LAG_SECONDS: Final = 3.0
_SILENT_MEMBER_SECONDS: Final = 60.0  # how long a broker may take to notice that a process was killed
_STOPPED_MEMBER_SECONDS: Final = 20.0
"""The same for a process that has stopped normally. If its request to leave the group is lost, Kafka lists it until its
session expires after 10 s, and that answer may have been cached."""


class HandlerTotals(NamedTuple):
    """A number of applied events, and of failed attempts."""

    handled: int
    failed: int


class ParkedGroup(NamedTuple):
    """A consumer's parked events from one source that have the same state, and whose holds have the same state.

    Attributes:
        state: RETRY, DEAD or HELD.
        hold: "dead" if the key's first event is a dead letter, and "backoff" if it waits for its next attempt.
            Otherwise the events are "due" and wait only for a worker, or are "running".
        size: The total size in bytes.
        age: The seconds since the oldest of the events was parked.
        overdue: The longest time in seconds for which one of the holds has been due.
        is_pending: The events are stored as HELD, but no earlier event of their key is failing. For example, they are
            running in a handler without a transaction.
    """

    source: str
    state: str
    hold: Literal["dead", "backoff", "due", "running"]
    events: int
    keys: int
    size: int
    age: float
    overdue: float = 0.0
    is_pending: bool = False


@dataclass(frozen=True, slots=True)
class ParkedFacts:
    """The events that one consumer has acknowledged to the broker, but has not finished.

    Attributes:
        database: The name of the consumer's database.
        errors: The error of the newest event in the states RETRY and DEAD, by state.
        causes: The `pillarbox_inbox_parked.cause` of those events, if they have one.
        unknown_types: Some of the event types and tasks that are parked because they have no handler.
        parked_in_a_row: The events that were parked since the last success, or 0 if none of them has failed.
            Pending events are left out. Only the newest 100 of each state are counted.
        since_success: The seconds since the consumer last applied an event, if that is known.
        first_parked_at: When the oldest event was parked, by the clock of the consumer's database.
        catalog_id: The result of `read_inbox_catalog_id`, which tells a cloned schema or database from its original.
    """

    consumer: str
    database: str
    groups: Sequence[ParkedGroup]
    errors: Mapping[str, str] = field(default_factory=dict)
    unknown_types: Sequence[str] = ()
    parked_in_a_row: int = 0
    since_success: float | None = None
    causes: Mapping[str, str] = field(default_factory=dict)
    first_parked_at: datetime | None = None
    catalog_id: tuple[object, ...] = ()

    def has_same_events(self, other: ParkedFacts) -> bool:
        """Return True if both seem to be one inbox's events: as many, and the first parked in the same microsecond."""
        has_same_start = self.consumer == other.consumer and self.first_parked_at == other.first_parked_at
        return has_same_start and self.count() == other.count() and self.catalog_id == other.catalog_id

    def select(self, *states: str) -> list[ParkedGroup]:
        """Return the groups in these states, or all groups."""
        return [group for group in self.groups if group.state in states or not states]

    def count(self, *states: str) -> int:
        return sum(group.events for group in self.select(*states))


@dataclass(frozen=True, slots=True)
class ConsumerFacts:
    """One consumer on one topic or queue.

    Attributes:
        name: The consumer's name. For a queue whose consumer is unknown, this is the queue's name.
        heartbeats: The latest heartbeat of each of the consumer's current and recent instances, newest first.
        subscription: The broker's view, or None if it is not visible.
        readers: The heartbeats of all instances that the broker would count as members of the subscription.
        parked: The parked events from this source.
        is_parked_unknown: True if the parked events could not be read.
    """

    name: str
    source: str
    heartbeats: Sequence[Heartbeat] = ()
    subscription: Subscription | None = None
    readers: Sequence[Heartbeat] = ()
    parked: Sequence[ParkedGroup] = ()
    is_parked_unknown: bool = False

    @property
    def database(self) -> str | None:
        """The URL of the database that has the newest heartbeat, without the password."""
        return self.heartbeats[0].database if self.heartbeats else None

    @property
    def is_queue_only(self) -> bool:
        """True for a queue that the broker lists, but whose consumer is unknown."""
        return not self.heartbeats and self.subscription is not None and not self.subscription.consumer

    @property
    def queue(self) -> str:
        """The broker's name for the queue or topic. On RabbitMQ, it differs from the source."""
        if self.is_queue_only:
            return self.name
        if not self.heartbeats:
            return self.source

        adapter = find_adapter(self.heartbeats[0].report.broker)
        return adapter.queue_name(self.name, self.source) if adapter else self.source

    @property
    def running(self) -> list[Heartbeat]:
        return [beat for beat in self.heartbeats if is_running(beat)]

    @property
    def members(self) -> int | None:
        return self.subscription.members if self.subscription else None

    @property
    def instances(self) -> int | None:
        """The number of running processes, or None if it is unknown."""
        return len(self.running) if self.heartbeats else self.members

    @property
    def is_stopped(self) -> bool:
        """True if no process runs, and none is scheduled to."""
        return self.instances == 0 and not (self.heartbeats and self.heartbeats[0].report.interval)

    @property
    def _traits(self) -> list[QueueTraits]:
        return [beat.report.queues.get(self.source, QueueTraits()) for beat in self.running]

    @property
    def _not_fetching(self) -> int:
        """The number of running instances that receive no messages, because only one instance at a time fetches."""
        return max(0, sum(traits.leased or traits.single_active for traits in self._traits) - 1)

    @property
    def standby(self) -> int:
        """The number of running instances that do not fetch, and have no shared events or retries to handle either."""
        idle = sum(not (beat.report.rate or beat.report.handling) for beat in self.running)
        return min(self._not_fetching, idle)

    @property
    def unordered_reason(self) -> str:
        """Why the events of one key can be handled out of order, or an empty string."""
        return max((traits.unordered_reason for traits in self._traits), default="")

    @property
    def discards(self) -> Sequence[str]:
        """The ways in which the queue can discard events. The broker's answer is more recent than an instance's."""
        if self.subscription and self.subscription.discards is not None:
            return self.subscription.discards
        return sorted({text for traits in self._traits for text in traits.discards})

    @property
    def unknown_members(self) -> int:
        """The number of members that send no heartbeat to the database that the consumer's other instances use."""
        if not self.running:
            return 0

        accounted_for = 0
        for beat in self.readers:
            listed_seconds = _STOPPED_MEMBER_SECONDS if beat.report.stopped else _SILENT_MEMBER_SECONDS
            if beat.age < listed_seconds:
                accounted_for += 1

            # After an outage, a process joins as a new member, and the broker can still list its old membership.
            has_recovered = beat.report.uptime - beat.report.ready_seconds > GRACE_SECONDS and not beat.report.paused
            if has_recovered and is_running(beat) and beat.report.ready_seconds < _SILENT_MEMBER_SECONDS:
                accounted_for += 1

        # A frozen instance can still be a member after another one has taken over its lease.
        all_respond = all(beat.age < 2 * INTERVAL_SECONDS for beat in self.running)
        if all_respond and all(traits.leased for traits in self._traits):
            accounted_for -= self._not_fetching

        return max(0, (self.members or 0) - accounted_for)

    @property
    def counts(self) -> StateCounts:
        if self.is_parked_unknown:
            return StateCounts(oldest_age=self.lag)
        if not (self.heartbeats or self.parked):  # The consumer's database is not known.
            return StateCounts(self.in_broker, oldest_age=self.lag)

        events = Counter[str]()
        for group in self.parked:
            state = "PENDING" if group.is_pending else group.state
            events[state] += group.events

        pending = self._add_to_broker_count(events["PENDING"])
        return StateCounts(
            pending=pending,
            retrying=events["RETRY"],
            held=events["HELD"],
            dead_letters=events["DEAD"],
            oldest_age=self.lag,
        )

    @property
    def in_broker(self) -> int | None:
        """The messages that the consumer has not acknowledged, or None if the broker is not visible."""
        return self.subscription.waiting if self.subscription else None

    @property
    def waiting(self) -> int | None:
        """The lag in events, including the parked events except dead letters. None if nothing is known."""
        return self._add_to_broker_count(sum(group.events for group in self.parked if group.state != "DEAD"))

    @property
    def ready(self) -> int | None:
        """The part of the lag that more workers would reduce, because it waits neither for a retry nor for a replay."""
        groups = (group for group in self.parked if group.state != "DEAD" and group.hold in ("due", "running"))
        return self._add_to_broker_count(sum(group.events for group in groups))

    def _add_to_broker_count(self, parked: int) -> int | None:
        if self.is_parked_unknown:
            return None
        if self.in_broker is None:
            return parked or None
        return self.in_broker + parked

    @property
    def lag(self) -> float | None:
        """How many seconds the oldest waiting event has waited at least, or None if that is unknown."""
        if self.is_parked_unknown:
            return self._broker_lag or None

        ages = [group.age for group in self.parked if group.state != "DEAD"]
        if not ages:
            return self._broker_lag
        return max(self._broker_lag or 0.0, *ages)

    @property
    def ready_lag(self) -> float | None:
        """The `lag` of the `ready` events. The wait of a parked event counts from when it became due."""
        ages = [group.overdue for group in self.parked if group.hold == "due"]
        if not ages:
            return self._broker_lag
        return max(self._broker_lag or 0.0, *ages)

    @property
    def has_events_of_unknown_age(self) -> bool:
        """True if events wait in the broker, and neither the broker nor an instance reports for how long.

        RabbitMQ's count is some seconds old. So it may include as many events as were finished between two heartbeats.
        """
        recently_finished = (self.rate or 0.0) * INTERVAL_SECONDS
        return (self.in_broker or 0) > recently_finished and self._broker_lag is None

    @property
    def _broker_lag(self) -> float | None:
        broker_age = self.subscription.oldest_age if self.subscription else None
        # Without the management API, RabbitMQ does not count the messages that an instance has already fetched.
        ages = [beat.report.lag for beat in self.running if len(beat.report.sources) == 1 or broker_age is None]
        if broker_age is None:
            return max(ages, default=0.0) or None
        return max([broker_age, *ages])

    @property
    def rate(self) -> float | None:
        """The events finished per second, from all of the consumer's sources. None without heartbeats."""
        return sum(beat.report.rate for beat in self.running) if self.heartbeats else None

    @property
    def last_hour(self) -> HandlerTotals | None:
        """The totals for all of the consumer's sources, or None without heartbeats."""
        return count_last_hour(self.heartbeats) if self.heartbeats else None

    @property
    def has_only_failed(self) -> bool:
        """True if no handler has succeeded in the last hour, but one has failed. Heartbeats show failures late."""
        handled, failed = count_last_hour(self.heartbeats)
        awaits_retry = any(group.hold == "backoff" for group in self.parked)
        return bool(self.heartbeats) and not handled and (failed > 0 or awaits_retry)

    @property
    def dropped_types(self) -> Counter[str]:
        """The events that current and recent instances have dropped, for all sources, except the ignored types."""
        dropped = Counter[str]()
        for beat in self.heartbeats:
            dropped += Counter(beat.report.dropped_types)

        patterns = {pattern for beat in self.heartbeats for pattern in beat.report.ignored}
        ignored: set[str] = set()
        for pattern in patterns:
            ignored.update(name for name in dropped if fnmatchcase(name, pattern))

        return Counter({name: count for name, count in dropped.items() if name not in ignored})

    @property
    def busiest(self) -> Heartbeat | None:
        """The instance that has been handling one message from this source for the longest time."""
        busy = (beat for beat in self.running if beat.report.handling_source == self.source)
        return max(busy, key=lambda beat: beat.report.handling_seconds, default=None)

    @property
    def handling_seconds(self) -> float | None:
        """The duration of the longest handler call in progress. None without heartbeats."""
        if not self.heartbeats:
            return None
        return self.busiest.report.handling_seconds if self.busiest else 0.0

    @property
    def may_drop(self) -> bool:
        return any(beat.report.may_drop for beat in self.heartbeats)

    @property
    def has_received_nothing(self) -> bool:
        """True if no current or recent instance has got a message from the source, although one had time for it."""
        reports = [beat.report for beat in self.heartbeats]
        has_waited = any(
            not report.problem and (report.uptime > GRACE_SECONDS or report.interval) for report in reports
        )
        return has_waited and not self.waiting and all(self.source in report.unused_sources for report in reports)

    @property
    def should_have_all_events(self) -> bool:
        """True if the consumer has no lag on the broker, so that it should have received all but the latest events."""
        running = self.running
        subscription = self.subscription
        if not running or subscription is None or self.may_drop:
            return False
        if self.members not in (None, len(running), len(running) - self._not_fetching):
            return False

        # The report of an instance that has just started or failed does not show the messages that it has fetched.
        reports = [beat.report for beat in running]
        if any(report.problem or report.paused or report.uptime < 2 * INTERVAL_SECONDS for report in reports):
            return False

        is_flowing = (
            subscription.oldest_age is not None and subscription.waiting <= (self.rate or 0.0) * _NO_LAG_SECONDS
        )
        return (is_flowing or not subscription.waiting) and (self._broker_lag or 0.0) < _NO_LAG_SECONDS

    @property
    def recent_crashes(self) -> list[Heartbeat]:
        """The instances that have ended abruptly, back to and including the latest one that ran for a while."""
        crashed = []
        for beat in takewhile(lambda beat: not beat.report.stopped, self.heartbeats):
            if beat.age > 2 * INTERVAL_SECONDS:
                crashed.append(beat)
            if beat.report.uptime > GRACE_SECONDS:
                break
        return crashed

    @property
    def recent_failures(self) -> list[Heartbeat]:
        """The latest instances with a problem, back to and including one that had worked."""
        if any(beat.age <= GRACE_SECONDS and not beat.report.problem for beat in self.heartbeats):
            return []  # Another instance works, or has only just stopped.

        failed = []
        for beat in takewhile(lambda beat: beat.report.problem, self.heartbeats):
            failed.append(beat)
            if beat.report.problem_seconds < beat.report.uptime:
                break
        return failed


def count_last_hour(heartbeats: Sequence[Heartbeat]) -> HandlerTotals:
    minutes = []
    for beat in heartbeats:
        minutes += [row for row in beat.report.history if beat.age + row.age <= 3_600]

    return HandlerTotals(sum(row.handled for row in minutes), sum(row.failed for row in minutes))


def is_overdue(age: float, interval: float) -> bool:
    """Return True if a scheduled run is missing. The last one ended `age` seconds ago, and a run itself takes time."""
    return age > 2 * interval


def is_running(beat: Heartbeat) -> bool:
    return not beat.report.stopped and beat.age <= GRACE_SECONDS


def group_by_source(heartbeats: Sequence[Heartbeat]) -> dict[tuple[str, str], list[Heartbeat]]:
    """Group heartbeats by consumer and source, newest first. Omit sources that only replaced instances have read."""
    by_consumer = defaultdict(list)
    for beat in sorted(heartbeats, key=lambda beat: beat.age):
        by_consumer[beat.consumer].append(beat)

    groups = {}
    for name, beats in by_consumer.items():
        current_beats = [beat for beat in beats if is_running(beat)] or beats[:1]
        for current in current_beats:
            for source in current.report.sources:
                groups[name, source] = [beat for beat in beats if source in beat.report.sources]
    return groups


def combine(
    heartbeats: Sequence[Heartbeat], subscriptions: Sequence[Subscription], schemes: set[str]
) -> list[ConsumerFacts]:
    """Return one entry for each consumer and source. `schemes` are the URL schemes that the queried broker has."""
    by_name = {(subscription.consumer, subscription.source): subscription for subscription in subscriptions}
    on_broker = [beat for beat in heartbeats if beat.report.broker in schemes]
    consumers = []
    for (name, source), beats in group_by_source(heartbeats).items():
        subscription = None
        if beats[0] in on_broker:
            subscription = by_name.get((name, source)) or by_name.get(("", source))

        if subscription and not subscription.consumer:  # a queue, which consumers with different names can read
            readers = [beat for beat in on_broker if source in beat.report.sources]
        else:
            readers = [beat for beat in heartbeats if beat.consumer == name]
        consumers.append(
            ConsumerFacts(name=name, source=source, heartbeats=beats, subscription=subscription, readers=readers)
        )

    matched = [consumer.subscription for consumer in consumers]
    names = {beat.consumer for beat in on_broker}
    for subscription in subscriptions:
        # If the consumer has heartbeats, an unmatched subscription is left over from a source that it no longer reads.
        if subscription not in matched and subscription.consumer not in names:
            name = subscription.consumer or subscription.source.removeprefix(QUEUE_PREFIX)
            consumers.append(ConsumerFacts(name, subscription.source, subscription=subscription))

    return sorted(consumers, key=lambda consumer: (consumer.name, consumer.source))
