"""The parts of managing a Debezium connector that differ between PostgreSQL, MySQL and MariaDB."""

from __future__ import annotations

import re
import zlib
from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any, Final

from sqlalchemy import URL, Connection

from pillarbox.brokers.url import parse_broker_url
from pillarbox.cdc.debezium.receipts import IS_UNCONFIRMED
from pillarbox.cdc.mysql.position import count_bytes_after, read_file_sizes, to_offset
from pillarbox.db.connections.tls import MYSQL_MODES, Tls, read_connection_tls
from pillarbox.db.inspection import can_be_synchronous, detect_capabilities
from pillarbox.db.naming import add_prefix, naming_of
from pillarbox.db.raw_sql import fetch
from pillarbox.errors import ConfigError, InvalidUrlError

Offset = Mapping[str, Any]
"""A connector's position in the database's transaction log, in the form in which Kafka Connect stores it."""

# If the application's TLS options are unknown, the error message shows this text instead of their names.
_UNKNOWN_TLS_OPTIONS: Final = ("those in the application's own connect function",)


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
    def tls_settings(self, tls: Tls | None, broker: str, overrides: Mapping[str, str]) -> dict[str, str]:
        """Translate the application's TLS options, so that the connector never uses weaker TLS by default.

        Raises:
            ConfigError: An option cannot be translated, and ``overrides`` does not configure TLS (PB-001).
        """

    @abstractmethod
    def inspect_log(self, connection: Connection, name: str, offset: Offset | None) -> ConnectorLog:
        """Ask the database about the connector's position, because Kafka Connect may report RUNNING for a lost slot."""

    def counts_as_standby(self, connection: Connection) -> bool:
        """Return True if the server may treat the connector as a synchronous standby.

        The default is False, because a MySQL replica is synchronous only if it asks to be.
        """
        return False


class _Postgres(DatabaseKind):
    connector_class = "io.debezium.connector.postgresql.PostgresConnector"
    name_settings = ("slot.name", "publication.name")
    location_query = (
        "SELECT current_database(), n.nspname FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace"
        " WHERE c.oid = 'outbox_event'::regclass"
    )

    def source_settings(self, name: str, table: CapturedTable, url: URL, bootstrap: str) -> dict[str, str]:
        return {
            "database.port": str(url.port or 5432),
            "database.dbname": table.database,
            "plugin.name": "pgoutput",
            "publication.autocreate.mode": "filtered",
            "publish.via.partition.root": "true",
            # A slot advances only when its own database changes. Without heartbeats, the slot of an idle database
            # would retain the WAL of the whole server.
            "heartbeat.action.query": "SELECT pg_logical_emit_message(true, 'debezium-heartbeat', '')",
            "message.prefix.exclude.list": ".*",
        }

    def tls_settings(self, tls: Tls | None, broker: str, overrides: Mapping[str, str]) -> dict[str, str]:
        mode_setting, supported = "database.sslmode", ("sslrootcert", "sslcert", "sslkey", "sslpassword")
        if tls is None:
            _require_overrides(_UNKNOWN_TLS_OPTIONS, [mode_setting], overrides)
            return {}
        _require_overrides(tls.options.keys() - supported, [mode_setting], overrides)
        settings = {f"database.{name}": tls.options[name] for name in supported if name in tls.options}
        if tls.options.get("sslrootcert") == "system":
            del settings["database.sslrootcert"]
            factory = "org.postgresql.ssl.DefaultJavaSSLFactory"
            return {**settings, mode_setting: "verify-full", "database.sslfactory": factory}
        verifies_ca = tls.mode == "require" and "sslrootcert" in tls.options  # libpq treats this as verify-ca.
        return {**settings, mode_setting: "verify-ca" if verifies_ca else tls.mode}

    def inspect_log(self, connection: Connection, name: str, offset: Offset | None) -> ConnectorLog:
        rows = fetch(
            connection,
            "SELECT active, wal_status, pg_wal_lsn_diff(pg_current_wal_lsn(), restart_lsn), EXISTS (SELECT 1"
            " FROM pg_publication p JOIN pg_publication_rel r ON r.prpubid = p.oid"
            " WHERE p.pubname = slot_name AND p.pubinsert AND r.prrelid = 'outbox_event'::regclass"
            " AND to_jsonb(r) ->> 'prqual' IS NULL)"
            " FROM pg_replication_slots WHERE slot_name = %s AND database = current_database()",
            (name,),
        )
        if not rows:
            return ConnectorLog("" if offset is None else f"The slot {name} was dropped, or lost in a failover.")
        ((is_active, wal_status, behind, is_in_publication),) = rows
        if wal_status == "lost":
            return ConnectorLog(f"The server has invalidated the slot {name} (max_slot_wal_keep_size).")
        lost = "" if is_in_publication else f"The publication {name} does not include all events."
        return ConnectorLog(lost, int(behind or 0), is_active)

    def counts_as_standby(self, connection: Connection) -> bool:
        return can_be_synchronous(fetch(connection, "SHOW synchronous_standby_names")[0][0], "Debezium Streaming")


class _Mysql(DatabaseKind):
    connector_class = "io.debezium.connector.mysql.MySqlConnector"
    location_query = "SELECT DATABASE(), DATABASE()"

    def source_settings(self, name: str, table: CapturedTable, url: URL, bootstrap: str) -> dict[str, str]:
        return {
            "database.port": str(url.port or 3306),
            "database.include.list": re.escape(table.database),
            # The server treats the connector as a replica. Replicas with the same ID disconnect each other.
            "database.server.id": str(2**30 + zlib.crc32(name.encode()) % 2**30),
            # This lock makes the snapshot match the log position. Without the lock, MySQL's snapshot at REPEATABLE READ
            # is seconds older than the position, and the events in between are never published.
            "snapshot.locking.mode": "minimal",
            "database.initial.statements": "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED",
            "include.schema.changes": "false",
            "schema.history.internal.kafka.bootstrap.servers": bootstrap,
            "schema.history.internal.kafka.topic": f"{name}.history",
            "schema.history.internal.store.only.captured.tables.ddl": "true",
            "schema.history.internal.store.only.captured.databases.ddl": "true",
        }

    def tls_settings(self, tls: Tls | None, broker: str, overrides: Mapping[str, str]) -> dict[str, str]:
        # Only the mode can be translated, because Java reads key stores instead of PEM files.
        _require_overrides(_UNKNOWN_TLS_OPTIONS if tls is None else tls.options, ["database.ssl.mode"], overrides)
        mode = None if tls is None or tls.mode == "prefer" else self._translate_tls_mode(tls.mode)
        return ({"database.ssl.mode": mode} if mode else {}) | _schema_history_tls_settings(broker, overrides)

    def inspect_log(self, connection: Connection, name: str, offset: Offset | None) -> ConnectorLog:
        if offset is None:
            return ConnectorLog()
        file, position, file_sizes = offset["file"], offset["pos"], read_file_sizes(connection)
        if file_sizes.get(file, -1) < position:
            return ConnectorLog(f"The server no longer has {file}:{position}. Its oldest file is {min(file_sizes)}.")
        return ConnectorLog(unread_bytes=count_bytes_after(file_sizes, file, position))

    def _translate_tls_mode(self, mode: str) -> str | None:
        return MYSQL_MODES[mode].lower()


class _Mariadb(_Mysql):
    connector_class = "io.debezium.connector.mariadb.MariaDbConnector"

    def _translate_tls_mode(self, mode: str) -> str | None:
        return {"disable": "disable", "require": "trust", "verify-ca": mode, "verify-full": mode}.get(mode)


_KINDS: Final = {"PostgreSQL": _Postgres(), "MySQL": _Mysql(), "MariaDB": _Mariadb()}


def locate_table(connection: Connection) -> CapturedTable:
    """Describe the event table. Raise InvalidUrlError (PB-002) if Debezium does not support the database."""
    server, naming = detect_capabilities(connection).server, naming_of(connection.engine)
    if (kind := _KINDS.get(server)) is None:
        raise InvalidUrlError(f"Debezium cannot read {server}.", fix="Run `pillarbox relay` instead.")
    ((database, schema),) = fetch(connection, kind.location_query)
    prefix = f"{connection.dialect.identifier_preparer.quote_identifier(schema)}.{naming.prefix}"
    # IS_UNCONFIRMED is true for an event that is neither recorded as published nor set aside for a relay to handle.
    snapshot = add_prefix(f"SELECT e.* FROM outbox_event e WHERE {IS_UNCONFIRMED} ORDER BY e.id", prefix)
    return CapturedTable(kind, database, schema, naming.name("outbox_event"), snapshot, read_connection_tls(connection))


def parse_offset(offset: Offset | None) -> int | None:
    """Convert Kafka Connect's stored offset to a number that says how far the connector has read the log.

    The connector has processed every commit before that point. Return None if it has not finished its snapshot.
    """
    if offset is None or offset.get("snapshot"):
        return None
    return to_offset(offset["file"], offset["pos"]) if "file" in offset else offset.get("lsn_commit")


def _schema_history_tls_settings(broker: str, overrides: Mapping[str, str]) -> dict[str, str]:
    """Translate the broker URL's TLS options for the Kafka clients that store Debezium's schema history."""
    url = parse_broker_url(broker, example="kafka://host:9092", default_port=9092)
    settings = [f"schema.history.internal.{client}.security.protocol" for client in ("producer", "consumer")]
    _require_overrides([name for name in url.options if "ssl." in name], settings, overrides)
    protocol = url.options.get("security.protocol", "" if url.user is None else "SASL_SSL").upper()
    return dict.fromkeys(settings, protocol) if protocol else {}


def _require_overrides(
    untranslatable: Collection[str], settings: Collection[str], overrides: Mapping[str, str]
) -> None:
    """If some TLS options are ``untranslatable``, require the user's ``overrides`` to contain all ``settings``."""
    if untranslatable and not all(setting in overrides for setting in settings):
        raise ConfigError(
            f"These TLS options cannot be translated for Debezium: {', '.join(sorted(untranslatable))}.",
            fix=f"Configure the connector's TLS yourself: {' '.join(f'--set {name}=…' for name in settings)}, and --set"
            " for the trust store and key store on the workers.",
        )
