"""Findings about tables that only grow, because nothing deletes their old rows."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from pillarbox.brokers.database.connection import SCHEME as DATABASE_SCHEME
from pillarbox.ops.queries.snapshot import Facts, Finding
from pillarbox.ops.status.readers import name_inbox_part
from pillarbox.support.text.i18n import gettext
from pillarbox.support.text.wording import age, shell_quote

PRUNING_GRACE_SECONDS: Final = 2 * 86_400.0
"""A published event may outlive its retention period by this long, so that a daily `pillarbox prune` is enough."""


def check_table_growth(facts: Facts) -> Iterator[Finding]:
    """Report a relay that cannot prune, published events that should have been pruned, and inboxes nobody prunes."""
    retention = facts.retention
    if retention is not None:
        is_overdue = (retention.oldest_age or 0.0) > retention.keep + PRUNING_GRACE_SECONDS
        evidence = f"the oldest published event is {age(retention.oldest_age)} old; retention is {age(retention.keep)}"
        if retention.error:
            title = gettext("The relay cannot prune old events")
            advice = gettext("Publishing is not affected. Fix the error, or prune with another database user.")
            yield Finding(
                cause="table-growth",
                severity="warning",
                title=title,
                advice=advice,
                commands=["pillarbox prune"],
                evidence=[retention.error],
            )
        elif is_overdue:
            title = gettext("Published events are not being pruned")
            advice = gettext("Let the relays prune (`retention.by_relay`), or run this command on a schedule.")
            yield Finding(
                cause="table-growth",
                severity="warning",
                title=title,
                advice=advice,
                commands=["pillarbox prune"],
                evidence=[evidence],
            )

    for database, descriptions in facts.unpruned_inboxes.items():
        name = "inbox" if database == facts.database else name_inbox_part(database)
        yield Finding(
            cause="table-growth",
            severity="warning",
            title=gettext("Inbox records are not being pruned"),
            advice=gettext("Fix the cause, or run this command on a schedule against the consumer's database."),
            commands=[_format_prune_command(consumer, database, facts) for consumer in descriptions],
            evidence=[f"{name}: {description}" for description in descriptions.values()],
            subject=name,
        )


def _format_prune_command(name: str, database: str, facts: Facts) -> str:
    """Return the command for one consumer, because the busy queue of another one would make the command refuse."""
    words = ["pillarbox", "prune", "--part", "inbox", "--consumer", name]
    is_separate = database != facts.database
    if is_separate:
        words += ["--database", facts.urls.get(database, "URL")]

    # With another --database, the broker "database" would mean that database.
    beats = [beat for consumer in facts.consumers if consumer.name == name for beat in consumer.heartbeats]
    schemes = {beat.report.broker for beat in beats if beat.database == database}
    is_broker_configured = schemes.issubset(facts.broker_schemes) and not (is_separate and DATABASE_SCHEME in schemes)
    if not is_broker_configured:
        words += ["--broker", "URL"]

    return shell_quote(*words)
