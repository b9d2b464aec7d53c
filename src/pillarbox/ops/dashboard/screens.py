"""The read-only screens. Each function loads the context for the template with the same name."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Final, TypeVar

from pillarbox.core.relay.sql.repair.failures import FailureFilter
from pillarbox.db.sql.deliveries import add_consumer_states
from pillarbox.db.sql.events import EventFilter
from pillarbox.errors import InvalidEventIdError
from pillarbox.ops.dashboard import holds, overview, previews
from pillarbox.ops.dashboard.cache import SHORT_WAIT_SECONDS, CachedQuery, QueryResult
from pillarbox.ops.dashboard.http import BAD_REQUEST, NOT_FOUND, Fields, HttpError
from pillarbox.ops.dashboard.pipeline import build_pipeline
from pillarbox.ops.dashboard.sources import Sources
from pillarbox.ops.search.find import Position, parse_event_id
from pillarbox.ops.sql import audit, failure_groups
from pillarbox.ops.status import coverage
from pillarbox.ops.status.diagnose import runbooks
from pillarbox.ops.status.diagnose.database import count_rewound_minutes, diagnose_database_error
from pillarbox.support.text.i18n import gettext
from pillarbox.support.text.times import parse_timestamp

T = TypeVar("T")
Context = dict[str, Any]

_PRECISION_BY_LENGTH: Final = {
    len("2026-03-01"): timedelta(days=1),
    len("2026-03-01T14:00"): timedelta(minutes=1),
    len("2026-03-01T14:00:00"): timedelta(seconds=1),
}


def now(sources: Sources, query: Fields) -> Context:
    """Load the overview: findings, graphs, destinations, relays and consumers."""
    context = consumers(sources, query)
    status = context["status"]
    if status.value is None:
        findings = [diagnose_database_error(status.error)] if status.error else []
        return context | {"findings": findings}

    return context | {
        "findings": status.value.findings,
        "pipeline": build_pipeline(status.value),
        "history": overview.build_history(status.value),
        "destinations": overview.build_destination_rows(status.value),
    }


def events(sources: Sources, query: Fields) -> Context:
    before = Position.parse(query["before"]) if query["before"] else None
    since = _parse_time(query["since"])
    until = _parse_time(query["until"], at_end=True)
    if since and until and since > until:
        return {"is_reversed": True, "result": QueryResult(()), "lookups": {}, "inboxes": {}}

    criteria = EventFilter(
        search_term=query["q"].strip() or None,
        key=query.get("key"),
        event_type=query["type"].strip() or None,
        error=query.get("error"),
        since=since,
        until=until,
    )

    result = sources.find(criteria, before).result()
    # Without criteria, the screen refreshes itself. It must not scan the parked events each time.
    skips_failures = query["before"] or criteria == EventFilter()
    inboxes = {} if skips_failures else sources.query_inboxes(lambda inbox: sources.find_in_inbox(inbox, criteria))

    deliveries = result.value.deliveries if result.value else ()
    event_ids = [delivery.event.event_id for delivery in deliveries]
    lookups = _wait_for_results(sources.consumer_states(event_ids)) if deliveries else {}
    states = [row for lookup in lookups.values() for row in lookup.value or ()]
    complete = all(lookup.value is not None for lookup in lookups.values())

    return {
        "is_reversed": False,
        "result": result,
        "lookups": lookups,
        "deliveries": add_consumer_states(deliveries, states, complete=complete),
        "inboxes": _wait_for_results(inboxes),
    }


def event(sources: Sources, query: Fields) -> Context:
    """Load an event's trace. If the broker or an inbox is slow, show only the outbox's part for now."""
    try:
        event_id = parse_event_id(query["id"])
    except InvalidEventIdError as error:
        raise HttpError(404, gettext("This is not a valid event ID.")) from error

    full_trace = sources.trace(event_id).result(SHORT_WAIT_SECONDS)
    if full_trace.value is None:
        # The full trace may finish while the outbox is read, so check it again afterward, without waiting.
        outbox_trace = sources.trace_in_outbox(event_id).result()
        full_trace = sources.trace(event_id).result(0)

    result = outbox_trace if full_trace.value is None else full_trace
    return {"event_id": event_id, "full_trace": full_trace, "result": result}


def failures(sources: Sources, query: Fields) -> Context:
    group = partial(failure_groups.group_failures, consumer=None, criteria=FailureFilter(), limit=previews.MAX_GROUPED)
    relay_groups = sources.outbox("failures", group, failure_groups.FailureGroups())
    inboxes = _wait_for_results(sources.each_inbox("failures", previews.group_for_consumers))
    by_consumer = [(name, reasons) for name, inbox in inboxes.items() for reasons in inbox.value or ()]
    return {"relay_groups": relay_groups.result(), "inboxes": inboxes, "by_consumer": by_consumer}


def waiting(sources: Sources, query: Fields) -> Context:
    """Load the keys that a failed event holds, and the scheduled events that are due next."""
    key = query.get("key")
    if not re.fullmatch("[0-9]{0,7}", query["offset"]):
        raise HttpError(400, BAD_REQUEST)

    offset = int(query["offset"] or 0)
    list_holds = partial(holds.list_holds, limit=holds.PAGE_SIZE, key=key, offset=offset)
    no_holds = holds.HeldPage([], 0)
    if key is None:
        held = sources.outbox(f"held {offset}", list_holds, no_holds)
    else:
        held = sources.search(("held", key, offset), list_holds, no_holds)

    queries: dict[str, CachedQuery[Any]] = {
        "held": held,
        "scheduled": sources.outbox("scheduled", previews.list_scheduled, []),
        "status": sources.status(),
    }
    list_consumer_holds = partial(holds.list_consumer_holds, limit=holds.PAGE_SIZE, key=key, offset=offset)
    inboxes = _wait_for_results(sources.each_inbox(f"held {offset}", list_consumer_holds, search=key))
    return {**_wait_for_results(queries), "inboxes": inboxes, "offset": offset, "page_size": holds.PAGE_SIZE}


def consumers(sources: Sources, query: Fields) -> Context:
    status_query = sources.status()  # start this first, so that it runs in parallel with the inbox queries
    inboxes = _wait_for_results(sources.inboxes())
    status = status_query.result()

    facts = status.value.facts if status.value else None
    rows = overview.build_consumer_rows([inbox.value for inbox in inboxes.values() if inbox.value], facts)
    return {
        "status": status,
        "inboxes": inboxes,
        "consumers": rows,
        "checked": list(coverage.list_checked(facts)) if facts else [],
        "not_checked": list(coverage.list_not_checked(facts)) if facts else [],
    }


def doctor(sources: Sources, query: Fields) -> Context:
    """Load the doctor's report. It is reused for a minute, unless the database fails or returns in the meantime."""
    has_failed = bool(sources.status().result().error)
    return {"report": sources.doctor(has_failed).result(SHORT_WAIT_SECONDS)}


def log(sources: Sources, query: Fields) -> Context:
    """Load the audit log."""
    logs = _wait_for_results(sources.audit_logs())
    entries = audit.merge_entries(entry for result in logs.values() for entry in result.value or ())
    return {"logs": logs, "entries": entries}


def ghosts(sources: Sources, query: Fields) -> Context:
    """List the ghost messages: events that the broker has, but that are no longer in the outbox.

    The finding "database-rewound" recommends a `pillarbox reconcile --since` command, and this screen makes the same
    comparison. Reading every event in the period is expensive, so users cannot change the recommended period.
    """
    status = sources.status().result()
    if status.value is None:
        return {"result": status, "command": "pillarbox reconcile"}

    for finding in status.value.findings:
        if finding.cause == "database-rewound":
            minutes = count_rewound_minutes(status.value.facts)
            report = sources.ghosts(finding.since, timedelta(minutes=minutes))
            return {"result": report.result(SHORT_WAIT_SECONDS), "command": f"pillarbox reconcile --since {minutes}m"}

    raise HttpError(404, gettext("Nothing is left to do here"))


def runbook(sources: Sources, query: Fields) -> Context:
    if query["name"] not in runbooks():
        raise HttpError(404, NOT_FOUND)
    return {}


SCREENS: Final[Mapping[str, Callable[[Sources, Fields], Context]]] = {
    screen.__name__: screen
    for screen in (now, events, event, failures, waiting, consumers, doctor, log, ghosts, runbook)
}


def _wait_for_results(queries: Mapping[str, CachedQuery[T]]) -> dict[str, QueryResult[T]]:
    return {name: query.result() for name, query in queries.items()}


def _parse_time(text: str, *, at_end: bool = False) -> datetime | None:
    """Return the start or the end of the day, minute or second that the text names."""
    if not text:
        return None

    try:
        timestamp = parse_timestamp(text)
    except (ValueError, OverflowError) as error:
        raise HttpError(400, gettext("Write a time like 2026-03-01T14:00.")) from error

    if at_end and len(text) in _PRECISION_BY_LENGTH:
        timestamp += _PRECISION_BY_LENGTH[len(text)] - timedelta.resolution

    return timestamp
