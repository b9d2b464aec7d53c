"""Recognize the earlier formats of revision 1.

Revision 1 exists in seven formats, and ``0001_*.sql`` creates the last one. Revision 2 therefore begins with the
scripts ``0002_*_earlier.sql``, which convert the other six. They change nothing in tables that need no conversion, so
printed SQL always has them. `install` skips them if it can, because they lock the busiest tables.

Besides the columns and indexes, they convert stored tasks, which were events for a RabbitMQ exchange:

* A Dramatiq task goes to the broker with the default name.
* A Celery task did not name its application, so it gets Celery's default name, ``__main__``. It waits until an
  operator redirects it to the real one.
* A hold on such a task's old destination is released, and the record of a task broker as the broker for events is
  cleared.

Processes of the earlier formats do not work on the result, so these scripts may block writes while they scan a table.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from sqlalchemy import Connection

from pillarbox.db.inspection import columns, has_table
from pillarbox.db.migrations.scripts import Part

_LAST_CHANGES: Final[Mapping[Part, tuple[str, str]]] = {
    "outbox": ("pillarbox_state", "task_brokers"),
    "inbox": ("pillarbox_inbox_effect", "token"),
}
"""The table and column that each script adds last. An interrupted script therefore runs again."""


def has_earlier_format(connection: Connection, part: Part) -> bool:
    table, column = _LAST_CHANGES[part]
    return has_table(connection, table) and column not in columns(connection, table)
