"""What each screen asks for. Its template, of the same name, makes HTML of that and asks nothing."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final, TypeVar

from pillarbox.dashboard import overview
from pillarbox.dashboard.messages import Fields, Refused
from pillarbox.dashboard.readings import BRIEF, Question, Reading
from pillarbox.dashboard.sources import Sources
from pillarbox.errors import InvalidEventIdError
from pillarbox.i18n import gettext
from pillarbox.ops import audit, dead_letters, held, previews
from pillarbox.ops.diagnose import runbooks
from pillarbox.ops.diagnose.database import diagnose_database_error
from pillarbox.ops.find import Query, event_id_of

T = TypeVar("T")
Shown = dict[str, Any]


def now(sources: Sources, query: Fields) -> Shown:
    shown, status = consumers(sources, query), sources.status().reading()
    if status.value is None:
        return shown | {"status": status, "findings": [diagnose_database_error(status.error)] if status.error else []}
    return shown | {
        "status": status,
        "findings": status.value.findings,
        "hour": overview.hour(status.value),
        "destinations": overview.destinations(status.value),
    }


def events(sources: Sources, query: Fields) -> Shown:
    if not re.fullmatch("[0-9]{0,18}", query["before"]):
        raise Refused(400, gettext("This request cannot be understood."))
    wanted = Query(
        anything=query["q"].strip() or None,
        key=query.get("key"),
        event_type=query.get("type"),
        error=query.get("error"),
        since=_moment(query["since"]),
        until=_moment(query["until"]),
    )
    return {"found": sources.find(wanted, int(query["before"]) if query["before"] else None).reading()}


def event(sources: Sources, query: Fields) -> Shown:
    try:
        event_id = event_id_of(query["id"])
    except InvalidEventIdError as error:
        raise Refused(404, gettext("This is no event id of an outbox.")) from error
    whole = sources.trace(event_id).reading(BRIEF)
    if whole.value is None:
        part, whole = sources.trace_in_outbox(event_id).reading(), sources.trace(event_id).reading(0)
    return {"event_id": event_id, "whole": whole, "traced": part if whole.value is None else whole}


def dead(sources: Sources, query: Fields) -> Shown:
    of_relays = sources.outbox("dead", partial(dead_letters.by_reason, which=dead_letters.DeadFilter(), seconds=0.1))
    inboxes = _read(sources.inboxes())
    given_up = [(name, one) for name, its in inboxes.items() if its.value for one in its.value.given_up]
    return {"of_relays": of_relays.reading(), "inboxes": inboxes, "given_up": given_up}


def waiting(sources: Sources, query: Fields) -> Shown:
    key = query.get("key")
    holds = partial(held.page, destination=None, limit=25, key=key)
    questions: dict[str, Question[Any]] = {
        "held": sources.outbox("held", holds) if key is None else sources.search(("held", key), holds),
        "retries": sources.outbox("retries", partial(previews.due_next, state="RETRY")),
        "scheduled": sources.outbox("scheduled", partial(previews.due_next, state="SCHEDULED")),
        "status": sources.status(),
    }
    return _read(questions)


def consumers(sources: Sources, query: Fields) -> Shown:
    asked = sources.metrics()
    inboxes, metrics = _read(sources.inboxes()), _read(asked)
    samples = [sample for one in metrics.values() for sample in one.value or ()]
    rows = overview.consumers([one.value for one in inboxes.values() if one.value], samples)
    return {"inboxes": inboxes, "metrics": metrics, "consumers": rows}


def doctor(sources: Sources, query: Fields) -> Shown:
    return {"report": sources.doctor().reading(BRIEF)}


def log(sources: Sources, query: Fields) -> Shown:
    logs = _read(sources.logs())
    return {"logs": logs, "entries": audit.merged(entry for one in logs.values() for entry in one.value or ())}


def ghosts(sources: Sources, query: Fields) -> Shown:
    """Runs the reconciliation that a finding asks for, and no other: it reads every event of its time."""
    status = sources.status().reading()
    if status.value is None:
        return {"found": status, "command": "pillarbox reconcile"}
    for one in status.value.findings:
        if asked := re.search(r"pillarbox reconcile --since (\d+)m", " ".join(one.commands)):
            found = sources.ghosts(one.since, timedelta(minutes=int(asked[1])))
            return {"found": found.reading(BRIEF), "command": asked[0]}
    raise Refused(404, gettext("Nothing is left to do here"))


def runbook(sources: Sources, query: Fields) -> Shown:
    if query["name"] not in runbooks():
        raise Refused(404, gettext("There is no such page."))
    return {}


SCREENS: Final[Mapping[str, Callable[[Sources, Fields], Shown]]] = {
    one.__name__: one for one in (now, events, event, dead, waiting, consumers, doctor, log, ghosts, runbook)
}


def _read(questions: Mapping[str, Question[T]]) -> dict[str, Reading[T]]:
    return {name: one.reading() for name, one in questions.items()}


def _moment(text: str) -> datetime | None:
    if not text:
        return None
    try:
        moment = datetime.fromisoformat(text)
    except ValueError as error:
        raise Refused(400, gettext("Write a time like 2026-03-01T14:00.")) from error
    if not 1971 <= moment.year <= 9000:
        raise Refused(400, gettext("Write a time like 2026-03-01T14:00."))
    return moment if moment.tzinfo else moment.replace(tzinfo=UTC)
