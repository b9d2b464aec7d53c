"""Checks of the consumers' inbox and external effects (calls that a rollback cannot undo, such as payments)."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from pillarbox.doctor.checks import built_in, check, failed, passed, warned
from pillarbox.doctor.context import CheckContext
from pillarbox.doctor.report import Evidence
from pillarbox.doctor.sql import tables
from pillarbox.i18n import gettext
from pillarbox.ops.effects import in_doubt
from pillarbox.ops.sql import parked_health
from pillarbox.wording import age, counted

_INBOX_KEY: Final = ("consumer", "event_id")
_MAX_IDLE_SECONDS: Final = 86_400
_EFFECT_GRACE_SECONDS: Final = 300  # Newer calls are ignored, because they may still be running or waiting for a retry.


@check(
    title=gettext("Consumers use the inbox"),
    why=gettext("If a relay crashes between the broker's confirmation and the receipt, the event is published again."),
)
def inbox_in_use(context: CheckContext) -> Iterator[Evidence]:
    """Look for consumers whose last inbox record is over a day old. Consumers without any record cannot be found."""
    fix = "pillarbox consume MODULE:CONSUMER  # or use Inbox in your own handlers, see docs/guides/inbox.md"
    for name, seconds in context.require_consumers().items():
        text = f"the consumer {name} last processed an event {age(seconds)} ago"
        is_idle = seconds > _MAX_IDLE_SECONDS
        if is_idle and context.outbox.query_tables(tables.count_recent_receipts, _MAX_IDLE_SECONDS, 1):
            yield warned(f"{text}, although events were published since then", fix)
        else:
            yield passed(text)


@check(
    title=gettext("The inbox has a unique key"),
    why=gettext("Two concurrent deliveries can both pass a SELECT. Only a unique key lets exactly one of them commit."),
)
def inbox_unique_key(context: CheckContext) -> Iterator[Evidence]:
    """Verify the primary key of `inbox_event` and its binary collation."""
    inbox = context.inbox
    key = inbox.query_tables(tables.primary_key, "inbox_event")
    text = f"the primary key of inbox_event is {', '.join(key) or 'missing'}"
    fix = "ALTER TABLE inbox_event ADD PRIMARY KEY (consumer, event_id);"
    fix += " -- drop the existing key first" if key else ""
    yield passed(text) if key == _INBOX_KEY else failed(text, fix)
    if inbox.dialect == "sqlite":
        return
    for column, collation in inbox.query_tables(tables.collations, "inbox_event").items():
        if column in _INBOX_KEY and collation != "C" and not collation.endswith("_bin"):
            change = {
                "postgresql": f'ALTER {column} TYPE varchar(100) COLLATE "C"',
                "mysql": f"MODIFY {column} varchar(100) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL",
            }[inbox.dialect]
            text = f"{column} has the collation {collation} instead of a binary collation"
            yield warned(text, f"ALTER TABLE inbox_event {change};")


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
    """Count each consumer's dead letters, and its events that wait for a retry."""
    summaries = context.inbox.query_tables(parked_health.summarize, "")
    for parked in (failing := [summary for summary in summaries if summary.count("RETRY", "DEAD")]):
        dead, waiting = counted(parked.count("DEAD"), "dead letter"), parked.count("RETRY", "HELD")
        text = f"the consumer {parked.consumer} has {dead} and {counted(waiting, 'other parked event')}"
        yield warned(text, "pillarbox status")
    if not failing:
        yield passed("no event is a dead letter or waits for a retry")


@check(
    title=gettext("No external effect has an unknown outcome"),
    why=gettext("A rollback cannot undo a payment or an email. If the response was lost, an operator must check it."),
)
def external_effects(context: CheckContext) -> Iterator[Evidence]:
    """Look for calls whose outcome has been unknown for five minutes. Only calls made through `Effects` are found."""
    effects = context.inbox.query_tables(
        lambda connection: in_doubt(connection, older_than=_EFFECT_GRACE_SECONDS, limit=tables.SAMPLE_SIZE)
    )
    if not effects:
        yield passed(f"no call has had an unknown outcome for more than {age(_EFFECT_GRACE_SECONDS)}")
        return
    calls = f"{'at least ' if len(effects) == tables.SAMPLE_SIZE else ''}{counted(len(effects), 'call')}"
    text = f"{calls} with an unknown outcome; the oldest is {effects[0].step!r} of {effects[0].consumer}"
    yield warned(text, "pillarbox effects list")
