"""What the log of any kind of server has to offer."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple, Protocol

from sqlalchemy import Connection

from pillarbox.events.message import Message

COLUMNS: Final = (
    *("id", "event_id", "event_type", "schema_version", "aggregate_type", "aggregate_id", "event_key", "destination"),
    *("routing_key", "more_destinations", "headers", "content_type", "payload", "occurred_at", "log_key_hash"),
)
"""What is read of ``outbox_event``, in the table's order."""

PIECE: Final = 1_000
PIECE_BYTES: Final = 1 << 20
"""A stream hands over what it has when that is so many events, or bytes."""


class Logged(NamedTuple):
    """An event as the log has it. ``key_hash`` None: its writer gave it work rows, and it is sent by those.

    ``xid``: its transaction, on PostgreSQL.
    """

    id: int
    key_hash: int | None
    message: Message
    more_destinations: str | None
    xid: int = 0


class Piece(NamedTuple):
    """Events in the order of their commits, and where the stream stands behind them.

    A stream that begins at ``position`` leaves out no later event; within a large transaction it is that one's start.
    ``offset`` is how far the log was read, as :meth:`Source.end` counts. ``size``: bytes of the events, if known.
    """

    events: list[Logged]
    position: str
    offset: int
    size: int = 0


class Retained(NamedTuple):
    """What a server keeps for a position. ``lost``: why it cannot be read from there; empty when it can.

    ``behind``: bytes of log that have to be kept. ``room``: bytes until the server gives the position up; ``expires``:
    seconds after which it removes old files; None for no limit. ``failover``: what one would do to the position.
    ``withheld``: why the server hands out nothing new.
    """

    lost: str = ""
    behind: int = 0
    room: int | None = None
    expires: float | None = None
    failover: str = ""
    withheld: str = ""


class Stream(Protocol):
    """One replication connection, for one thread. Raises LogPositionLostError (PB-102), or the driver's errors."""

    def take(self, seconds: float) -> Piece:
        """What has arrived; waits at most so long for anything."""
        ...

    def confirm(self, position: str) -> None:
        """This position is stored: the server may forget what is before it. Keeps the connection alive, too."""
        ...

    def look(self, connection: Connection) -> bool:
        """Check the stream through ``connection``. False: it must be reopened, for example after a failover.

        This is the only method that another thread may call.
        """
        ...

    def close(self) -> None:
        """Hang up."""
        ...


class Source(Protocol):
    """A kind of server. Connections are in autocommit; ``slot`` is the name of what the server keeps for us."""

    def check(self, connection: Connection) -> None:
        """LogMisconfiguredError (PB-101), with the statements for an administrator, unless settings and rights will do."""
        ...

    def slot_name(self, connection: Connection) -> str:
        """The same for this outbox each time, and another for every other one."""
        ...

    def prepare(self, connection: Connection, slot: str, seconds: float) -> str:
        """Have the server keep its log from now on; returns that position.

        Raises MigrationLockedError (PB-009) if open transactions prevent that for ``seconds``.
        """
        ...

    def remove(self, connection: Connection, slot: str) -> None:
        """Let the server forget it."""
        ...

    def retained(self, connection: Connection, slot: str, position: str) -> Retained:
        """Look, without reading the log."""
        ...

    def open(self, connection: Connection, slot: str, position: str) -> Stream:
        """Read from the position on, in place of any earlier reader."""
        ...

    def end(self, connection: Connection) -> int:
        """An offset behind everything that is committed."""
        ...

    def await_commits(self, connection: Connection, events: Sequence[Logged]) -> None:
        """Until others can see how the transactions of these events have ended; DatabaseBusyError (PB-031) if they don't."""
        ...

    def await_writers(self, connection: Connection, seconds: float) -> None:
        """Until transactions that have written events by now have ended; MigrationLockedError (PB-009) after so many seconds."""
        ...
