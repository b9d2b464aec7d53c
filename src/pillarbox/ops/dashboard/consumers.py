"""Read the health of consumers from their inboxes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from typing import Final

from sqlalchemy import Connection

from pillarbox.db import clock
from pillarbox.ops.repair.effects import Effect, in_doubt
from pillarbox.ops.sql import inbox

MAX_CONSUMERS: Final = 50


@dataclass(frozen=True, slots=True)
class InboxFacts:
    """The state of the consumers that use one inbox.

    Attributes:
        latest_applied: Maps each consumer to the time at which it applied (processed) its newest event, and that
            event's age in seconds at the time. The value is None if the event IDs do not contain a timestamp.
        in_doubt: The external calls whose outcome is unknown, and whose event is not being retried.
    """

    latest_applied: Mapping[str, tuple[datetime, float] | None] = field(default_factory=dict)
    in_doubt: Sequence[Effect] = ()


def read_inbox_facts(connection: Connection, *, optional: bool) -> InboxFacts:
    """Read each consumer's latest event and the oldest effects in doubt from an inbox.

    If `optional` is set, a database without an inbox gives an empty result instead of an error.
    """
    consumers = inbox.list_consumers(connection, optional=optional)
    if consumers is None:
        return InboxFacts()

    now = clock.read(connection)
    find_effects = partial(in_doubt, connection, include_retried=False)
    # A call that is still in the state "started" after MAX_CALL_DURATION is assumed to have been interrupted.
    interrupted = find_effects(states=["started"], older_than=inbox.MAX_CALL_DURATION.total_seconds())
    latest = {consumer: inbox.read_latest_applied(connection, consumer, now) for consumer in consumers[:MAX_CONSUMERS]}
    return InboxFacts(latest, [*find_effects(states=["unknown"]), *interrupted])
