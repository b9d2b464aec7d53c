"""The settings with which Debezium 3.6 sends an outbox's events as the relay would. Pure."""

from __future__ import annotations

import re
import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from sqlalchemy import URL

from pillarbox.cdc.debezium import plugin
from pillarbox.cdc.debezium.sql import HEARTBEAT, CapturedTable
from pillarbox.cdc.debezium.tls import database_tls_settings, history_tls_settings
from pillarbox.errors import ConfigError, InvalidUrlError
from pillarbox.events import message
from pillarbox.masking import MASK, mask_whole_url

CONNECTORS: Final = {
    "PostgreSQL": "io.debezium.connector.postgresql.PostgresConnector",
    "MySQL": "io.debezium.connector.mysql.MySqlConnector",
    "MariaDB": "io.debezium.connector.mariadb.MariaDbConnector",
}

_HEADERS: Final = {
    "event_type": message.TYPE,
    "schema_version": message.VERSION,
    "occurred_at": message.OCCURRED_AT,
    "content_type": message.CONTENT_TYPE,
    "aggregate_type": message.AGGREGATE_TYPE,
    "aggregate_id": message.AGGREGATE_ID,
    "headers": message.PACKED,
}
"""By column, in the order of ``to_headers``. The router itself puts ``id`` first."""

_STRING: Final = "org.apache.kafka.connect.storage.StringConverter"

RECORDS: Final = {
    "transforms.outbox.type": "io.debezium.transforms.outbox.EventRouter",
    "transforms.outbox.table.field.event.id": "event_id",
    "transforms.outbox.table.field.event.key": "event_key",
    "transforms.outbox.table.field.event.payload": "payload",
    "transforms.outbox.route.by.field": "destination",
    "transforms.outbox.route.topic.replacement": "${routedByValue}",
    "transforms.outbox.table.fields.additional.placement": ",".join(map(":header:".join, _HEADERS.items())),
    "time.precision.mode": "isostring",
    "extended.headers.enabled": "false",
    "key.converter": _STRING,
    "header.converter": _STRING,
    # Payloads pass as they are; heartbeats, which are no bytes, go to the delegate.
    "value.converter": "io.debezium.converters.BinaryDataConverter",
    "value.converter.delegate.converter.type": "org.apache.kafka.connect.json.JsonConverter",
    "value.converter.delegate.converter.type.schemas.enable": "false",
    "skipped.operations": "u,d,t",
}
"""What decides how a record looks."""

NO_LOSS: Final = {
    # Without an offset it reads the table, and with one that the log no longer has it fails. `no_data` would skip the
    # gap, and `when_needed` would hide that there was one.
    "snapshot.mode": "initial",
    "errors.tolerance": "none",
    "producer.override.acks": "all",
    "producer.override.enable.idempotence": "true",
}

TUNED: Final = {
    "poll.interval.ms": "10",
    "max.batch.size": "8192",
    "max.queue.size": "32768",
    "max.queue.size.in.bytes": "134217728",
    "producer.override.linger.ms": "5",
    "producer.override.batch.size": "131072",
}

NO_LOCK: Final = {"snapshot.locking.mode": "none"}
"""For an idle outbox on a MySQL server that others use."""

_RUNNING: Final = {
    "tasks.max": "1",
    "heartbeat.interval.ms": "10000",
    # The heartbeats' topic must exist, or nothing behind them is sent. -1: as the brokers' defaults say.
    "topic.creation.default.partitions": "-1",
    "topic.creation.default.replication.factor": "-1",
    # The broker is the judge of what is too large, topic by topic; the producer's own limit is 1 MiB.
    "producer.override.max.request.size": "33554432",
}

_KAFKA: Final = re.compile(r"kafka://(?:[^/?]*@)?([^/?@#]+)/?(?:\?[^=@]*=|\??\Z)")
_NAME: Final = re.compile(r"[a-z0-9_]{1,63}")
_REFERENCE: Final = re.compile(r"\$\{[^{}]+\}")

# `cdc config` prints the values of these settings only. Any other name given with --set may hold a secret.
_SAFE_SETTINGS: Final = frozenset(
    {
        *RECORDS,
        *NO_LOSS,
        *TUNED,
        *NO_LOCK,
        *_RUNNING,
        *("connector.class", "topic.prefix", "slot.name", "publication.name", "transforms", "transforms.headers.type"),
        *("database.hostname", "database.port", "database.user", "database.dbname", "database.server.id"),
        *("database.sslmode", "database.ssl.mode", "database.sslfactory", "database.sslrootcert", "database.sslcert"),
        *("database.include.list", "table.include.list", "message.prefix.exclude.list", "include.schema.changes"),
        *("plugin.name", "publication.autocreate.mode", "publish.via.partition.root", "heartbeat.action.query"),
        *("database.initial.statements", "schema.history.internal.kafka.topic"),
    }
)
_SAFE_PREFIXES: Final = ("snapshot.select.statement.overrides", "schema.history.internal.store.only.")
_SAFE_SUFFIXES: Final = (".security.protocol", ".sasl.mechanism", ".bootstrap.servers", "store.location")


@dataclass(frozen=True, slots=True)
class Choices:
    """``plugin``: the workers have our transform. ``overrides`` win over all but the essential settings."""

    tuned: bool = True
    plugin: bool = True
    overrides: Mapping[str, str] = field(default_factory=dict, repr=False)


def connector_name(table: CapturedTable, url: URL, chosen: str | None = None) -> str:
    """It also names slot and publication, hence the few characters. Raises ConfigError (PB-001)."""
    if chosen is None:
        whole = f"{url.host}:{url.port}/{table.database}.{table.schema}.{table.name}"  # one Connect, many servers
        readable = re.sub(r"[^a-z0-9]", "_", table.database.lower())[:40]
        return f"pillarbox_cdc_{readable}_{zlib.crc32(whole.encode()):08x}"
    if not _NAME.fullmatch(chosen):
        raise ConfigError(f"{chosen!r} cannot name a connector and its slot.", fix="Use up to 63 of a-z, 0-9 and _.")
    return chosen


def connector_settings(name: str, table: CapturedTable, url: URL, broker: str, choices: Choices) -> dict[str, str]:
    """All of them. ``url`` is the database's, ``broker`` Kafka's. Raises ConfigError (PB-001), InvalidUrlError (PB-002)."""
    fixed, bootstrap = essential(name, table), bootstrap_servers(broker)
    if clash := sorted(key for key, value in choices.overrides.items() if fixed.get(key, value) != value):
        raise ConfigError(f"With another {clash[0]}, records may differ or be missing.", fix="Leave it out of --set.")
    source = {
        "database.hostname": url.host or "localhost",
        "database.user": url.username or "",
        "database.password": url.password or "",
        **(_postgres(table, url) if table.server == "PostgreSQL" else _mysql(name, table, url, bootstrap)),
        **database_tls_settings(table.server, table.tls, choices.overrides),
        **({} if table.server == "PostgreSQL" else history_tls_settings(broker, choices.overrides)),
    }
    transforms = {"transforms": "outbox"}
    if choices.plugin:
        transforms = {"transforms": "outbox,headers", "transforms.headers.type": plugin.CLASS}
    return {**source, **transforms, **fixed, **_RUNNING, **(TUNED if choices.tuned else {}), **choices.overrides}


def essential(name: str, table: CapturedTable) -> dict[str, str]:
    """The settings that decide which events are sent and how they look."""
    qualified = f"{table.schema}.{table.name}"
    return {
        "connector.class": CONNECTORS[table.server],
        "topic.prefix": name,
        **({"slot.name": name, "publication.name": name} if table.server == "PostgreSQL" else {}),
        "table.include.list": re.escape(qualified),
        "snapshot.select.statement.overrides": qualified,
        f"snapshot.select.statement.overrides.{qualified}": table.snapshot,
        **NO_LOSS,
        **RECORDS,
    }


def bootstrap_servers(broker: str) -> str:
    """``host:port,…`` of a kafka:// URL. Raises InvalidUrlError (PB-002) for one that asks for what Debezium cannot do."""
    found = _KAFKA.match(broker)
    if found is None or re.search(r"[?&]cloudevents=", broker):
        raise InvalidUrlError(
            f"Debezium cannot send as {mask_whole_url(broker)} says.",
            fix="Give kafka://host:9092. Other brokers, and CloudEvents, take a relay.",
        )
    return ",".join(host if re.search(r":\d+$", host) else f"{host}:9092" for host in found[1].split(","))


def masked(settings: Mapping[str, str]) -> dict[str, str]:
    """Hide each value that is not known to be safe. A reference to a secret (``${file:…}``) is safe."""
    return {name: value if _is_safe(name, value) else MASK for name, value in settings.items()}


def _is_safe(name: str, value: str) -> bool:
    is_known = name in _SAFE_SETTINGS or name.startswith(_SAFE_PREFIXES) or name.endswith(_SAFE_SUFFIXES)
    return is_known or not value or _REFERENCE.fullmatch(value) is not None


def _postgres(table: CapturedTable, url: URL) -> dict[str, str]:
    return {
        "database.port": str(url.port or 5432),
        "database.dbname": table.database,
        "plugin.name": "pgoutput",
        "publication.autocreate.mode": "filtered",
        "publish.via.partition.root": "true",
        # A slot moves only with what happens in its own database: an idle one would pin the whole server's log.
        "heartbeat.action.query": HEARTBEAT,
        "message.prefix.exclude.list": ".*",
    }


def _mysql(name: str, table: CapturedTable, url: URL, bootstrap: str) -> dict[str, str]:
    return {
        "database.port": str(url.port or 3306),
        "database.include.list": re.escape(table.database),
        # To the server it is a replica, and two of one id throw each other out.
        "database.server.id": str(2**30 + zlib.crc32(name.encode()) % 2**30),
        # Only under the lock do snapshot and position agree. Without it, at REPEATABLE READ, MySQL's snapshot is
        # seconds older than the position, and the events in between are never sent.
        "snapshot.locking.mode": "minimal",
        "database.initial.statements": "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED",
        "include.schema.changes": "false",
        "schema.history.internal.kafka.bootstrap.servers": bootstrap,
        "schema.history.internal.kafka.topic": f"{name}.history",
        "schema.history.internal.store.only.captured.tables.ddl": "true",
        "schema.history.internal.store.only.captured.databases.ddl": "true",
    }
