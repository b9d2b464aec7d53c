"""Who did what, when and why; and how two people at one thing do not both do it.

Actions on one subject are numbered, and the number is part of a primary key. Two who have seen the same last action ask
for the same next number, and one of them gets it.
"""

from __future__ import annotations

import hashlib
import json
import re
import secrets
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import groupby
from typing import Final

from sqlalchemy import Connection

from pillarbox.db import incidents as notes
from pillarbox.db.incidents import Incident
from pillarbox.db.transactions import Transactions
from pillarbox.ops.sql import audit
from pillarbox.ops.sql.replay import DISCARDED, REQUEUED

MOST: Final = 100
_DIGITS: Final = 8
_SAME_ACTION: Final = timedelta(minutes=1)


@dataclass(frozen=True, slots=True)
class Entry:
    """``count``: of events or keys that it changed. ``outcome`` is ``begun`` until it has ended, and stays so if its
    process died; ``detail`` has a server's words. ``id`` is empty for what a command did."""

    at: datetime
    by: str
    action: str
    what: str
    reason: str
    count: int = 0
    outcome: str = "done"
    detail: str = ""
    id: str = ""


def next_turn(connection: Connection, subject: str) -> tuple[str, Entry | None]:
    """The id for the next action on this subject, and the last one."""
    prefix = hashlib.sha256(subject.encode()).hexdigest()[:32]
    last = audit.last_note(connection, prefix)
    number = int(last.incident_id[-_DIGITS:]) + 1 if last else 1
    return f"{prefix}{number:0{_DIGITS}}", _entry(last) if last else None


def begin(tables: Transactions, turn: str, *, action: str, what: str, by: str, reason: str) -> bool:
    """Record an action before it is done. False: the turn is taken, and nothing must be done."""
    # By the nonce it knows its own note when the answer to its commit was lost.
    body = json.dumps({"action": action, "reason": reason, "outcome": "begun", "nonce": secrets.token_hex(8)})
    tables.write(lambda c: audit.claim(c, turn, by=by, subject=what, body=body))
    there = tables.read(lambda c: audit.last_note(c, turn))
    return there is not None and there.body == body


def finish(connection: Connection, turn: str, count: int, outcome: str, detail: str) -> None:
    """Add how it ended."""
    if note := audit.last_note(connection, turn):
        body = json.dumps(json.loads(note.body) | {"count": count, "outcome": outcome, "detail": detail[:500]})
        notes.write(connection, audit.ACTION, by=note.reported_by, subject=note.subject, body=body, incident_id=turn)


def entry(connection: Connection, turn: str) -> Entry | None:
    """One action by its id."""
    note = audit.last_note(connection, turn) if re.fullmatch("[0-9a-f]{40}", turn) else None
    return _entry(note) if note else None


def of_outbox(connection: Connection) -> list[Entry]:
    """The newest of each kind."""
    said = (one for kind in (notes.ACK, notes.SETTLED) for one in notes.newest(connection, kind, MOST))
    return [
        *map(_entry, notes.newest(connection, audit.ACTION, MOST)),
        *(
            Entry(n.reported_at, n.reported_by, "ack" if n.kind == notes.ACK else "settle", n.subject, n.body)
            for n in said
        ),
        *_runs(audit.replays(connection)),
    ]


def of_inbox(connection: Connection) -> list[Entry]:
    """The newest decisions about effects."""
    found = audit.resolutions(connection, MOST)
    return [Entry(one.at, one.by, "resolve", one.subject, one.reason, 1, detail=one.verdict) for one in found]


def merged(entries: Iterable[Entry]) -> list[Entry]:
    """The newest first, without the records that a numbered action has left in other tables."""
    found = sorted(entries, key=lambda one: one.at, reverse=True)
    numbered = [one for one in found if one.id]
    return [one for one in found if one.id or not any(_left_by(one, action) for action in numbered)][:MOST]


def _left_by(record: Entry, action: Entry) -> bool:
    kind = "discard" if action.action == "skip" else action.action
    same = (record.by, record.reason, record.action) == (action.by, action.reason, kind)
    return same and abs(record.at - action.at) < _SAME_ACTION


def _runs(records: Iterable[audit.Record]) -> Iterator[Entry]:
    for (by, reason, _), run in groupby(records, lambda one: (one.by, one.reason, f"{one.at:%F %R}")):
        rows = list(run)
        prefix = next((one for one in (DISCARDED, REQUEUED) if reason.startswith(one)), "")
        action = {DISCARDED: "discard", REQUEUED: "requeue", "": "replay"}[prefix]
        yield Entry(rows[-1].at, by, action, "", reason.removeprefix(prefix), len(rows))


def _entry(note: Incident) -> Entry:
    said = {name: value for name, value in json.loads(note.body).items() if name != "nonce"}
    return Entry(note.reported_at, note.reported_by, what=note.subject, id=note.incident_id, **said)
