"""The actions that operators can perform.

Each action has two functions. The first builds a preview for the confirmation form. The second performs the action when
the form is submitted, on exactly the data that the preview showed.

The links to the forms have these query fields: `id` is an event ID, `to` is a destination, and `why` identifies a group
of dead letters with the same error. The button "Try one first" sets the form field `first`, to replay only one event.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final, NamedTuple

from sqlalchemy import Connection

from pillarbox.dashboard.http import NOT_FOUND, Fields, HttpError
from pillarbox.dashboard.sources import Sources
from pillarbox.errors import PillarboxError
from pillarbox.ops import consumers, dead_letters, effects, holds, previews, requeue
from pillarbox.ops.diagnose import MANUALLY_CLOSED_CAUSES
from pillarbox.ops.find import parse_event_id, resolve_time
from pillarbox.ops.sql import repair
from pillarbox.ops.sql.dead_letters import RelayDeadLetterFilter
from pillarbox.ops.sql.deliveries import read_deliveries
from pillarbox.ops.sql.events import get_by_event_ids
from pillarbox.ops.status import acknowledge
from pillarbox.ops.systems import InboxAccess
from pillarbox.relay_factory import broker_url, resolve_consumer_broker

CANARY_TIMEOUT: Final = 6.0
"""After replaying a single event (a canary), wait this many seconds to see whether it succeeds."""


@dataclass(frozen=True, slots=True)
class Preview:
    """What an action would change.

    Attributes:
        subject: A description of the affected events, for the audit log.
        count: The number of affected items. 0 means that there is nothing to do.
        data: Identifies the affected items. The form carries this value in a signed hidden field (the ticket).
        context: The values for the form's template.
    """

    subject: str
    count: int
    data: Any
    context: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Submission:
    """A submitted form: the verified `data` of its preview, and the operator's input."""

    data: Any
    form: Fields
    by: str
    reason: str


class Outcome(NamedTuple):
    """The result of an action: the number of changed items, a short name such as "failed", and an optional message."""

    changed: int
    name: str = "done"
    detail: str = ""


@dataclass(frozen=True, slots=True)
class Action:
    """An action and its settings.

    Attributes:
        screen: The dashboard page to show after the action. "now" is the home page.
        subject_fields: The query fields that identify what the action changes. If two operators submit the same values
            for these fields at the same time, only the first action is performed.
        irreversible: If True, the operator must confirm by typing the number of events.
    """

    screen: str
    subject_fields: tuple[str, ...]
    preview: Callable[[Sources, Fields], Preview]
    perform: Callable[[Sources, Submission], Outcome]
    irreversible: bool = False


_NOTHING_TO_DO: Final = Preview("", 0, None, {})

# Findings (the problems that `pillarbox status` reports)


def _preview_findings(sources: Sources, query: Fields) -> Preview:
    findings = [finding for finding in sources.monitor.status().findings if finding.cause == query["cause"]]
    event_counts = [finding.events for finding in findings]
    return Preview(query["cause"], len(findings), [query["cause"], event_counts], {"findings": findings})


def _acknowledge(sources: Sources, submission: Submission, resolved: bool = False) -> Outcome:
    cause, by, reason = submission.data[0], submission.by, submission.reason
    sources.transactions.write(partial(acknowledge, cause=cause, by=by, reason=reason, resolved=resolved))
    return Outcome(1)


def _preview_close(sources: Sources, query: Fields) -> Preview:
    return _preview_findings(sources, query) if query["cause"] in MANUALLY_CLOSED_CAUSES else _NOTHING_TO_DO


def _close(sources: Sources, submission: Submission) -> Outcome:
    if _preview_findings(sources, Fields(cause=submission.data[0])).data != submission.data:
        return Outcome(0)  # the finding has changed, and the operator has not seen the new version
    return _acknowledge(sources, submission, resolved=True)


# The relays' dead letters, and orphans (events that are neither queued nor published)


def _preview_dead_letters(sources: Sources, query: Fields) -> Preview:
    criteria = RelayDeadLetterFilter(query.get("type"), query.get("to"), without_event=not query["to"])
    selection = [parse_event_id(query["id"])] if query["id"] else criteria
    preview = sources.transactions.read(
        lambda conn: previews.preview_dead_letters(conn, selection, query["to"], query["why"])
    )
    data = [[*preview.letters.row_ids], [*preview.letters.destination_nos], preview.letters.last_failed_at]
    subject = " → ".join(filter(None, (query["id"] or query["type"], query["to"])))
    return Preview(subject, len(preview.letters), data, {"dead": preview, "status": sources.status().result()})


def _submitted_dead_letters(submission: Submission) -> dead_letters.DeadLetterSnapshot:
    row_ids, destination_nos, last_failed_at = submission.data
    return dead_letters.DeadLetterSnapshot(
        row_ids, destination_nos, datetime.fromisoformat(last_failed_at), possibly_delivered=0
    )


def _replay(sources: Sources, submission: Submission) -> Outcome:
    letters = _submitted_dead_letters(submission)[: 1 if submission.form["first"] else None]
    replayed = sum(dead_letters.replay(sources.transactions, letters, by=submission.by, reason=submission.reason))
    if not replayed or len(letters) > 1:
        return Outcome(replayed)
    unpublished = dead_letters.wait_for_first(sources.transactions, letters, CANARY_TIMEOUT)
    if unpublished is None:
        return Outcome(1, "confirmed")
    if unpublished.state == "DEAD":
        return Outcome(1, "failed_again", unpublished.error or "")
    return Outcome(1, "unconfirmed")


def _discard(sources: Sources, submission: Submission) -> Outcome:
    letters = _submitted_dead_letters(submission)
    return Outcome(dead_letters.discard(sources.transactions, letters, by=submission.by, reason=submission.reason))


def _preview_orphans(sources: Sources, query: Fields) -> Preview:
    if query["id"]:
        batches = requeue.find_orphans_by_id(sources.transactions, [parse_event_id(query["id"])])
        orphans = [orphan for batch in batches for orphan in batch]
    else:
        orphans = previews.preview_orphans(sources.transactions)
    event_ids = [orphan.event.event_id for orphan in orphans]
    return Preview(query["id"] or "orphans", len(orphans), event_ids, {"examples": orphans[: previews.MAX_EXAMPLES]})


def _requeue(sources: Sources, submission: Submission) -> Outcome:
    orphans = requeue.find_orphans_by_id(sources.transactions, submission.data)
    return Outcome(requeue.requeue(sources.transactions, orphans, by=submission.by, reason=submission.reason).requeued)


# Scheduled events


def _preview_scheduled(sources: Sources, query: Fields) -> Preview:
    event_id = parse_event_id(query["id"])
    deliveries = sources.transactions.read(lambda conn: read_deliveries(conn, get_by_event_ids(conn, [event_id])))
    if {delivery.state for delivery in deliveries} != {"SCHEDULED"}:
        return _NOTHING_TO_DO
    return Preview(event_id, 1, event_id, {"deliveries": deliveries})


def _cancel(sources: Sources, submission: Submission) -> Outcome:
    cancel = partial(repair.cancel, event_id=submission.data, by=submission.by, reason=submission.reason)
    return Outcome(1) if sources.transactions.write(cancel) else Outcome(0, "too_late")


# Holds. A hold blocks the later events of an ordering key after one event, called the head, has failed.


def _preview_hold(sources: Sources, query: Fields) -> Preview:
    hold, deliveries = sources.transactions.read(
        partial(previews.preview_hold, key=query["key"], destination=query["to"])
    )
    if hold is None or hold.mode == "drain":  # "drain" means that the hold has already been released
        return _NOTHING_TO_DO
    data = [hold.key, hold.destination, hold.head_event_id, hold.mode]
    return Preview(f"{hold.key} → {hold.destination}", 1, data, {"hold": hold, "deliveries": deliveries})


def _release(sources: Sources, submission: Submission) -> Outcome:
    key, destination, head_event_id, mode = submission.data
    return Outcome(
        holds.release_key(sources.transactions, key, destination, expected=holds.ExpectedHold(head_event_id, mode))
    )


def _skip(sources: Sources, submission: Submission) -> Outcome:
    key, destination, head_event_id, mode = submission.data
    by, reason, expected = submission.by, submission.reason, holds.ExpectedHold(head_event_id, mode)
    return Outcome(holds.skip(sources.transactions, key, destination, by=by, reason=reason, expected=expected))


# Consumers


def _get_inbox(sources: Sources, name: str) -> InboxAccess:
    for inbox in sources.systems.inboxes:
        if inbox.name == name:
            return inbox
    raise HttpError(404, NOT_FOUND)


def _preview_consumer_dead_letters(sources: Sources, query: Fields) -> Preview:
    for group in sources.read_inbox(_get_inbox(sources, query["inbox"])).dead_letters:
        if (group.consumer, group.source, group.reason_id) == (query["consumer"], query["source"], query["why"]):
            broker_url(sources.config)  # if no broker is configured, fail before the operator fills in the form
            data = [query["inbox"], group.consumer, group.source, group.event_ids]
            context = {"group": group, "status": sources.status().result()}
            return Preview(f"{group.source} → {group.consumer}", len(group.event_ids), data, context)
    return _NOTHING_TO_DO


def _redeliver(sources: Sources, submission: Submission) -> Outcome:
    inbox_name, consumer, source, event_ids = submission.data
    transactions = _get_inbox(sources, inbox_name).transactions
    replayed: list[consumer_dead_letters.DeadLetterMessage] = []
    started_at = resolve_time(transactions, timedelta(0))  # the current time by the database's clock
    # The empty ID matches every message without an ID, so replay at most as many messages as the preview showed.
    limit = len(event_ids) if "" in event_ids else None
    criteria = consumer_dead_letters.DeadLetterFilter(
        frozenset(event_ids), limit=1 if submission.form["first"] else limit
    )
    with open_dead_letters(resolve_consumer_broker(sources.config), consumer, source) as queue:
        request = consumer_dead_letters.ReplayRequest(submission.by, submission.reason, datetime.now(UTC))
        consumer_dead_letters.replay(queue, criteria, request, on_message=replayed.append)
    if len(replayed) != 1:
        return Outcome(len(replayed))
    applied, error = consumers.wait_for_consumer(
        transactions, consumer, replayed[0].event_id, started_at, CANARY_TIMEOUT
    )
    return Outcome(1, "applied" if applied else "failed_again" if error else "unconfirmed", error or "")


def _preview_effect(sources: Sources, query: Fields) -> Preview:
    """Preview an in-doubt effect: an external action, such as a handler's API call, that may or may not have run."""
    inbox = _get_inbox(sources, query["inbox"])
    if not any(effect.id == query["effect"] for effect in sources.read_inbox(inbox).in_doubt):
        return _NOTHING_TO_DO
    details = inbox.transactions.read(partial(effects.read_details, effect_id=query["effect"]))
    return Preview(details.effect.id, 1, [inbox.name, details.effect.id, details.effect.attempts], {"details": details})


def _resolve(sources: Sources, submission: Submission) -> Outcome:
    inbox_name, effect_id, attempts = submission.data
    verdict: Any = submission.form["verdict"]
    try:
        decision = effects.Decision(verdict, submission.by, submission.reason, submission.form.get("answer"))
    except PillarboxError as error:
        return Outcome(0, "invalid", str(error))

    def resolve_unless_retried(connection: Connection) -> Outcome:
        if effects.read_details(connection, effect_id).effect.attempts != attempts:
            return Outcome(0)
        effects.resolve(connection, effect_id, decision, started=True)
        return Outcome(1, detail=verdict)

    return _get_inbox(sources, inbox_name).transactions.write(resolve_unless_retried)


ACTIONS: Final = {
    "ack": Action("now", ("cause",), _preview_findings, _acknowledge),
    "close": Action("now", ("cause",), _preview_close, _close),
    "requeue": Action("now", ("id",), _preview_orphans, _requeue),
    "replay": Action("dead", ("type", "to", "why", "id"), _preview_dead_letters, _replay),
    "discard": Action("dead", ("type", "to", "why", "id"), _preview_dead_letters, _discard, irreversible=True),
    "redeliver": Action("dead", ("consumer", "source", "why"), _preview_consumer_dead_letters, _redeliver),
    "release": Action("waiting", ("key", "to"), _preview_hold, _release),
    "skip": Action("waiting", ("key", "to"), _preview_hold, _skip, irreversible=True),
    "cancel": Action("waiting", ("id",), _preview_scheduled, _cancel),
    "resolve": Action("consumers", ("effect",), _preview_effect, _resolve),
}
