"""Rows that `init` writes once, and that all rely on: a test suite that empties every table takes them, too."""

from __future__ import annotations

from typing import Any

from sqlalchemy import Connection, func, insert, select

from pillarbox.db import modes
from pillarbox.db.catalog import has_table
from pillarbox.db.schema import SCHEMA_VERSION, outbox_log, outbox_meta, outbox_partition
from pillarbox.events.partitions import HASH_NAME, PARTITIONS


def mend(connection: Connection, revision: str) -> list[str]:
    """Put them back where they are missing; returns the names of the tables that lacked some.

    The number of partitions is that of ``outbox_partition``, as far as that is left.
    """
    schema, mended = min(int(revision), SCHEMA_VERSION), []
    owned = has_table(connection, outbox_partition.name)
    every = select(outbox_partition.c.partition_no).limit(1 << 16)  # or MySQL's sql_select_limit would be the limit
    numbers = set(connection.scalars(every)) if owned else set()
    partitions = connection.scalar(select(func.max(outbox_meta.c.partitions)))
    if partitions is None:
        partitions = max(numbers, default=PARTITIONS - 1) + 1
        values: dict[str, Any] = {"schema_version": schema, "partitions": partitions, "hash_name": HASH_NAME}
        values |= {"lease": "partition"} if schema >= 3 else {}
        by_log = has_table(connection, outbox_log.name) and connection.scalar(select(outbox_log.c.one))
        connection.execute(insert(outbox_meta).values(one=1, mode=modes.LOG if by_log else modes.POLLING, **values))
        mended.append(outbox_meta.name)
    missing = sorted(set(range(partitions)) - numbers) if owned else []
    if missing:
        connection.execute(insert(outbox_partition), [{"partition_no": number} for number in missing])
        mended.append(outbox_partition.name)
    return mended
