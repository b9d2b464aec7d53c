"""Switch an outbox from the relays to Debezium or back, and record the events that Debezium has published.

Applications write the same rows in both modes, and an event keeps its ready row until a relay or `pillarbox debezium
confirm` writes its receipt. A switch is therefore one transaction, and cannot lose an event that commits later.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from sqlalchemy import Connection

from pillarbox.brokers.consuming import StoredRecord
from pillarbox.core.relay.sql.statements import INSERT_RECEIPTS, READY
from pillarbox.db import clock, modes
from pillarbox.db.raw_sql import fetch
from pillarbox.db.sql import incidents
from pillarbox.db.sql.event_rows import delete_rows, read_partition_count
from pillarbox.db.sql.outbox_state import read_state, write_state
from pillarbox.errors import PublisherMismatchError
from pillarbox.events.destination import is_kafka_topic

IS_UNCONFIRMED: Final = (
    "NOT EXISTS (SELECT 1 FROM pillarbox_receipt r WHERE r.id = e.id)"
    " AND NOT EXISTS (SELECT 1 FROM pillarbox_parked p"
    " WHERE p.state IN ('RETRY', 'DEAD', 'SCHEDULED', 'HELD', 'DISCARDED', 'CANCELED') AND p.id = e.id)"
)
"""The SQL condition that event ``e`` has neither a receipt nor a parked row."""

SNAPSHOT_QUERY: Final = f"SELECT e.* FROM pillarbox_event e WHERE {IS_UNCONFIRMED} ORDER BY e.id"

VALID_EVENT_ID: Final = re.compile(r"[!-~]{1,36}")
"""Other producers' records may have other IDs, which the database may be unable to compare with an ASCII column."""

_SELECT_DESTINATIONS: Final = """
    SELECT destination FROM pillarbox_ready JOIN pillarbox_event USING (id)
    UNION
    SELECT destination FROM (SELECT id FROM pillarbox_receipt ORDER BY id DESC LIMIT 1000) r
    JOIN pillarbox_event USING (id)
"""


def read_connector(connection: Connection) -> str | None:
    """Return the name of the connector that publishes the outbox, or None if relays do."""
    row = read_state(connection, "debezium_connector")
    return None if row is None else str(row[0])


def use_connector(connection: Connection, name: str) -> None:
    """Make the relays idle, and make `add` refuse the events that Debezium cannot publish."""
    _set_mode(connection, modes.DEBEZIUM, name)


def use_relays(connection: Connection) -> None:
    """Make the relays publish every event that has no receipt."""
    _set_mode(connection, modes.POLLING, None)


def _set_mode(connection: Connection, mode: str, connector: str | None) -> None:
    """Change the mode and end all leases. A relay reads the mode when it acquires a partition."""
    result = connection.exec_driver_sql(f"UPDATE pillarbox_meta SET mode = '{mode}' WHERE mode <> '{mode}'")
    if not result.rowcount:
        return

    fetch(connection, "SELECT partition_no FROM pillarbox_partition ORDER BY partition_no FOR UPDATE")
    values = "owner = '', leased_until = '1970-01-01 00:00:00', in_flight_max_id = 0, low_watermark = 0"
    connection.exec_driver_sql(f"UPDATE pillarbox_partition SET {values}")

    write_state(connection, debezium_connector=connector)
    incidents.remove(connection, incidents.DEBEZIUM_SKIPPED)


def insert_receipts(connection: Connection, topic: str, records: Sequence[StoredRecord]) -> int:
    """Insert a receipt for each unconfirmed event that is in ``records``. Return their number."""
    lock_connector(connection)

    by_id = {record.event_id: record for record in reversed(records) if VALID_EVENT_ID.fullmatch(record.event_id)}
    if not by_id:
        return 0

    placeholders = ", ".join(["%s"] * len(by_id))
    rows = fetch(
        connection,
        "SELECT e.id, e.event_id, e.destination FROM pillarbox_event e"
        f" WHERE e.event_id IN ({placeholders}) AND {IS_UNCONFIRMED}",
        tuple(by_id),
    )
    matches = {row_id: by_id[event_id] for row_id, event_id, destination in rows if destination == topic}
    if not matches:
        return 0

    # Delete by primary key. With a list of IDs, MySQL may scan the table and wait for the rows of open transactions.
    partition_nos = ", ".join(str(number) for number in range(read_partition_count(connection)))
    row_ids = ", ".join(str(row_id) for row_id in matches)
    ready_keys = fetch(
        connection,
        "SELECT partition_no, id, destination_no FROM pillarbox_ready"
        f" WHERE partition_no IN ({partition_nos}) AND destination_no = 0 AND id IN ({row_ids})",
    )
    delete_rows(connection, READY, sorted(map(tuple, ready_keys)))

    values = ", ".join(
        f"({row_id:d}, 0, {clock.now(connection)}, 'debezium', 0, {record.partition:d}, {record.offset:d})"
        for row_id, record in sorted(matches.items())
    )
    connection.exec_driver_sql(f"{INSERT_RECEIPTS} VALUES {values}")
    return len(matches)


def lock_connector(connection: Connection) -> None:
    """Keep the outbox from being switched back to relays until the transaction ends. Fail if it already was."""
    fetch(connection, "SELECT 1 FROM pillarbox_state FOR UPDATE")
    if read_connector(connection) is None:
        raise PublisherMismatchError(
            "The outbox was switched back to relays in the meantime.",
            fix="No action is needed. The relays publish the remaining events.",
        )


def needs_relay(connection: Connection) -> bool:
    """Return True if the outbox has retries, dead letters, scheduled events, or queued rows that Debezium cannot send.

    These are events with several destinations, and rows whose destination is not a Kafka topic, such as tasks.
    """
    parked = "SELECT NULL FROM pillarbox_parked WHERE state IN ('RETRY', 'DEAD', 'SCHEDULED', 'HELD') LIMIT 1"
    ready = (
        "SELECT DISTINCT CASE WHEN more_destinations IS NULL THEN destination END"
        " FROM pillarbox_ready JOIN pillarbox_event USING (id)"
    )
    # A relay moves a row between the two tables, so read both in one snapshot. NULL stands for a row that needs one.
    destinations = fetch(connection, f"({ready}) UNION ALL ({parked})")
    return any(name is None or not is_kafka_topic(name) for (name,) in destinations)


def list_topics_in_use(connection: Connection) -> list[str]:
    """Return the topics of the pending events, and of the newest events that were sent."""
    return sorted(name for (name,) in fetch(connection, _SELECT_DESTINATIONS) if is_kafka_topic(name))
