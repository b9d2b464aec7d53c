"""Findings for outboxes that Debezium publishes. `pillarbox debezium check` examines the connector itself."""

from __future__ import annotations

from collections.abc import Iterator

from pillarbox.ops.sql.findings import Finding
from pillarbox.ops.sql.snapshot import MAX_UNCONFIRMED_SECONDS, Facts
from pillarbox.support.text.i18n import gettext


def check_unconfirmed(facts: Facts) -> Iterator[Finding]:
    """Report that the connector or the scheduled `pillarbox debezium confirm` has stopped, so that the tables grow."""
    if facts.mode == "debezium" and not facts.is_between_runs() and not any(check_skipped(facts)):
        yield Finding(
            cause="debezium-unconfirmed",
            severity="critical",
            title=gettext("Debezium's events are not being confirmed"),
            advice=gettext("They may not be in Kafka, and they are not pruned. Run this command every five minutes."),
            commands=["pillarbox debezium confirm --connect URL && pillarbox prune"],
            evidence=[f"events have had no receipt for more than {MAX_UNCONFIRMED_SECONDS / 60:.0f} minutes"],
            since=min((partition.oldest for partition in facts.partitions if partition.oldest), default=None),
            events=facts.count("READY"),
        )


def check_skipped(facts: Facts) -> Iterator[Finding]:
    """Report events that Debezium skipped.

    The finding disappears when `pillarbox debezium confirm` finds the events, or when the outbox switches to relays.
    """
    for incident in facts.incidents:
        if incident.kind == "debezium-skipped" and facts.mode == "debezium":
            yield Finding(
                cause="debezium-skipped",
                severity="critical",
                title=gettext("Debezium skipped events that are not in Kafka"),
                advice=gettext("The events are still in the outbox. Fix the cause, then publish them with a snapshot."),
                commands=[
                    "pillarbox debezium register --snapshot --connect URL",
                    "pillarbox debezium confirm --connect URL",
                ],
                evidence=[f"the events are in rows {incident.first_id:,} to {incident.last_id:,}"],
                since=incident.reported_at,
                events=incident.events,
            )
