"""Findings about the database itself: it does not answer, somebody holds a lock, it has lost commits."""

from __future__ import annotations

import math
from collections.abc import Iterator
from datetime import datetime, timedelta

from pillarbox.errors import StatementRejectedError
from pillarbox.ops.diagnose.wording import REFUSED
from pillarbox.ops.facts import Facts, Finding


def unreachable(error: str) -> Finding:
    """For a database that gave nothing at all."""
    if REFUSED.search(error):
        advice = "Correct the password or the rights. Relays with the same login are refused, too."
        return Finding(
            "access-refused", "critical", "The database refuses this login", advice, ["pillarbox config show"], [error]
        )
    advice = "Bring the database back, or correct the URL. Relays go on by themselves."
    if StatementRejectedError.code in error:
        advice = "The database rejected a statement. Resolve the cause that its message names."
    return Finding("database-away", "critical", "The outbox cannot be read", advice, ["pillarbox config show"], [error])


def unread(facts: Facts) -> Iterator[Finding]:
    """A partial answer says so."""
    if not facts.unread:
        return
    errors = [*dict.fromkeys(facts.unread.values())]
    old = any("PB-006" in one or "PB-007" in one for one in errors)
    yield Finding(
        "partial-view",
        "warning",
        f"Could not read: {', '.join(facts.unread)}",
        "More may be wrong than is shown here." + (" The tables are older than this release." if old else ""),
        ["pillarbox init" if old else "pillarbox doctor"],
        errors[:3],
    )


def locks(facts: Facts) -> Iterator[Finding]:
    """Who holds it, by which statement."""
    for lock in facts.locks:
        known = lock.session is not None
        yield Finding(
            "lock",
            "critical",
            f"Session {lock.session} ({lock.who}) holds a lock on the outbox"
            if known
            else "A table of the outbox is locked",
            "Have its owner commit or roll back. Or end it in an SQL client, which undoes its work:"
            if known
            else "This server does not show this user who holds it. Look in an SQL client:",
            [lock.end],
            [f"its last statement: {lock.statement or 'not shown by this server'}" if known else lock.statement],
            facts.now - timedelta(seconds=lock.seconds),
            facts.count("READY") or None,
            subject=str(lock.session or ""),
        )


def went_back(facts: Facts) -> Iterator[Finding]:
    """It stays until somebody says that it is settled: no table can show what became of the ghosts."""
    settled = [one.reported_at for one in facts.notes if (one.kind, one.subject) == ("settled", "went-back")]
    notes = [one for one in facts.notes if one.kind == "went-back" and all(at < one.reported_at for at in settled)]
    if not notes:
        return
    lost = [one for one in notes if one.first_id <= one.last_id]
    first, last = min((one.first_id for one in lost), default=1), max((one.last_id for one in lost), default=0)
    begun = min(
        datetime.fromisoformat(one.subject) if one.subject else one.reported_at - timedelta(days=1) for one in notes
    )
    yield Finding(
        "went-back",
        "critical" if lost else "warning",
        "The database went back in time: " + (f"rows {first:,} to {last:,} are lost" if lost else "receipts are lost"),
        "Consumers may have events whose business rows are gone. List them, redo or undo each, then close this:"
        if lost
        else "Some events are sent again, and inboxes drop them. Check that this is all, then close this:",
        [
            f"pillarbox reconcile --since {math.ceil(facts.age(begun) / 60) + 5}m",
            "pillarbox ack went-back --settled --reason TEXT",
        ],
        [f"relay {one.reported_by} {one.body}" for one in notes[:3]],
        min(one.reported_at for one in notes),
        last - first + 1 or None,
    )
