"""Decide which events a consumer should have, and for which events that is unknown. This does no I/O.

The inbox alone cannot decide this, because all events of a type may be missing from it. A consumer therefore records
its event types when it starts, and its heartbeats name its sources.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final

from pillarbox.brokers.registry import find_adapter
from pillarbox.core.inbox.sql.heartbeats import Heartbeat, Report
from pillarbox.events.destination import is_task
from pillarbox.ops.search.reconcile.sql.scratch import Route
from pillarbox.ops.sql.consumer_health import is_running
from pillarbox.support.text.commands import shell_quote

_MAX_NAMES: Final = 10


@dataclass(slots=True)
class ConsumerRecords:
    """What the inbox databases know about a consumer.

    Attributes:
        event_types: The types that it has had a handler for. Code that uses only `Inbox` or `@once` records neither
            types nor heartbeats.
        uses_outbox: The user named the consumer, or it has applied one of a sample of this outbox's events.
    """

    event_types: set[str] = field(default_factory=set)
    heartbeats: list[Heartbeat] = field(default_factory=list)
    uses_outbox: bool = False


@dataclass(frozen=True)
class ConsumerScope:
    """The routes that concern one consumer.

    Attributes:
        named_topics: The topics that the user passed with `--consumer NAME=TOPIC`, or the names of tasks.
        applied: The routes of the period's events that are in the consumer's inbox.
        parked: The routes of the period's events that it has received, but not finished.
    """

    name: str
    records: ConsumerRecords
    named_topics: Collection[str]
    applied: Collection[Route]
    parked: Collection[Route] = ()

    def expects(self, route: Route) -> bool:
        """Return whether the consumer should have applied every event of the route."""
        if is_task(route.topic):  # A task without @once has no record, and would run twice if it were requeued.
            return route in self.applied or route.event_type in self.named_topics

        return bool(self._handles(route) and self.receives(route))

    def describe_unchecked(self, routes: Iterable[Route]) -> list[str]:
        """Name the types that the consumer may or may not need, and say how to check them."""
        unchecked = defaultdict(set)
        for route in routes:
            if is_task(route.topic):  # Nothing shows which name such a task would record, so the caller reports it.
                continue

            handles = self._handles(route)
            receives = self.receives(route)
            if handles and receives is None:
                advice = f"if it should receive them, pass {self._format_option('DESTINATION')}"
            elif handles is None and receives and self.records.event_types:
                advice = "it is not running, and had no handler for them; start it, so that it reports its handlers"
            elif handles is None and receives is not False and not self.records.event_types:
                advice = f"it does not report its handlers; if it needs them, pass {self._format_option('DESTINATION')}"
            else:
                continue

            unchecked[advice].add(f"{route.event_type} in {route.topic}")

        return [f"{join_names(names)}: {advice}" for advice, names in sorted(unchecked.items())]

    def describe_no_events(self) -> str:
        """Say how to check a consumer that is not expected to have any of the period's events."""
        if any(map(is_task, self.named_topics)):
            return f"a queue can have tasks without @once, so name each task: {self._format_option('TASK')}"
        if not self.named_topics:
            return f"it has handled none of these events; if it should have, pass {self._format_option('DESTINATION')}"

        return (
            f"the checked outboxes published nothing for it to {join_names(self.named_topics)} in this period;"
            " if another service did, list both databases under [outboxes] (--config FILE)"
        )

    def receives(self, route: Route) -> bool | None:
        """Return whether the broker delivers the route to the consumer, or None if that is unknown."""
        if route.topic in self.named_topics or route in self.applied:
            return True
        if not self._may_read(route.topic):
            return False
        if (route.topic, route.routing_key) in self._received_addresses:
            return True

        # Only the broker knows its bindings, and another outbox's broker can have a topic with the same name.
        is_source = any(route.topic in report.sources for report in self._latest_reports)
        if is_source and self._uses_outbox and not route.routing_key:
            return True
        return None

    def _handles(self, route: Route) -> bool | None:
        """Return whether the consumer needs the route's type, or None if that is unknown."""
        name = route.event_type
        reports = self._latest_reports
        is_ignored = reports and all(name in report.ignored and name not in report.event_types for report in reports)
        if not is_ignored and (name in self.records.event_types or route in self.applied):
            return True
        if not self.records.event_types and route.topic in self.named_topics:
            return True

        # The records of a stopped consumer can be older than its code, for example after a restore.
        return False if self._running_reports else None

    def _may_read(self, topic: str) -> bool:
        if not self._latest_reports:
            return self._uses_outbox

        for report in self._latest_reports:
            adapter = find_adapter(report.broker)
            if adapter is None or any(adapter.may_route(topic, source) for source in report.sources):
                return True
        return False

    @property
    def _uses_outbox(self) -> bool:
        return self.records.uses_outbox or bool(self._received_addresses)

    @cached_property
    def _received_addresses(self) -> set[tuple[str, str]]:
        return {(route.topic, route.routing_key) for route in (*self.applied, *self.parked)}

    @cached_property
    def _running_reports(self) -> list[Report]:
        return [beat.report for beat in self.records.heartbeats if is_running(beat)]

    @cached_property
    def _latest_reports(self) -> list[Report]:
        newest_first = sorted(self.records.heartbeats, key=lambda beat: beat.age)
        return self._running_reports or [beat.report for beat in newest_first[:1]]

    def _format_option(self, placeholder: str) -> str:
        return f"--consumer {shell_quote(self.name)}={placeholder}"


def join_names(names: Collection[str]) -> str:
    """List the first ten names, and count the others."""
    listed = ", ".join(sorted(names)[:_MAX_NAMES])
    if len(names) > _MAX_NAMES:
        return f"{listed} and {len(names) - _MAX_NAMES:,} more"
    return listed
