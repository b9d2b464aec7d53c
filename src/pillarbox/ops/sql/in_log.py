"""What waits in the database's log, and what was sent from it, as the tables tell. Each look is bounded."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from sqlalchemy import Connection

from pillarbox.cdc.ranges import waiting
from pillarbox.db import modes
from pillarbox.db.catalog import has_table
from pillarbox.db.raw import fetch
from pillarbox.db.server import detect
from pillarbox.retention.sql.dialect import dialect_of

BEHIND: Final = 2_000
AHEAD: Final = 20_000
"""Ids around the reader's last checkpoint that are looked at. Later ones are taken to wait, all of them."""

_RANGES: Final = 20_000


class InLog(NamedTuple):
    """The row ids of the first events that wait, and about how many ``more`` do."""

    ids: Sequence[int] = ()
    more: int = 0

    @property
    def events(self) -> int:
        """All of them."""
        return len(self.ids) + self.more

    def first(self, count: int) -> str:
        """What stands behind FROM for the first of them, with the columns of ready rows. There must be some."""
        number = "MOD(log_key_hash, (SELECT partitions FROM outbox_meta WHERE one = 1))"
        columns = f"{number} AS partition_no, id, 0 AS destination_no, log_key_hash AS key_hash"
        return f"(SELECT {columns} FROM outbox_event WHERE id IN ({','.join(map(str, self.ids[:count]))})) l"


def in_log(connection: Connection) -> InLog:
    """Nothing for an outbox that polls."""
    ((mode, partitions),) = fetch(connection, "SELECT mode, partitions FROM outbox_meta WHERE one = 1")
    if mode not in modes.BY_LOG:
        return InLog()
    sql = "SELECT COALESCE((SELECT seen_id FROM outbox_log), 0), COALESCE((SELECT MAX(id) FROM outbox_event), 0)"
    ((seen, highest),) = fetch(connection, sql)
    dialect, seen = dialect_of(detect(connection)), min(seen, highest)
    following = fetch(connection, f"SELECT MIN(id) FROM outbox_event WHERE id > {seen:d}")[0][0] or highest + 1
    last = min(highest, following + AHEAD)
    late = waiting(connection, dialect, seen - BEHIND, seen, partitions)
    return InLog([*late, *waiting(connection, dialect, following, last, partitions)], highest - last)


def sent_in_ranges(connection: Connection) -> int:
    """How many events the ranges stand for; beyond the newest ones, as if the older had as few gaps."""
    if not has_table(connection, "outbox_range"):
        return 0
    newest = f"SELECT first_id, last_id FROM outbox_range ORDER BY last_id DESC LIMIT {_RANGES}"
    oldest = "SELECT first_id FROM outbox_range ORDER BY last_id LIMIT 1"
    sql = f"SELECT SUM(last_id - first_id + 1), MIN(first_id), MAX(last_id), ({oldest}) FROM ({newest}) g"
    ((events, first, last, very_first),) = fetch(connection, sql)
    if not events:
        return 0
    lowest = fetch(connection, "SELECT MIN(id) FROM outbox_event")[0][0] or 0  # a partition may have gone mid-range
    return max(0, int(events) * int(last - very_first + 1) // int(last - first + 1) - max(0, int(lowest - very_first)))
