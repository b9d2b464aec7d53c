"""The formula of ``docs/operations/deployment.md``: how many connections the running processes use under load."""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil
from typing import Final

from sqlalchemy import Connection, text

from pillarbox.core.consumer.scheduling.worker_limits import DEFAULT_THREADS, DEFAULT_WORKERS
from pillarbox.core.inbox.sql import heartbeats
from pillarbox.db import clock
from pillarbox.db.connections.sharing import CONSUMERS_PER_CONNECTION, POOL_SIZE
from pillarbox.db.inspection import has_table
from pillarbox.effects.database import POOL_SIZE as EFFECTS_POOL_SIZE

_CONNECTIONS_PER_ACTIVE_RELAY: Final = 5


def estimate_for_relays(connection: Connection) -> int:
    if not has_table(connection, "pillarbox_relay"):
        return 0

    roles = connection.scalars(
        text(f"SELECT role FROM pillarbox_relay WHERE {clock.is_leased(connection, 'alive_until')}")
    )
    return sum(1 if role == "standby" else _CONNECTIONS_PER_ACTIVE_RELAY for role in roles)


def estimate_for_consumers(connection: Connection) -> int:
    processes = heartbeats.read_running_processes(connection)
    if not processes:
        return 0

    uses_effects = connection.scalar(text("SELECT 1 FROM pillarbox_inbox_effect LIMIT 1"))
    for_effects = EFFECTS_POOL_SIZE if uses_effects else 0
    return sum(_estimate_for_process(reports) + for_effects for reports in processes)


def _estimate_for_process(reports: Sequence[heartbeats.Report]) -> int:
    with_connections = [report for report in reports if report.any_atomic or report.borrows_without_transaction]
    handlers = DEFAULT_WORKERS + sum(report.workers or 0 for report in with_connections)
    if any(report.borrows_without_transaction and report.workers is None for report in reports):
        handlers += DEFAULT_THREADS

    parking_and_broker = min(2 * ceil(len(reports) / CONSUMERS_PER_CONNECTION), POOL_SIZE)
    listener = 1
    return handlers + parking_and_broker + listener
