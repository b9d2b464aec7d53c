"""The dashboard's data sources: cached queries on one outbox, its broker and its inboxes."""

from __future__ import annotations

import time
from collections.abc import Callable, Hashable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from typing import Final, TypeVar

from sqlalchemy import Connection

from pillarbox.db.inspection import check_schema, is_inbox_only
from pillarbox.db.sql.deliveries import ConsumerState
from pillarbox.db.sql.events import EventFilter
from pillarbox.errors import DeadlineExceededError
from pillarbox.ops import doctor
from pillarbox.ops.dashboard import consumers
from pillarbox.ops.dashboard.cache import WAIT_SECONDS, CachedQuery, QueryCache
from pillarbox.ops.dashboard.options import DashboardOptions
from pillarbox.ops.search.find import Position, SearchResult, find
from pillarbox.ops.search.reconcile import Report, Scope, reconcile
from pillarbox.ops.search.trace import Trace, trace
from pillarbox.ops.search.wiring import open_systems
from pillarbox.ops.sql import audit
from pillarbox.ops.sql.consumer_states import read_consumer_states
from pillarbox.ops.sql.failure_groups import ConsumerMatches, search_consumers
from pillarbox.ops.sql.systems import NO_BROKER, InboxAccess, Systems
from pillarbox.ops.status.monitor import Status
from pillarbox.ops.status.wiring import open_monitor
from pillarbox.support.config import Config
from pillarbox.support.text.i18n import gettext

T = TypeVar("T")

FIRST_PAGE_SECONDS: Final = 0.1
_LATER_PAGE_SECONDS: Final = 1.5  # A user who asks for older events is willing to wait longer.
_DOCTOR_CACHE_SECONDS: Final = 60.0
_RECONCILE_TIMEOUT: Final = 30.0
_BROKER_WAIT_SECONDS: Final = 5.0  # Some forms wait for the status, and a query of Kafka can take much longer.


class Sources:
    """The queries shared by all viewers. The constructor validates the URLs but does not connect."""

    def __init__(self, config: Config, options: DashboardOptions, outboxes: Mapping[str, Config]) -> None:
        self.config = config
        self._options = options
        self._other_outboxes = {name: other for name, other in outboxes.items() if other != config}

        with ExitStack() as stack:
            monitor = open_monitor(config, options.inboxes, outboxes, max_broker_wait=_BROKER_WAIT_SECONDS)
            self.monitor = stack.enter_context(monitor)
            self.systems = stack.enter_context(
                open_systems({gettext("outbox"): config}, options.inboxes, configured=outboxes)
            )
            self._resources = stack.pop_all()

        inboxes = self.systems.inboxes
        self.transactions = self.systems.outboxes[0].transactions
        self.name = f"{inboxes[0].name} {config.table_prefix}"
        # These are the inboxes in the outbox's database and in the options, without those of the other outboxes.
        self.own_inboxes = {inbox.name: inbox for inbox in inboxes if inbox is inboxes[0] or not inbox.optional}

        self._panels = QueryCache(max_running=64)  # for the queries that do not depend on user input
        # Users can start any number of searches and traces. Limit them, so that they cannot use up the connection pool.
        self._searches = QueryCache(max_running=2)
        self._traces = QueryCache(max_running=2)
        # A frozen inbox delays no other query.
        self._lookups = {inbox.name: QueryCache(max_running=2) for inbox in inboxes}

    def status(self) -> CachedQuery[Status]:
        return self._panels.get("status", self.monitor.status)

    def outbox(self, name: str, read: Callable[[Connection], T], empty: T) -> CachedQuery[T]:
        """Run a query on the outbox that does not depend on user input, and cache the result under `name`.

        If the database has only an inbox, the result is `empty`.
        """
        return self._panels.get(name, partial(self._read_outbox, read, empty))

    def search(self, key: Hashable, read: Callable[[Connection], T], empty: T) -> CachedQuery[T]:
        """Like `outbox`, for a query that depends on user input."""
        return self._searches.get(key, partial(self._read_outbox, read, empty))

    def _read_outbox(self, read: Callable[[Connection], T], empty: T) -> T:
        return self.transactions.read(lambda connection: empty if is_inbox_only(connection) else read(connection))

    def query_inboxes(self, start: Callable[[InboxAccess], CachedQuery[T]]) -> dict[str, CachedQuery[T]]:
        """Start a query on the outbox's own inboxes, and on the other inboxes that may have its consumers.

        Any other inbox may be another tenant's, so this outbox's pages must not offer to repair its events.
        """
        queries = {name: start(inbox) for name, inbox in self.own_inboxes.items()}
        others = [inbox for inbox in self.systems.inboxes if inbox.name not in queries]
        if not others:
            return queries

        status = self.status().result().value
        if status is None:  # Only the status can tell which inboxes matter. Until then, their results are pending.
            return queries | {inbox.name: CachedQuery[T]() for inbox in others}

        names = {consumer.database for consumer in status.facts.consumers} | {*status.facts.unread_inboxes}
        return queries | {inbox.name: start(inbox) for inbox in others if inbox.name in names}

    def inboxes(self) -> dict[str, CachedQuery[consumers.InboxFacts]]:
        return self.query_inboxes(lambda inbox: self._panels.get(inbox.name, partial(self.read_inbox, inbox)))

    def read_inbox(self, inbox: InboxAccess) -> consumers.InboxFacts:
        return inbox.transactions.read(partial(consumers.read_inbox_facts, optional=inbox.optional))

    def each_inbox(
        self, name: str, read: Callable[[Connection], T], search: str | None = None
    ) -> dict[str, CachedQuery[T]]:
        """Like `outbox`, for every database that may have an inbox. `search` is the user's input to `read`, if any."""

        def read_checked(inbox: InboxAccess) -> T:
            if not inbox.optional:
                inbox.transactions.read(partial(check_schema, part="inbox"))
            return inbox.transactions.read(read)

        def start(inbox: InboxAccess) -> CachedQuery[T]:
            cache = self._panels if search is None else self._lookups[inbox.name]
            return cache.get((name, inbox.name, search), partial(read_checked, inbox))

        return self.query_inboxes(start)

    def audit_logs(self) -> dict[str, CachedQuery[list[audit.AuditEntry]]]:
        outbox_log = self.outbox("log", audit.read_outbox_entries, list[audit.AuditEntry]())
        inbox_logs = self.each_inbox("log", audit.read_inbox_entries)
        return {"outbox": outbox_log, **inbox_logs}

    def doctor(self, database_has_failed: bool) -> CachedQuery[doctor.Report]:
        options = doctor.Options(inbox=next(iter(self._options.inboxes), None), timeout=20.0)
        examine = partial(doctor.examine, self.config, options)
        return self._panels.get(("doctor", database_has_failed), examine, _DOCTOR_CACHE_SECONDS)

    def ghosts(self, detected_at: datetime | None, period: timedelta) -> CachedQuery[Report]:
        """Find the ghost messages of the last `period`: events that the broker has, but the database has lost.

        `detected_at` is when the loss was detected. It is only part of the cache key, so a new loss gets a new report.
        """
        deadline = time.monotonic() + _RECONCILE_TIMEOUT

        def check_deadline(rows_read: int) -> None:
            if time.monotonic() > deadline:
                raise DeadlineExceededError(
                    "There are too many events to compare here.", fix="Run the command instead."
                )

        def run() -> Report:
            # The events of other outboxes are not ghosts, although they may be in the same topics.
            with open_systems(self._other_outboxes) as others:
                outboxes = (*self.systems.outboxes, *others.outboxes)
                systems = replace(self.systems, outboxes=outboxes, unavailable=others.unavailable)
                scope = Scope(period, outboxes=(outboxes[0].name,))
                return reconcile(systems, scope, examples=20, on_progress=check_deadline)

        return self._panels.get(("ghosts", detected_at), run, cache_seconds=4 * _RECONCILE_TIMEOUT)

    def find(self, criteria: EventFilter, before: Position | None) -> CachedQuery[SearchResult]:
        timeout = FIRST_PAGE_SECONDS if before is None else _LATER_PAGE_SECONDS
        search = partial(find, self.transactions, criteria, limit=30, before=before, timeout=timeout)
        return self._searches.get((criteria, before), search)

    def find_in_inbox(self, inbox: InboxAccess, criteria: EventFilter) -> CachedQuery[ConsumerMatches]:
        search = partial(search_consumers, criteria=criteria, limit=30)
        return self._lookups[inbox.name].get(criteria, partial(inbox.transactions.read, search))

    def consumer_states(self, event_ids: Sequence[str]) -> dict[str, CachedQuery[list[ConsumerState]]]:
        read = partial(read_consumer_states, event_ids=event_ids)
        return {
            inbox.name: self._lookups[inbox.name].get(tuple(event_ids), partial(inbox.transactions.read, read))
            for inbox in self.systems.inboxes
        }

    def trace(self, event_id: str) -> CachedQuery[Trace]:
        return self._traces.get(event_id, partial(trace, self.systems, event_id))

    def trace_in_outbox(self, event_id: str) -> CachedQuery[Trace]:
        """Trace an event in the outbox only. This is shown while the full trace waits for a broker or an inbox."""
        outbox_only = Systems((replace(self.systems.outboxes[0], broker=NO_BROKER),))
        return self._searches.get(event_id, partial(trace, outbox_only, event_id))

    def clear_cache(self) -> None:
        for cache in (self._panels, self._searches, self._traces, *self._lookups.values()):
            cache.clear()

    def close(self) -> None:
        for cache in (self._panels, self._searches, self._traces, *self._lookups.values()):
            cache.wait(WAIT_SECONDS)
        self._resources.close()
