"""Find the paused consumers, and those of their processes that may still run a handler."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from sqlalchemy import Connection

from pillarbox.core.inbox.sql import pauses
from pillarbox.core.inbox.sql.heartbeats import Heartbeat
from pillarbox.core.inbox.sql.pauses import Pause
from pillarbox.db.inspection import has_table
from pillarbox.db.schema import inbox_audit
from pillarbox.support.text.i18n import gettext

MAX_SILENT_SECONDS: Final = 300.0
"""A process that has sent no heartbeat for this long counts as ended. Until then, it may only be frozen."""

COSTLY_LIMITS: Final = (
    gettext("The broker's retention still applies. Resume before the broker deletes the waiting events."),
    gettext(
        "A provider's idempotency keys expire. After that, `SAME_KEY` can repeat an effect in doubt, such as a"
        " charge. Check `pillarbox effects list` before you resume."
    ),
)


@dataclass(frozen=True, slots=True)
class PausedConsumer:
    """A consumer that an operator has paused.

    Attributes:
        by_database: The pause in each database that has one. For example, each tenant may have its own inbox.
        processes: The heartbeats of the consumer's processes that have not ended.
    """

    by_database: Mapping[str, Pause]
    processes: Sequence[Heartbeat]

    @property
    def oldest(self) -> Pause:
        return min(self.by_database.values(), key=lambda pause: pause.since)

    @property
    def is_partial(self) -> bool:
        """True if one of the processes uses a database in which the consumer is not paused."""
        return any(beat.database not in self.by_database for beat in self.processes)

    @property
    def unconfirmed(self) -> list[Heartbeat]:
        """The processes that have not reported that they know of the pause and run no handler."""
        pause_ids = {database: pause.id for database, pause in self.by_database.items()}
        return [beat for beat in self.processes if beat.report.confirmed_pause != pause_ids.get(beat.database)]


def read_pauses(connection: Connection) -> list[Pause]:
    """Return the open pauses. The list is empty if the database has no inbox."""
    if not has_table(connection, inbox_audit.name):
        return []
    return list(pauses.read_open(connection).values())


def group_pauses(
    by_database: Mapping[str, Sequence[Pause]], heartbeats: Sequence[Heartbeat]
) -> dict[str, PausedConsumer]:
    """Combine the pauses of all databases with the heartbeats, by the consumer's name."""
    by_consumer = defaultdict[str, dict[str, Pause]](dict)
    for database, open_pauses in by_database.items():
        for pause in open_pauses:
            by_consumer[pause.consumer][database] = pause

    processes = [beat for beat in heartbeats if not beat.report.stopped and beat.age < MAX_SILENT_SECONDS]
    paused = {}
    for name in sorted(by_consumer):
        own_processes = [beat for beat in processes if beat.consumer == name]
        paused[name] = PausedConsumer(by_consumer[name], own_processes)

    return paused
