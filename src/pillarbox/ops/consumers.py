"""How consumers are doing: what their inboxes show, and what their processes count."""

from __future__ import annotations

import re
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from http.client import HTTPException
from typing import Final

from sqlalchemy import Connection

from pillarbox.brokers.url import open_url
from pillarbox.db import clock
from pillarbox.db import incidents as notes
from pillarbox.db.transactions import Transactions
from pillarbox.errors import MetricsUnavailableError
from pillarbox.ops.dead_letters import reason_id
from pillarbox.ops.effects import Effect, in_doubt
from pillarbox.ops.sql import facts, marks

MOST: Final = 50
_SECONDS: Final = 3.0
_MOST_BYTES: Final = 1 << 20
_SAMPLE: Final = re.compile(
    r'^pillarbox_consumer_(lag_seconds|duplicates_total)\{consumer="([^"\n]*)"\}'
    r" (\d{1,18}(?:\.\d+)?(?:e[+-]\d\d)?)$",
    re.M,
)


@dataclass(frozen=True, slots=True)
class GivenUp:
    """What one consumer has set aside on one source for one reason, the oldest first."""

    consumer: str
    source: str
    error: str
    event_ids: Sequence[str]
    first_at: datetime
    last_at: datetime
    reason_id: str


@dataclass(frozen=True, slots=True)
class InboxFacts:
    """``newest``: by consumer, when it applied its newest event, and how many seconds old that was; None where the
    ids tell no time."""

    newest: Mapping[str, tuple[datetime, float] | None] = field(default_factory=dict)
    given_up: Sequence[GivenUp] = ()
    in_doubt: Sequence[Effect] = ()


def settled_ago(connection: Connection) -> float | None:
    """Of the outbox's database: seconds since somebody closed all that consumers had given up."""
    said = (one for one in notes.newest(connection, notes.SETTLED, 200) if one.subject == "consumer-dead-letters")
    return next(((clock.read(connection) - one.reported_at).total_seconds() for one in said), None)


def of_inbox(connection: Connection, within: float | None, *, optional: bool) -> InboxFacts:
    """Of the newest thousand events that were given up ``within`` so many seconds, and the oldest effects in doubt."""
    names = marks.consumers(connection, optional=optional)
    if names is None:
        return InboxFacts()
    now, groups = clock.read(connection), defaultdict(list)
    for row in facts.set_aside(connection, now, within):
        groups[row.consumer, row.answer, reason_id(row.error)].append(row)
    given_up = [
        GivenUp(
            name,
            source,
            rows[0].error,
            [r.event_id for r in rows],
            clock.aware(rows[0].started_at),
            clock.aware(rows[-1].started_at),
            reason,
        )
        for (name, source, reason), rows in groups.items()
    ]
    abandoned = in_doubt(connection, states=["started"], older_than=facts.CALL.total_seconds())
    doubts = [*in_doubt(connection, states=["unknown"]), *abandoned]
    return InboxFacts({name: marks.newest(connection, name, now) for name in names[:MOST]}, given_up, doubts)


def fate(
    tables: Transactions, consumer: str, event_id: str, since: datetime, seconds: float
) -> tuple[bool, str | None]:
    """After a replay, wait for the consumer: whether it has applied the event, and why it has given it up again."""

    def look(connection: Connection) -> tuple[bool, str | None]:
        again = (
            row for row in facts.set_aside(connection, since, 0) if (row.consumer, row.event_id) == (consumer, event_id)
        )
        return bool(marks.marks_of(connection, event_id, [consumer])), next((row.error for row in again), None)

    deadline = time.monotonic() + seconds
    while not any(found := tables.read(look)) and time.monotonic() < deadline:
        time.sleep(0.2)
    return found


def of_process(url: str) -> list[tuple[str, str, float]]:
    """Metric, consumer and value from the ``/metrics`` of ``pillarbox consume --http``. MetricsUnavailableError (PB-083)."""
    body, deadline = b"", time.monotonic() + _SECONDS
    try:
        with open_url(url, timeout=_SECONDS) as answer:
            while part := answer.read1(_MOST_BYTES):
                body += part
                if len(body) > _MOST_BYTES or time.monotonic() > deadline:
                    raise TimeoutError("the answer does not end")
    except (OSError, ValueError, HTTPException) as error:
        raise MetricsUnavailableError(f"{url} does not answer: {error}.") from error
    if not (found := _SAMPLE.findall(body.decode(errors="replace"))):
        raise MetricsUnavailableError(f"{url} has no metrics of a consumer.")
    return [(metric, name, float(value)) for metric, name, value in found]
