"""The interface to a database's transaction log. The packages ``postgres`` and ``mysql`` implement it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple, Protocol

import msgspec
from sqlalchemy import Connection

from pillarbox.events.message import Message

COLUMNS: Final = (
    *("id", "event_id", "event_type", "schema_version", "aggregate_type", "aggregate_id", "event_key", "destination"),
    *("routing_key", "more_destinations", "headers", "content_type", "payload", "occurred_at", "log_key_hash"),
)
"""The columns of ``outbox_event`` that are decoded from the log, in the table's order."""


class LoggedEvent(msgspec.Struct, frozen=True, gc=False):  # Faster to create and read than a named tuple.
    """An event decoded from the transaction log.

    Attributes:
        id: The event's row ID.
        key_hash: The hash of its ordering key. It is None if the application also queued the event in
            ``outbox_ready``. In that case, the relay publishes the event by polling that table, not from the log.
        message: The encoded event, with its first destination.
        more_destinations: Any further destinations as JSON, or None.
        xid: The ID of the transaction on PostgreSQL, and 0 on MySQL.
    """

    id: int
    key_hash: int | None
    message: Message
    more_destinations: str | None
    xid: int = 0


class Chunk(NamedTuple):
    """The result of one read from the transaction log.

    Attributes:
        events: The events, in commit order.
        position: A new stream that starts at this log position receives all later events. If the chunk ends in the
            middle of a transaction, this is the start of that transaction.
        offset: How far the log has been read, as a number to compare with `LogSource.end_offset`. A stream cannot
            start from an offset, only from a ``position``.
        size: The size of the events in bytes, or 0 if it has not been computed.
    """

    events: list[LoggedEvent]
    position: str
    offset: int
    size: int = 0


class Checkpoint(NamedTuple):
    """A log position, and the highest row ID that was read up to that position."""

    position: str
    seen_id: int


class LogRetention(NamedTuple):
    """Whether, and for how long, the server can supply its log from a given position.

    Attributes:
        lost: Why the log can no longer be read from that position. Empty if it can.
        unread_bytes: The bytes of log between that position and the end.
        bytes_until_lost: How much more can be written before the server invalidates the position. None means no limit.
        retention_seconds: The age in seconds at which the server deletes log files. None means never.
        failover: Why a failover could lose the position. Empty if it is safe.
        pause_reason: Why the server is not sending new changes at the moment. Empty if it is sending them.
    """

    lost: str = ""
    unread_bytes: int = 0
    bytes_until_lost: int | None = None
    retention_seconds: float | None = None
    failover: str = ""
    pause_reason: str = ""


class LogStream(Protocol):
    """One replication connection. Except for `check`, only one thread may use it at a time.

    The methods raise LogPositionLostError (PB-102) or the driver's own errors.
    """

    def read(self, timeout: float) -> Chunk:
        """Return the events that have arrived. If there is no data, wait up to ``timeout`` seconds for some."""
        ...

    def confirm(self, position: str) -> None:
        """Allow the server to discard the log before this checkpointed position, and keep the connection alive."""
        ...

    def check(self, connection: Connection) -> bool:
        """Check the stream by querying ``connection``. Return False if it must be reopened, as after a failover."""
        ...

    def close(self) -> None:
        """Close the connection."""
        ...


class SqlCondition(NamedTuple):
    """A Boolean SQL expression and the values for its ``%s`` placeholders."""

    sql: str
    parameters: tuple[object, ...] = ()


ALWAYS: Final = SqlCondition("TRUE")


class LogSource(Protocol):
    """Access to the transaction log of one kind of database.

    Connections are in autocommit mode unless stated otherwise. ``slot`` is the name of PostgreSQL's replication slot,
    which stores how far the log has been read. It is empty on other databases.
    """

    def check(self, connection: Connection) -> None:
        """Check that the server's settings and the user's privileges allow reading the log.

        Raises:
            LogMisconfiguredError: The log cannot be read. The error lists the statements that fix this (PB-101).
        """
        ...

    def slot_name(self, connection: Connection) -> str:
        """Return a slot name that is stable for this outbox and unique on the server."""
        ...

    def prepare(self, connection: Connection, slot: str, timeout: float, only_if: SqlCondition) -> str | None:
        """Make the log readable from its current end, and return that position.

        A slot is dropped or created only if ``only_if`` is true in the same statement. Otherwise the result is None.

        Raises:
            MigrationLockedError: Open transactions prevented this for ``timeout`` seconds (PB-009).
        """
        ...

    def remove(self, connection: Connection, slot: str, timeout: float = 5.0, only_if: SqlCondition = ALWAYS) -> None:
        """Drop the objects that `prepare` has created, unless ``only_if`` is false.

        Wait up to ``timeout`` seconds while they are in use.
        """
        ...

    def inspect(self, connection: Connection, slot: str, position: str) -> LogRetention:
        """Report whether the log is still available from ``position``, without reading it."""
        ...

    def open(self, connection: Connection, slot: str, position: str) -> LogStream:
        """Start reading at ``position``. If another relay still reads the slot, that relay is disconnected first."""
        ...

    def end_offset(self, connection: Connection) -> int:
        """Return an offset that lies after every transaction committed so far."""
        ...

    def require_durable_commit(self, connection: Connection) -> None:
        """Make the open transaction's commit survive a server crash, because the log may be discarded afterward."""
        ...

    def wait_for_commits(self, connection: Connection, events: Sequence[LoggedEvent]) -> None:
        """Wait until other sessions can see whether the transactions of these events have committed.

        Raises:
            DatabaseBusyError: A transaction did not end in time (PB-031).
        """
        ...

    def wait_for_writers(self, connection: Connection, timeout: float) -> None:
        """Wait for all open transactions that have already added events.

        Raises:
            MigrationLockedError: A transaction is still open after ``timeout`` seconds (PB-009).
        """
        ...
