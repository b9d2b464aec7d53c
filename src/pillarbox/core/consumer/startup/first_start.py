"""Refuse a start that would call services for a new source's old events, or take another environment's events.

A process records its handlers before it joins its group. So while a consumer has no records, each member of its group
has another database.
"""

from __future__ import annotations

import threading
from contextlib import suppress
from functools import partial
from typing import Final

from sqlalchemy import Connection

from pillarbox.core.consumer.settings import StartAt
from pillarbox.core.consumer.state.context import ConsumerContext
from pillarbox.core.consumer.transactions.shared_connections import SharedConnections
from pillarbox.core.inbox.sql import handler_records, heartbeats
from pillarbox.core.inbox.sql.handler_records import HandlerRecords
from pillarbox.core.retention.redelivery import has_messages_older_than
from pillarbox.errors import AccessDeniedError, DatabaseError, PillarboxError, StartNotChosenError, UnknownMembersError
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.consumer")

_OLD_SECONDS: Final = 86_400.0
_member_queries: Final = threading.BoundedSemaphore(2)  # On Kafka, each query needs the memory of a child process.


class FirstStart:
    """Checks a consumer or a source that the database does not know yet, and records the ``changed`` handlers."""

    def __init__(self, context: ConsumerContext, connections: SharedConnections, changed: HandlerRecords) -> None:
        self._context = context
        self._name = context.name
        self._run_sql = connections.run_sql
        self._changed = changed
        self._members_problem = ""

    def check(self, start_at: StartAt | None) -> None:
        """Call this before connecting to the broker. Raise StartNotChosenError or UnknownMembersError."""
        recorded = self._run_sql(partial(handler_records.read_sources, consumer=self._name), writes=False)
        unrecorded = set(self._context.sources) - recorded
        if unrecorded:
            self._check_new_sources(recorded, start_at)

        # If the broker is merely unavailable, the next attempt to connect must ask it again.
        if (self._changed or unrecorded) and not self._members_problem:
            self._run_sql(self._record, writes=True)

    def finish(self) -> None:
        """Call this once the broker is connected."""
        if self._members_problem:
            template = "consumer %s: cannot check whether another environment reads under its name: %s"
            _log.warning(template, self._name, self._members_problem)
            self._run_sql(self._record, writes=True)

    def _record(self, connection: Connection) -> None:
        if self._changed:
            handler_records.update(connection, self._name, self._changed)
        else:
            handler_records.record_sources(connection, self._name, min(self._context.handlers), self._context.sources)

    def _is_recorded(self) -> bool:
        return self._run_sql(partial(handler_records.has_started, consumer=self._name), writes=False)

    def _check_new_sources(self, recorded: set[str], start_at: StartAt | None) -> None:
        # Earlier releases recorded no sources for a consumer that had only webhooks or tasks.
        known = recorded | self._read_sources_in_heartbeats()
        has_events = partial(handler_records.has_events, consumer=self._name)
        if not known and (self._is_recorded() or self._run_sql(has_events, writes=False)):
            return

        if start_at is None and not self._context.handlers.all_atomic:
            self._refuse_old_events([source for source in self._context.sources if source not in known])
        if not known and not self._context.settings.allow_unknown_members:
            self._refuse_unknown_members()

    def _read_sources_in_heartbeats(self) -> set[str]:
        with suppress(DatabaseError):  # A consumer works without the table of heartbeats.
            beats = self._run_sql(partial(heartbeats.read, consumer=self._name), writes=False)
            return {source for beat in beats if beat.report.has_connected for source in beat.report.sources}

        return set()

    def _refuse_old_events(self, new_sources: list[str]) -> None:
        for source in new_sources:
            try:
                has_old_events = has_messages_older_than(self._context.broker, source, _OLD_SECONDS)
            except AccessDeniedError as error:
                _log.warning("consumer %s: cannot check for old events in %r: %s", self._name, source, error.message)
                continue

            if has_old_events:
                raise StartNotChosenError(
                    f"The consumer {self._name!r} has a handler without a transaction, and its new source {source!r}"
                    " has events that are more than a day old."
                )

    def _refuse_unknown_members(self) -> None:
        broker = self._context.broker
        if broker.is_outbox_database or not broker.adapter.subscriptions:
            return

        sources = self._context.sources
        known = [(self._name, source) for source in sources]
        try:
            with _member_queries:
                report = broker.load("subscriptions")((), known, timeout=broker.adapter.subscriptions_timeout)
        except PillarboxError as error:
            self._members_problem = error.message
            return

        for item in report.subscriptions:
            is_own = item.consumer in (self._name, "") and item.source in sources
            # Another process with this database may have started since the first query.
            if is_own and item.members and not self._is_recorded():
                hosts = f" (at {', '.join(sorted(set(item.hosts)))})" if item.hosts else ""
                raise UnknownMembersError(
                    f"The consumer {self._name!r} has never run with this database, but other processes{hosts} read"
                    f" {item.source!r} in its group or queue. Each would get only some of the events."
                )
