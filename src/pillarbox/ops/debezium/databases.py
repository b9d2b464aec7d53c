"""`DatabaseKind`, the interface of ``sql/postgres.py`` and ``sql/mysql.py``, and the values that it works with."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any, Final

from sqlalchemy import URL, Connection

from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.db.connections.tls import Tls
from pillarbox.errors import ConfigError
from pillarbox.support.text.commands import shell_quote

Offset = Mapping[str, Any]
"""A connector's position in the database's transaction log, in the form in which Kafka Connect stores it."""

LOCKING_MODE: Final = "snapshot.locking.mode"
"""The connector setting that selects the snapshot's lock."""

# If the application's TLS options are unknown, the error message shows this text instead of their names.
UNKNOWN_TLS_OPTIONS: Final = ("those in the application's own connect function",)


@dataclass(frozen=True, slots=True)
class CapturedTable:
    """The event table that a connector reads.

    Attributes:
        kind: The kind of database.
        database: The name of the database.
        schema: The name of the schema. On MySQL and MariaDB, this is the name of the database.
        name: The name of the table.
        snapshot: The query for Debezium's initial snapshot. It selects the events that have not been published yet.
        tls: The TLS options of the application's connections, or None if they are unknown.
    """

    kind: DatabaseKind
    database: str
    schema: str
    name: str
    snapshot: str
    tls: Tls | None


@dataclass(frozen=True, slots=True)
class ConnectorLog:
    """The database server's view of a connector's position in the transaction log.

    Attributes:
        lost: Why the connector cannot continue from its offset. Empty if it can.
        unread_bytes: The bytes of log that the connector still needs, or None if that is unknown.
        is_slot_active: Whether the connector's replication slot is in use, or None if there is no slot.
    """

    lost: str = ""
    unread_bytes: int | None = None
    is_slot_active: bool | None = None


class DatabaseKind(ABC):
    """The connector settings and status queries for one kind of database.

    Attributes:
        connector_class: Debezium's Java class for this database.
        name_settings: The settings whose value is the connector's name.
        location_query: The query for the event table's database and schema.
    """

    connector_class: str
    name_settings: tuple[str, ...] = ()
    location_query: str

    @abstractmethod
    def source_settings(self, name: str, table: CapturedTable, url: URL, bootstrap: str) -> dict[str, str]:
        """Return the settings for reading this database. ``bootstrap`` lists the Kafka brokers."""

    @abstractmethod
    def tls_settings(self, tls: Tls | None, broker: ResolvedBroker, overrides: Mapping[str, str]) -> dict[str, str]:
        """Translate the application's TLS options, so that the connector never uses weaker TLS by default.

        Raises:
            ConfigError: An option cannot be translated, and ``overrides`` does not configure TLS (PB-001).
        """

    @abstractmethod
    def inspect_log(self, connection: Connection, name: str, offset: Offset | None) -> ConnectorLog:
        """Ask the database about the connector's position, because Kafka Connect may report RUNNING for a lost slot."""

    @abstractmethod
    def check_server(self, connection: Connection) -> None:
        """Raise LogMisconfiguredError (PB-101) if a setting or a missing privilege keeps Debezium from working."""

    @abstractmethod
    def read_end_offset(self, connection: Connection) -> int:
        """Return a position in the log after all commits so far, in the form of `parse_offset`."""

    def locking_settings(self, overrides: Mapping[str, str]) -> dict[str, str]:
        """Return the settings that the snapshot needs with the lock that ``overrides`` selects."""
        return {}

    def check_locking_mode(self, connection: Connection, overrides: Mapping[str, str]) -> None:  # noqa: B027
        """Raise ConfigError (PB-001) if the snapshot could skip events with the lock that ``overrides`` selects.

        PostgreSQL needs no lock, because a new replication slot provides a snapshot that matches its position.
        """

    def snapshot_blocks_writes(self, settings: Mapping[str, str]) -> bool:
        """Return True if a snapshot with these connector settings blocks all writes on the server."""
        return False

    def drop_slot(self, connection: Connection, name: str) -> None:  # noqa: B027 - only PostgreSQL has slots
        """Drop the connector's replication slot and its publication."""

    def wait_for_open_transactions(self, connection: Connection, timeout: float) -> None:  # noqa: B027
        """Wait for the transactions that may have missed a change of the mode, or raise MigrationLockedError (PB-009).

        MySQL has none. There, `add` reads the newest mode with a lock, so the change itself waits for them.
        """

    def counts_as_standby(self, connection: Connection) -> bool:
        """Return True if the server may treat the connector as a synchronous standby.

        The default is False, because a MySQL replica is synchronous only if it asks to be.
        """
        return False


def parse_offset(offset: Offset | None) -> int | None:
    """Convert Kafka Connect's stored offset to a number that says how far the connector has read the log.

    The connector has processed every commit before that point. Return None if it has not finished its snapshot.
    """
    if offset is None or offset.get("snapshot"):
        return None
    if "file" in offset:  # MySQL and MariaDB
        return to_offset(offset["file"], offset["pos"])
    return offset.get("lsn_commit")


def to_offset(file: str, offset: int) -> int:
    """Combine the name of a MySQL binary log and an offset into one number, to compare positions on one server.

    >>> to_offset("binlog.000010", 4) > to_offset("binlog.000009", 2**32)
    True
    """
    return int(file.rpartition(".")[2] or 0) << 48 | offset


def require_overrides(untranslatable: Collection[str], settings: Collection[str], overrides: Mapping[str, str]) -> None:
    """If some TLS options are ``untranslatable``, require the user's ``overrides`` to contain all ``settings``."""
    if untranslatable and not all(setting in overrides for setting in settings):
        set_options = " ".join(f"--set {shell_quote(name)}=…" for name in settings)
        raise ConfigError(
            f"These TLS options cannot be translated for Debezium: {', '.join(sorted(untranslatable))}.",
            fix=f"Configure the connector's TLS yourself: {set_options}, and --set"
            " for the trust store and key store on the workers.",
        )
