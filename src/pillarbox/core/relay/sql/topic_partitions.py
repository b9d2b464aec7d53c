"""Read and write the record of how many partitions of each Kafka topic get keys, in ``pillarbox_state``."""

from __future__ import annotations

import json
from collections.abc import Mapping

from sqlalchemy import Connection, select

from pillarbox.brokers.partitioning import PartitionCount
from pillarbox.core.relay.sql.leases import end_all, lock_owners
from pillarbox.db.schema import outbox_state
from pillarbox.db.sql.outbox_state import write_state


def read_counts(connection: Connection, *, lock: bool = False) -> dict[str, PartitionCount]:
    query = select(outbox_state.c.topic_partitions)
    stored = connection.scalar(query.with_for_update() if lock else query)
    return {topic: PartitionCount(*count) for topic, count in json.loads(stored or "{}").items()}


def record_counts(connection: Connection, changed: Mapping[str, tuple[int, bool]]) -> None:
    """Record each topic's total number of partitions, and whether its keys may use them all from now on."""
    lock_owners(connection)  # `switch-broker` locks in this order too.
    write_state(connection)  # This locks the row, and creates it if it is missing.
    counts = read_counts(connection, lock=True)

    have_keys_moved = False
    for topic, (total, uses_all) in changed.items():
        before = counts[topic].used if topic in counts else total
        used = total if uses_all else min(before, total)  # Only a recreated topic can have fewer partitions.
        counts[topic] = PartitionCount(used, total)
        have_keys_moved |= used != before

    write_state(connection, topic_partitions=json.dumps(counts))
    if have_keys_moved:
        end_all(connection)  # Each relay reads the record again when it acquires partitions.
