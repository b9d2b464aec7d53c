"""Switch an outbox from the relays to Debezium, or back.

Applications write the same rows in both modes, and an event keeps its ready row until a relay or `pillarbox debezium
confirm` writes its receipt. A switch is therefore one transaction, and cannot lose an event that commits later.
"""

from __future__ import annotations

from sqlalchemy import Connection

from pillarbox.db import modes
from pillarbox.db.queries import incidents
from pillarbox.db.queries.outbox_state import read_state, write_state
from pillarbox.db.raw_sql import fetch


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
    if not connection.exec_driver_sql(f"UPDATE pillarbox_meta SET mode = '{mode}' WHERE mode <> '{mode}'").rowcount:
        return
    fetch(connection, "SELECT partition_no FROM pillarbox_partition ORDER BY partition_no FOR UPDATE")
    values = "owner = '', leased_until = '1970-01-01 00:00:00', in_flight_max_id = 0, low_watermark = 0"
    connection.exec_driver_sql(f"UPDATE pillarbox_partition SET {values}")
    write_state(connection, debezium_connector=connector)
    incidents.remove(connection, incidents.DEBEZIUM_SKIPPED)
