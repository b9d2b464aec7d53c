"""Select the `LogSource` that reads a database's transaction log, and report the status of that log to operators."""

from __future__ import annotations

from importlib import import_module
from typing import Final, NamedTuple

from sqlalchemy import Connection, Engine

from pillarbox.cdc import state
from pillarbox.cdc.interface import LogRetention, LogSource
from pillarbox.db import modes
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.dialects import MYSQL, POSTGRES, dialect_of
from pillarbox.db.errors import mask_database_url, missing_driver
from pillarbox.errors import ConfigError

# Each module imports an optional driver, so it is loaded only when needed.
_SOURCES: Final = {
    POSTGRES: ("pillarbox.cdc.postgres.source", "PostgresSource"),
    MYSQL: ("pillarbox.cdc.mysql.source", "MysqlSource"),
}


class LogFacts(NamedTuple):
    """The status of the transaction log of an outbox.

    Attributes:
        slot: The name of the replication slot. Empty on MySQL and MariaDB.
        position: The checkpointed log position.
        age: Seconds since that checkpoint was written.
        lost: Why the log can no longer be read from that position. Empty if it can.
        unread_bytes: The bytes of log between that position and the end.
        bytes_until_lost: How much more can be written before the server invalidates the position. None means no limit.
        retention_seconds: The age in seconds at which the server deletes log files. None means never.
        failover: Why a failover could lose the position. Empty if it is safe.
        pause_reason: Why the server is not sending new changes at the moment. Empty if it is sending them.
    """

    slot: str
    position: str
    age: float
    lost: str = ""
    unread_bytes: int = 0
    bytes_until_lost: int | None = None
    retention_seconds: float | None = None
    failover: str = ""
    pause_reason: str = ""


def get_log_source(engine: Engine) -> LogSource:
    """Return the log source for the engine's database.

    Raises:
        ConfigError: The database is SQLite (PB-001).
        MissingDependencyError: psycopg 3 or PyMySQL is not installed (PB-003).
    """
    dialect = dialect_of(engine)
    if dialect not in _SOURCES:
        raise ConfigError(
            "SQLite has no log that a relay could read.", fix="Remove the source setting, so that the relay polls."
        )
    module_name, class_name = _SOURCES[dialect]
    try:
        module = import_module(module_name)
    except ImportError as error:
        raise missing_driver(error.name or "", mask_database_url(engine.url)) from error
    source: LogSource = getattr(module, class_name)()
    return source


def inspect_checkpoint(connection: Connection) -> LogRetention:
    """Report whether the log is still available from the stored checkpoint. A relay may be reading it concurrently."""
    log_state = state.read_log_state(connection)
    if log_state is None or not log_state.log_position:
        return LogRetention(lost=state.SWITCH_UNFINISHED)
    retention = get_log_source(connection.engine).inspect(connection, log_state.slot, log_state.log_position)
    # If a relay has written a new checkpoint since the first query, the log at the old position is no longer needed.
    if retention.lost and (state.read_log_state(connection) or log_state).log_position != log_state.log_position:
        return retention._replace(lost=log_state.lost)
    return retention._replace(lost=log_state.lost or retention.lost)


def read_log_facts(connection: Connection) -> LogFacts | None:
    """Return the status stored in the outbox's tables, which requires no replication privileges.

    Return None if relays poll. Also return None if Debezium reads the log, because Kafka Connect stores its position.
    """
    if state.read_mode(connection) == modes.DEBEZIUM or (log_state := state.read_log_state(connection)) is None:
        return None
    lost = log_state.lost or ("" if log_state.log_position else state.SWITCH_UNFINISHED)
    return LogFacts(log_state.slot, log_state.log_position, log_state.age, lost)


def add_server_facts(connection: Connection, facts: LogFacts) -> LogFacts:
    """Add what the server reports about its log to ``facts``. On MySQL this needs the REPLICATION CLIENT privilege."""
    return facts._replace(**inspect_checkpoint(connection)._asdict())


def drop_slot_over(engine: Engine, max_bytes: int, *, dry_run: bool = False) -> str:
    """Drop the replication slot if it retains more than ``max_bytes`` of WAL.

    No events are lost, because the unpublished events are still in the event table and are recovered from there.

    Returns:
        A sentence for the operator, or an empty string if the slot is within the limit.
    """
    transactions = Transactions(engine)
    facts = transactions.read(read_log_facts)
    if facts is None or not facts.slot or (behind := transactions.read(inspect_checkpoint).unread_bytes) <= max_bytes:
        return ""
    usage = f"The slot {facts.slot} retained {behind / 2**20:,.0f} MiB of WAL"
    if dry_run:
        return f"{usage}, and would be dropped."
    message = f"{usage}, and was dropped by `prune --drop-slot-over`."
    transactions.write(lambda connection: state.record_lost_position(connection, message))
    transactions.write(lambda connection: get_log_source(engine).remove(connection, facts.slot))
    return message
