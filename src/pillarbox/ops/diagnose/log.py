"""Findings about the database's log, for an outbox that is sent from it."""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import timedelta
from typing import Final

from pillarbox.ops.facts import Facts, Finding

MUCH: Final = 1 << 30
"""Bytes of WAL from which a slot is worth a warning; ten times as many are critical."""

OF_LOG: Final = re.compile(r"PB-10[123]")
"""In the reason of a relay that these findings explain."""


def lost(facts: Facts) -> Iterator[Finding]:
    """Nothing is published until a relay or `init` has recovered."""
    if facts.log is None or not facts.log.lost:
        return
    yield Finding(
        "log-lost",
        "critical",
        "The log cannot be read on from its position",
        "Every event is in the table. A running relay recovers automatically. If it cannot, run this command:",
        ["pillarbox init --source log"],
        [facts.log.lost],
        facts.now - timedelta(seconds=facts.log.age),
        facts.count("READY"),
    )


def unreadable(facts: Facts) -> Iterator[Finding]:
    """Settings, rights, a relay that was told another source, or a standby that has to get the log first."""
    relays = [one for one in facts.relays if one.alive_until > facts.now and re.search("PB-10[13]", one.reason)]
    if relays:
        yield Finding(
            "log-unreadable",
            "critical",
            "A relay cannot read its source",
            "Do what its message says. It goes on by itself, and nothing is lost.",
            ["pillarbox status --watch 2"],
            [f"relay {one.relay_id}: {one.reason}" for one in relays[:3]],
            min(one.state_since for one in relays),
            facts.count("READY"),
        )
    elif facts.log is not None and facts.log.withheld:
        yield Finding(
            "log-unreadable",
            "critical",
            "The server keeps its log from the relay until a standby has it",
            "Start that standby, or take its slot out of the setting. Nothing is lost.",
            ["pillarbox runbook log-unreadable"],
            [facts.log.withheld],
            events=facts.count("READY"),
        )


def retention(facts: Facts) -> Iterator[Finding]:
    """Before the disk is full, or the server gives the position up: when half of what it allows is used."""
    log = facts.log
    if log is None:
        return
    unread_for = max(log.age, *(facts.age(one.oldest) for one in facts.partitions), 0.0)
    evidence = [f"the position was last stored {log.age:,.0f} s ago"]
    if log.slot and (log.behind >= MUCH or (log.room is not None and log.room < log.behind)):
        title = f"The slot {log.slot} keeps {log.behind >> 20:,} MiB of WAL"
        limit = "is not set: the disk is the limit" if log.room is None else f"leaves {log.room >> 20:,} MiB"
        evidence.append(f"max_slot_wal_keep_size {limit}")
    elif log.expires is not None and unread_for > log.expires / 2 and not log.lost:
        title = "The binary log may be purged before it is read"
        evidence.append(f"the server keeps its files for {log.expires:,.0f} s")
    else:
        return
    yield Finding(
        "log-retention",
        "critical" if log.behind >= 10 * MUCH else "warning",
        title,
        "Get a relay to send. If that takes too long, go back to polling, which needs no log:",
        ["pillarbox relay", "pillarbox init --source polling"],
        evidence,
        facts.now - timedelta(seconds=unread_for),
        facts.count("READY"),
    )


def incomplete(facts: Facts) -> Iterator[Finding]:
    """It stays until somebody says that it is settled: the events are sent, but maybe out of order."""
    settled = [one.reported_at for one in facts.notes if (one.kind, one.subject) == ("settled", "log-incomplete")]
    notes = [one for one in facts.notes if one.kind == "log-incomplete" and all(at < one.reported_at for at in settled)]
    if notes:
        yield Finding(
            "log-incomplete",
            "warning",
            "The table had unsent events that the log did not bring",
            "They were sent late, maybe behind later ones of their keys. Find what kept them out, then close this:",
            ["pillarbox ack log-incomplete --settled --reason TEXT"],
            [f"relay {one.reported_by} found some in rows {one.first_id:,} to {one.last_id:,}" for one in notes[:3]],
            min(one.reported_at for one in notes),
            sum(int(one.subject) for one in notes),
        )


def recovered(facts: Facts) -> Iterator[Finding]:
    """Reports the latest automatic recovery for a day. Publishing has resumed, so it is only a notice."""
    for note in facts.notes:
        if note.kind == "log-recovered" and facts.now - note.reported_at < timedelta(days=1):
            yield Finding(
                "log-recovered",
                "notice",
                "A relay recovered from a lost log position",
                "It queued the unsent events from the table. If this happens repeatedly, remove the cause.",
                ["pillarbox runbook log-recovered"],
                [f"relay {note.reported_by}: {note.body}"],
                note.reported_at,
                int(note.subject),
            )


def skipped_by_debezium(facts: Facts) -> Iterator[Finding]:
    """Reported until `cdc settle` finds the events in Kafka, or the outbox goes back to relays."""
    for note in facts.notes:
        if note.kind == "cdc-skipped" and facts.mode == "cdc":
            yield Finding(
                "cdc-skipped",
                "critical",
                "Debezium skipped events that are not in Kafka",
                "The events are still in the outbox. Remove the cause, then publish them with a snapshot:",
                ["pillarbox cdc register --snapshot --connect URL", "pillarbox cdc settle --connect URL"],
                [f"the events are in rows {note.first_id:,} to {note.last_id:,}"],
                note.reported_at,
                int(note.subject),
            )


def failover(facts: Facts) -> Iterator[Finding]:
    """Nothing is wrong yet."""
    if facts.log is not None and facts.log.failover:
        yield Finding(
            "log-failover",
            "notice",
            "The position in the log may not survive a failover",
            "After a failover, publishing pauses while the relay recovers. The runbook explains how to avoid that:",
            ["pillarbox runbook log-failover"],
            [facts.log.failover],
        )
