"""Findings for outboxes whose events are read from the database's transaction log ("the log").

`facts.log` describes that log.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta
from typing import Final

from pillarbox.ops.facts import Facts, Finding
from pillarbox.text.i18n import gettext

WAL_WARNING_BYTES: Final = 1 << 30
"""Warn when a replication slot retains this much WAL. Ten times as much is critical."""


def check_position_lost(facts: Facts) -> Iterator[Finding]:
    """Report a lost log position. Nothing is published until a relay or `pillarbox init` has set a new position."""
    if facts.log is not None and facts.log.lost:
        yield Finding(
            "log-lost",
            "critical",
            gettext("The position in the transaction log is lost"),
            gettext(
                "All events are still in the table. A running relay recovers automatically."
                " If it cannot, run this command."
            ),
            commands=["pillarbox init --source log"],
            evidence=[facts.log.lost],
            since=facts.now - timedelta(seconds=facts.log.age),
            events=facts.count("READY"),
        )


def check_log_unreadable(facts: Facts) -> Iterator[Finding]:
    """Report a log that cannot be read because of settings, privileges, a wrong `--source` or a lagging standby."""
    relays = [relay for relay in facts.active_relays() if relay.cause == "log-unreadable"]
    if relays:
        yield Finding(
            "log-unreadable",
            "critical",
            gettext("A relay cannot read its source"),
            gettext("Follow the instructions in the relay's error. It then resumes automatically. No event is lost."),
            commands=["pillarbox status --watch 2"],
            evidence=[f"relay {relay.relay_id}: {relay.reason}" for relay in relays[:3]],
            since=min(relay.state_since for relay in relays),
            events=facts.count("READY"),
        )
    elif facts.log is not None and facts.log.pause_reason:
        yield Finding(
            "log-unreadable",
            "critical",
            gettext("The server withholds its log from the relay until a standby has received it"),
            gettext("Start that standby, or remove its slot from synchronized_standby_slots. No event is lost."),
            commands=["pillarbox runbook log-unreadable"],
            evidence=[facts.log.pause_reason],
            events=facts.count("READY"),
        )


def check_log_retention(facts: Facts) -> Iterator[Finding]:
    """Warn before the disk fills up or the server deletes unread log files.

    If the server has a retention limit, the warning starts when half of that limit is used.
    """
    log = facts.log
    if log is None:
        return
    lag_seconds = max(log.age, *(facts.age(partition.oldest) for partition in facts.partitions), 0.0)
    retention_seconds = log.retention_seconds
    evidence = [f"the position was last stored {log.age:,.0f} s ago"]
    unread, remaining = log.unread_bytes, log.bytes_until_lost
    if log.slot and (unread >= WAL_WARNING_BYTES or (remaining is not None and remaining < unread)):
        title = gettext("Replication slot {slot} retains {size:,} MiB of WAL", slot=log.slot, size=unread >> 20)
        limit = "is not set: the disk is the limit" if remaining is None else f"leaves {remaining >> 20:,} MiB"
        evidence.append(f"max_slot_wal_keep_size {limit}")
    elif retention_seconds is not None and lag_seconds > retention_seconds / 2 and not log.lost:
        title = gettext("The binary log may be purged before it is read")
        evidence.append(f"the server keeps its files for {retention_seconds:,.0f} s")
    else:
        return
    yield Finding(
        "log-retention",
        "critical" if log.unread_bytes >= 10 * WAL_WARNING_BYTES else "warning",
        title,
        gettext("Get a relay publishing again. If that takes too long, switch to polling, which does not use the log."),
        commands=["pillarbox relay", "pillarbox init --source polling"],
        evidence=evidence,
        since=facts.now - timedelta(seconds=lag_seconds),
        events=facts.count("READY"),
    )


def check_log_incomplete(facts: Facts) -> Iterator[Finding]:
    """Report events that were missing from the log and may be out of order. An operator must close this finding."""
    if incidents := facts.open_incidents("log-incomplete"):
        yield Finding(
            "log-incomplete",
            "warning",
            gettext("Some events were missing from the transaction log"),
            gettext(
                "They were published late, possibly after later events with the same key."
                " Find out why they were not logged, then close this finding."
            ),
            commands=["pillarbox ack log-incomplete --resolved --reason TEXT"],
            evidence=[
                f"relay {incident.reported_by} found missing events"
                f" in rows {incident.first_id:,} to {incident.last_id:,}"
                for incident in incidents[:3]
            ],
            since=min(incident.reported_at for incident in incidents),
            events=sum(incident.events for incident in incidents),
        )


def check_position_recovered(facts: Facts) -> Iterator[Finding]:
    """Report recoveries from a lost log position in the last day. Publishing has resumed, so this is only a notice."""
    for incident in facts.incidents:
        if incident.kind == "log-recovered" and facts.now - incident.reported_at < timedelta(days=1):
            yield Finding(
                "log-recovered",
                "notice",
                gettext("A relay recovered from a lost log position"),
                gettext("It queued the unpublished events from the table. If this happens repeatedly, fix the cause."),
                commands=["pillarbox runbook log-recovered"],
                evidence=[f"relay {incident.reported_by}: {incident.detail}"],
                since=incident.reported_at,
                events=incident.events,
            )


def check_debezium_skipped(facts: Facts) -> Iterator[Finding]:
    """Report events that Debezium skipped.

    The finding disappears when `pillarbox debezium confirm` finds the events, or when the outbox switches to relays.
    """
    for incident in facts.incidents:
        if incident.kind == "debezium-skipped" and facts.mode == "debezium":
            yield Finding(
                "debezium-skipped",
                "critical",
                gettext("Debezium skipped events that are not in Kafka"),
                gettext("The events are still in the outbox. Fix the cause, then publish them with a snapshot."),
                commands=[
                    "pillarbox debezium register --snapshot --connect URL",
                    "pillarbox debezium confirm --connect URL",
                ],
                evidence=[f"the events are in rows {incident.first_id:,} to {incident.last_id:,}"],
                since=incident.reported_at,
                events=incident.events,
            )


def check_failover_safety(facts: Facts) -> Iterator[Finding]:
    """Point out that a failover would lose the log position. Nothing has failed yet."""
    if facts.log is not None and facts.log.failover:
        yield Finding(
            "log-failover",
            "notice",
            gettext("The log position may be lost in a failover"),
            gettext(
                "After a failover, publishing pauses while the relay recovers. The runbook explains how to avoid that."
            ),
            commands=["pillarbox runbook log-failover"],
            evidence=[facts.log.failover],
        )
