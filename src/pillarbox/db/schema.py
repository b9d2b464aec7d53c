"""The tables, as SQLAlchemy Core knows them. One place for names, keys and types; migrations create exactly this.

* ``outbox_event``    one immutable row per event, append-only; what change data capture reads.
* ``outbox_ready``    one narrow row per event and destination that can go now: the hot table, no secondary index.
* ``outbox_parked``   what cannot go now: RETRY and SCHEDULED (later), HELD (behind another one), DEAD, DISCARDED.
* ``outbox_partition`` who owns each partition, under which token and nonce, and how far it is settled.
* ``outbox_hold``     holds: keys (or whole destinations) whose later events wait, and why.
* ``outbox_relay``    the relays that live, what each is doing, since when and why.
* ``outbox_stats``   one row a minute and destination in which something was sent or waited.
* ``outbox_attempt``  one row for each send that was charged or got no answer.
* ``outbox_incident``     what relays noticed and what people said: kept where the next person looks.
* ``outbox_receipt``  what was sent, when, by whom, to which partition and offset. SENT is what a receipt says.
* ``outbox_range``    the same for a run of ids that were sent from the log.
* ``outbox_log``      one row while the log is the source: how far it is read.
* ``outbox_replay``   one row per replay of a dead letter: who, when, why, and what had failed.
* ``outbox_meta``     one row: schema version, number of partitions, hash name and mode.
* ``inbox_event``     what each consumer has applied; may live in another database, like the next two.
* ``inbox_effect``    what a handler did outside the database: one row per event, consumer and step.
* ``inbox_resolution`` what people decided about effects in doubt: who, when, why.

No foreign key from ready to event: deleting parents would lock gaps of a nearly empty hot table.
Lock order everywhere: partition, key_hash, ready/parked by primary key, event, receipt.
"""

from __future__ import annotations

from typing import Any, Final

from sqlalchemy import (
    BigInteger,
    Column,
    DateTime,
    Index,
    Integer,
    LargeBinary,
    MetaData,
    SmallInteger,
    String,
    Table,
    Text,
    UniqueConstraint,
    text,
)
from sqlalchemy.dialects import mysql, postgresql, sqlite
from sqlalchemy.types import TypeEngine

from pillarbox.masking import mask_url

SCHEMA_VERSION: Final = 3
VERSION_TABLE: Final = "outbox_alembic"
"""Alembic's own bookkeeping for these tables; users' Alembic keeps its own."""

INBOX_VERSION_TABLE: Final = "inbox_alembic"

NEVER: Final = "1970-01-01 00:00:00"
"""``leased_until`` of a partition nobody holds: never NULL, so that new and expired rows are one predicate."""

# Row ids: SQLite only auto-numbers INTEGER. Text columns compare as bytes, so that `a` and `A` are two keys.
_id = BigInteger().with_variant(sqlite.INTEGER(), "sqlite")
_moment = (
    DateTime()
    .with_variant(mysql.DATETIME(fsp=6), "mysql", "mariadb")
    .with_variant(postgresql.TIMESTAMP(timezone=True, precision=6), "postgresql")
)
_blob = LargeBinary().with_variant(mysql.LONGBLOB(), "mysql", "mariadb")


def _mysql_text(length: int, charset: str) -> mysql.VARCHAR:
    collation = "utf8mb4_bin" if charset == "utf8mb4" else "ascii_bin"
    return mysql.VARCHAR(length, charset=charset, collation=collation)


def _text(length: int) -> TypeEngine[str]:
    return String(length).with_variant(_mysql_text(length, "utf8mb4"), "mysql", "mariadb")


def _ascii(length: int) -> TypeEngine[str]:
    return String(length).with_variant(_mysql_text(length, "ascii"), "mysql", "mariadb")


def _bytewise(found: TypeEngine[str]) -> TypeEngine[str]:
    """A text in a key. On PostgreSQL it would be in the order of the database's collation, which may change below the
    data (another image, libc or ICU): the index would no longer find what stands in it."""
    length = getattr(found, "length", None)
    return found.with_variant(postgresql.VARCHAR(length, collation="C"), "postgresql")


_mysql_long_text = mysql.MEDIUMTEXT(charset="utf8mb4", collation="utf8mb4_bin")
_long_text = Text().with_variant(_mysql_long_text, "mysql", "mariadb")
_engine: dict[str, Any] = {
    "mysql_engine": "InnoDB",
    "mariadb_engine": "InnoDB",
    "mysql_row_format": "DYNAMIC",
    "mariadb_row_format": "DYNAMIC",
}

SINCE: Final = "since"
_SINCE_2: Final = {SINCE: 2}  # columns that an older outbox lacks
_SINCE_3: Final = {SINCE: 3}

outbox_metadata = MetaData()
inbox_metadata = MetaData()

outbox_event = Table(
    "outbox_event",
    outbox_metadata,
    Column("id", _id, primary_key=True, autoincrement=True),
    Column("event_id", _bytewise(_ascii(36)), nullable=False),  # UUID in text form: readable, and CDC sends it as it is
    Column("event_type", _text(255), nullable=False),
    Column("schema_version", Integer, nullable=False),
    Column("aggregate_type", _text(255), nullable=True),
    Column("aggregate_id", _text(255), nullable=True),
    Column("event_key", _text(255), nullable=True),
    Column("destination", _text(255), nullable=False),
    Column("routing_key", _text(255), nullable=True),
    Column(
        "more_destinations", _long_text, nullable=True
    ),  # JSON [[name, routing key or null], …] for destination_no 1, 2, …
    Column("headers", _long_text, nullable=True),
    Column("content_type", _text(255), nullable=False),
    Column("payload", _blob, nullable=False),
    Column("occurred_at", _moment, nullable=False),  # the application's word
    Column("recorded_at", _moment, nullable=False),  # the database's clock at the insert
    Column(
        "log_key_hash", BigInteger, nullable=True, info=_SINCE_3
    ),  # hash of the key, if it was written without work rows
    UniqueConstraint("event_id", name="outbox_event_event_id"),
    sqlite_autoincrement=True,  # ids are never used again
    **_engine,
)

outbox_ready = Table(
    "outbox_ready",
    outbox_metadata,
    Column("partition_no", SmallInteger, primary_key=True, autoincrement=False),
    Column("id", _id, primary_key=True, autoincrement=False),
    Column("destination_no", SmallInteger, primary_key=True, autoincrement=False),
    Column("key_hash", BigInteger, nullable=False),
    Column("claims", SmallInteger, nullable=False, server_default="0"),
    Column("attempts", SmallInteger, nullable=False, server_default="0"),
    sqlite_with_rowid=False,
    **_engine,
)

outbox_parked = Table(
    "outbox_parked",
    outbox_metadata,
    Column("partition_no", SmallInteger, primary_key=True, autoincrement=False),
    Column("key_hash", BigInteger, primary_key=True, autoincrement=False),
    Column("id", _id, primary_key=True, autoincrement=False),
    Column("destination_no", SmallInteger, primary_key=True, autoincrement=False),
    Column("state", _bytewise(_ascii(9)), nullable=False),
    Column("due_at", _moment, nullable=True),  # NULL for HELD, DEAD and DISCARDED
    Column("attempts", SmallInteger, nullable=False),
    Column("claims", SmallInteger, nullable=False, server_default="0", info=_SINCE_2),
    Column(
        "destination_hash", BigInteger, nullable=False, server_default="0", info=_SINCE_2
    ),  # hash of the destination
    Column("error", _long_text, nullable=False),
    Column("error_at", _moment, nullable=False),
    Index("outbox_parked_due", "state", "due_at", "partition_no", "id"),
    Index("outbox_parked_state", "state", "id"),
    sqlite_with_rowid=False,
    **_engine,
)

outbox_partition = Table(
    "outbox_partition",
    outbox_metadata,
    Column("partition_no", SmallInteger, primary_key=True, autoincrement=False),
    Column("owner", _ascii(64), nullable=False, server_default=""),
    Column("token", BigInteger, nullable=False, server_default="0"),  # +1 with each owner
    Column("nonce", BigInteger, nullable=False, server_default="0"),  # a token alone is no fence after a failover
    Column("leased_until", _moment, nullable=False, server_default=NEVER),
    Column("lease_ms", Integer, nullable=False, server_default="0"),  # an end further away than this is impossible
    Column("low_watermark", BigInteger, nullable=False, server_default="0"),  # nothing at or below it can become ready
    Column(
        "in_flight_max_id", BigInteger, nullable=False, server_default="0"
    ),  # ids up to here may be on their way; 0: none
    Column(
        "recovery_max_id", BigInteger, nullable=False, server_default="0"
    ),  # ids up to here were on their way at a crash
    Column("crashes", SmallInteger, nullable=False, server_default="0"),
    **_engine,
)

outbox_hold = Table(
    "outbox_hold",
    outbox_metadata,
    Column("partition_no", SmallInteger, primary_key=True, autoincrement=False),
    Column(
        "key_hash", BigInteger, primary_key=True, autoincrement=False
    ),  # hash of the key; -1: every key of the destination
    Column("destination_hash", BigInteger, primary_key=True, autoincrement=False),  # hash of the destination
    Column("mode", _bytewise(_ascii(9)), nullable=False),  # backoff, dead, outage, drain
    Column("head_id", BigInteger, nullable=False),
    Column("due_at", _moment, nullable=True),  # NULL for dead
    Column("since", _moment, nullable=False),
    Column("destination", _text(255), nullable=False),
    Column("reason", _long_text, nullable=False),
    # To see each second what is to be drained, among any number. Partial, lest PostgreSQL take it for the primary key.
    Index("outbox_hold_mode", "mode", "partition_no", postgresql_where=text("mode = 'drain'")),
    sqlite_with_rowid=False,
    **_engine,
)

outbox_relay = Table(
    "outbox_relay",
    outbox_metadata,
    Column("relay_id", _bytewise(_ascii(64)), primary_key=True),
    Column("alive_until", _moment, nullable=False),
    Column("lease", _ascii(9), nullable=False),  # partition, or none for a relay that wants no share
    Column("version", _ascii(32), nullable=False),
    Column("host", _text(255), nullable=False),
    Column("started_at", _moment, nullable=False),
    Column("state", _ascii(16), nullable=True, info=_SINCE_3),  # NULL: working since it started
    Column("state_since", _moment, nullable=True, info=_SINCE_3),
    Column("reason", _long_text, nullable=True, info=_SINCE_3),
    sqlite_with_rowid=False,
    **_engine,
)

outbox_stats = Table(
    "outbox_stats",
    outbox_metadata,
    Column("period_start", _moment, primary_key=True),
    Column("destination", _bytewise(_text(255)), primary_key=True),
    Column("waiting", BigInteger, nullable=False),
    Column("oldest_ms", BigInteger, nullable=False),
    Column("sent", BigInteger, nullable=False),
    Column("dead", BigInteger, nullable=False),
    sqlite_with_rowid=False,
    **_engine,
)

outbox_attempt = Table(
    "outbox_attempt",
    outbox_metadata,
    Column("id", _id, primary_key=True, autoincrement=False),
    Column("destination_no", SmallInteger, primary_key=True, autoincrement=False),
    Column("attempted_at", _moment, primary_key=True),
    Column("relay", _ascii(64), nullable=False),
    Column("outcome", _ascii(9), nullable=False),  # rejected, unknown
    Column("error", _long_text, nullable=False),
    sqlite_with_rowid=False,
    **_engine,
)

outbox_incident = Table(
    "outbox_incident",
    outbox_metadata,
    Column("incident_id", _bytewise(_ascii(64)), primary_key=True),
    Column("kind", _bytewise(_ascii(16)), nullable=False),
    Column("reported_at", _moment, nullable=False),
    Column("reported_by", _text(255), nullable=False),
    Column("subject", _text(255), nullable=False),
    Column("body", _long_text, nullable=False),
    Column("first_id", BigInteger, nullable=False),  # the event rows that it is about; 0 for none
    Column("last_id", BigInteger, nullable=False),
    Index("outbox_incident_kind", "kind", "reported_at"),
    sqlite_with_rowid=False,
    **_engine,
)

outbox_receipt = Table(
    "outbox_receipt",
    outbox_metadata,
    Column("id", _id, primary_key=True, autoincrement=False),
    Column("destination_no", SmallInteger, primary_key=True, autoincrement=False),
    Column("sent_at", _moment, nullable=False),
    Column("relay", _ascii(64), nullable=False),
    Column("token", BigInteger, nullable=False),
    Column("broker_partition", Integer, nullable=True),
    Column("broker_offset", BigInteger, nullable=True),
    sqlite_with_rowid=False,
    **_engine,
)

outbox_range = Table(
    "outbox_range",
    outbox_metadata,
    Column("last_id", BigInteger, primary_key=True, autoincrement=False),
    Column("first_id", BigInteger, nullable=False),
    Column("event_id", _ascii(36), nullable=False),  # of the last one
    Column("sent_at", _moment, nullable=False),
    Column("relay", _ascii(64), nullable=False),
    **_engine,
)

outbox_log = Table(
    "outbox_log",
    outbox_metadata,
    Column("singleton", SmallInteger, primary_key=True, autoincrement=False),  # always 1
    Column("epoch", BigInteger, nullable=False),  # random, of the last `init --source`: it fences those before
    Column("slot", _ascii(63), nullable=False),  # PostgreSQL: name of slot and publication
    Column("first_id", BigInteger, nullable=False),  # no event up to here waits in the log
    Column("seen_id", BigInteger, nullable=False),  # the highest id that the log had shown by read_to
    Column("read_to", _long_text, nullable=False),  # the position; empty while `init` closes a gap
    Column("read_at", _moment, nullable=False),
    Column("lost", _long_text, nullable=False),  # why it cannot be read from there; empty when it can
    **_engine,
)

outbox_replay = Table(
    "outbox_replay",
    outbox_metadata,
    Column("seq", _id, primary_key=True, autoincrement=True),
    Column("id", _id, nullable=False),
    Column("destination_no", SmallInteger, nullable=False),
    Column("replayed_at", _moment, nullable=False),
    Column("replayed_by", _text(255), nullable=False),
    Column("reason", _long_text, nullable=False),
    Column("attempts", SmallInteger, nullable=False),
    Column("error", _long_text, nullable=False),
    Index("outbox_replay_event", "id", "destination_no"),
    **_engine,
)

outbox_meta = Table(
    "outbox_meta",
    outbox_metadata,
    Column("singleton", SmallInteger, primary_key=True, autoincrement=False),  # always 1
    Column("schema_version", Integer, nullable=False),
    Column("partitions", SmallInteger, nullable=False),
    Column("hash_name", _ascii(32), nullable=False),
    Column("mode", _ascii(16), nullable=False),  # see .modes
    Column("lease", _ascii(9), nullable=False, server_default="row", info=_SINCE_2),  # as in outbox_relay
    **_engine,
)

inbox_event = Table(
    "inbox_event",
    inbox_metadata,
    Column("consumer", _bytewise(_text(100)), primary_key=True),
    Column("event_id", _bytewise(_text(100)), primary_key=True),
    Column("applied_at", _moment, nullable=False),
    sqlite_with_rowid=False,
    **_engine,
)

inbox_effect = Table(
    "inbox_effect",
    inbox_metadata,
    Column("effect_id", _bytewise(_ascii(36)), primary_key=True),  # the idempotency key
    Column("consumer", _text(100), nullable=False),
    Column("event_id", _text(100), nullable=False),
    Column("step", _text(100), nullable=False),
    Column("state", _bytewise(_ascii(9)), nullable=False),  # started, done, unknown, not_done
    Column("attempts", Integer, nullable=False),
    Column("claim", _ascii(32), nullable=False),  # of the attempt: random
    Column("started_at", _moment, nullable=False),
    Column("settled_at", _moment, nullable=True),
    Column("answer", _long_text, nullable=True),  # JSON
    Column("refusal", _long_text, nullable=True),
    Column("error", _long_text, nullable=True),
    Index("inbox_effect_state", "state", "started_at"),
    **_engine,
)

inbox_resolution = Table(
    "inbox_resolution",
    inbox_metadata,
    Column("seq", _id, primary_key=True, autoincrement=True),
    Column("effect_id", _bytewise(_ascii(36)), nullable=False),
    Column("resolved_at", _moment, nullable=False),
    Column("resolved_by", _text(255), nullable=False),
    Column("reason", _long_text, nullable=False),
    Column("was", _ascii(9), nullable=False),
    Column("verdict", _ascii(9), nullable=False),  # done, not_done, refused
    Column("error", _long_text, nullable=True),
    Index("inbox_resolution_effect", "effect_id"),
    **_engine,
)


# JOINED The tables of the archive: copies of events that were pruned, and what became of each delivery.
archive_metadata = MetaData()
_options: dict[str, Any] = {
    "mysql_engine": "InnoDB",
    "mariadb_engine": "InnoDB",
    "mysql_row_format": "DYNAMIC",
    "mariadb_row_format": "DYNAMIC",
}


def _like(column: Column[Any], *, key: bool = False, nullable: bool | None = None) -> Column[Any]:
    empty = column.nullable if nullable is None else nullable
    return Column(column.name, column.type, primary_key=key, nullable=empty and not key, autoincrement=False)


# The event id is the key, not the row id: those begin again when somebody empties outbox_event with TRUNCATE.
outbox_archive = Table(
    "outbox_archive",
    archive_metadata,
    _like(outbox_event.c.event_id, key=True),
    *(_like(column) for column in outbox_event.c if column.name not in ("event_id", "log_key_hash")),
    Column("archived_at", outbox_event.c.recorded_at.type, nullable=False),
    **_options,
)
outbox_archive_delivery = Table(
    "outbox_archive_delivery",
    archive_metadata,
    _like(outbox_event.c.event_id, key=True),
    _like(outbox_receipt.c.destination_no, key=True),
    _like(outbox_parked.c.state),  # SENT, DEAD or DISCARDED
    Column("ended_at", outbox_receipt.c.sent_at.type, nullable=False),
    *(
        _like(column, nullable=True)
        for column in outbox_receipt.c
        if column.name not in ("id", "destination_no", "sent_at")
    ),
    _like(outbox_parked.c.error, nullable=True),
    **_options,
)


# JOINED What the columns of a work row can hold.
MAX_ERROR: Final = 2_000
MAX_ATTEMPTS: Final = 32_767

MAX_RANGE_LENGTH: Final = 2_000
"""Ids in one range, at most: the range of an id is found within so many ids behind it."""


def sanitize_text(error: str) -> str:
    """The error text as every database takes it: no NUL, no lone surrogate, at most 2,000 characters.

    A text that cannot be stored would otherwise keep its whole batch from being settled, for ever.
    """
    return error[:MAX_ERROR].replace("\0", "\\0").encode("utf-8", "backslashreplace").decode("utf-8")[:MAX_ERROR]


def sanitize_error(error: str) -> str:
    """Like :func:`storable`, with URLs masked: a publisher's or driver's error may quote one with its credentials."""
    return sanitize_text(mask_url(error, MAX_ERROR))
