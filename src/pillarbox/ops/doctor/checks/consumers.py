"""Checks of the consumers' inbox and external effects (calls that a rollback cannot undo, such as payments)."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from pillarbox.ops.doctor.checks import built_in, check, failed, list_findings, passed, unknown, warn_about, warned
from pillarbox.ops.doctor.context import CheckContext, NotApplicableError
from pillarbox.ops.doctor.report import Evidence
from pillarbox.ops.doctor.sql import tables
from pillarbox.ops.status.causes import CAUSES
from pillarbox.support.text.i18n import gettext
from pillarbox.support.text.wording import age

_INBOX_KEY: Final = ("consumer", "event_id")
_MAX_IDLE_SECONDS: Final = 86_400


@check(
    title=gettext("Consumers use the inbox"),
    why=gettext("If a relay crashes between the broker's confirmation and the receipt, the event is published again."),
)
def inbox_in_use(context: CheckContext) -> Iterator[Evidence]:
    """Look for consumers whose last inbox record is over a day old. Consumers without any record cannot be found."""
    fix = "pillarbox consume MODULE:CONSUMER  # or use Inbox in your own handlers, see docs/guides/other-producers.md"
    for name, seconds in context.require_consumers().items():
        text = f"the consumer {name} last processed an event {age(seconds)} ago"
        is_idle = seconds > _MAX_IDLE_SECONDS and not context.outbox.is_inbox_only
        if is_idle and context.outbox.query_tables(tables.count_recent_receipts, _MAX_IDLE_SECONDS, 1):
            yield warned(f"{text}, although events were published since then", fix)
        else:
            yield passed(text)


@check(
    title=gettext("The inbox has a unique key"),
    why=gettext("Two concurrent deliveries can both pass a SELECT. Only a unique key lets exactly one of them commit."),
)
def inbox_unique_key(context: CheckContext) -> Iterator[Evidence]:
    """Verify the primary key of `pillarbox_inbox_event` and its binary collation."""
    inbox = context.inbox
    key = inbox.query_tables(tables.primary_key, "pillarbox_inbox_event")
    text = f"the primary key of pillarbox_inbox_event is {', '.join(key) or 'missing'}"
    if key == _INBOX_KEY:
        yield passed(text)
    else:
        fix = "ALTER TABLE pillarbox_inbox_event ADD PRIMARY KEY (consumer, event_id);"
        if key:
            fix += " -- drop the existing key first"
        yield failed(text, fix)

    if inbox.dialect == "sqlite":
        return

    for column, collation in inbox.query_tables(tables.collations, "pillarbox_inbox_event").items():
        if column in _INBOX_KEY and collation != "C" and not collation.endswith("_bin"):
            change = {
                "postgresql": f'ALTER {column} TYPE varchar(100) COLLATE "C"',
                "mysql": f"MODIFY {column} varchar(100) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL",
            }[inbox.dialect]
            text = f"{column} has the collation {collation} instead of a binary collation"
            yield warned(text, f"ALTER TABLE pillarbox_inbox_event {change};")


@check(
    title=gettext("Only a conflict in the inbox counts as a duplicate"),
    why=gettext(
        "If an ORM flushes late, any constraint violation can look like a duplicate, and the event is dropped."
    ),
)
def duplicate_detection(_context: CheckContext) -> Iterator[Evidence]:
    """Always pass, because the inbox record is inserted before a handler runs. Custom deduplication is not checked."""
    yield built_in("the inbox record is inserted before the handler runs; any other conflict fails the event")


@check(
    title=gettext("Consumers have no failed events"),
    why=gettext("A consumer stores a failed event in its database, so the broker shows no lag for it."),
)
def parked_events(context: CheckContext) -> Iterator[Evidence]:
    """Report the consumers' dead letters and retries that `pillarbox status` finds."""
    causes = [name for name, cause in CAUSES.items() if cause.stage == "handlers" and cause.repair == "replay"]
    findings = list_findings(context.read_inbox_status(), *causes)
    yield from warn_about(findings, "pillarbox status", otherwise="no event is a dead letter or keeps failing")


@check(
    title=gettext("No call through Effects needs an operator"),
    why=gettext("A rollback cannot undo a payment or an email. If the response was lost, an operator must check it."),
)
def external_effects(context: CheckContext) -> Iterator[Evidence]:
    """Report the effects in doubt that `pillarbox status` finds. It sees only calls made through `Effects`."""
    findings = list_findings(context.read_inbox_status(), "effects-in-doubt")
    yield from warn_about(
        findings,
        "pillarbox effects list",
        otherwise="no call through Effects needs an operator; other calls are not checked",
    )


@check(
    title=gettext("Consumers receive each key's events in order"),
    why=gettext("Competing consumers and some queue settings reorder or discard events without any error."),
)
def consumer_order(context: CheckContext) -> Iterator[Evidence]:
    """Report what the running consumers found out about their queues when they connected."""
    consumers = [consumer for consumer in context.read_inbox_status().facts.consumers if consumer.running]
    if not consumers:
        raise NotApplicableError("no consumer is running")

    for consumer in consumers:
        subject = f"{consumer.name} on {consumer.source}"
        for text in consumer.discards:
            yield failed(f"{subject}: {text}", "pillarbox runbook queue-discards  # then restart the consumer")

        if consumer.unordered_reason:
            fix = "If order matters, remove competing=True. On SQS, also use a FIFO queue."
            yield warned(f"{subject} is not in order: {consumer.unordered_reason}", fix)
        elif all(beat.report.problem for beat in consumer.running):
            yield unknown(f"{subject} is starting or has a problem", "pillarbox status")
        else:
            yield passed(f"{subject}: one process at a time receives each key")
