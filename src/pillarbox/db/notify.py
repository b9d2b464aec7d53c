"""The SQL with which a PostgreSQL transaction notifies the relays that it has added events.

A transaction that notifies holds a server-wide lock while it commits, so such transactions commit one at a time. To
keep writers from queuing for that lock, a transaction notifies only if it gets its outbox's advisory lock without
waiting. Of several concurrent transactions, only one notifies. The relay finds the events of the others because it
polls frequently after each notification.

The transaction also needs one of two advisory locks that all outboxes of the database share. This limits how many
transactions notify at the same time, however many outboxes there are. There are two locks, so that other outboxes can
still notify while one outbox is busy.

Each lock's key includes the second in which the transaction began. A transaction that stays open for a long time
therefore does not stop later transactions from notifying.

A commit that notifies fails if the server's notification queue is full. Any listener that stops reading can cause that,
even in another database. Transactions therefore stop notifying when the queue is half full.
"""

from __future__ import annotations

from typing import Final

from sqlalchemy import Connection, TwoPhaseTransaction

_OUTBOX_OID: Final = "CAST(CAST('pillarbox_ready' AS regclass) AS oid)"

CHANNEL_SQL: Final = f"'pillarbox_' || {_OUTBOX_OID}"
"""The name of the channel. It contains the table's OID, so each schema and each table prefix has its own channel."""

IS_ENABLED_SQL: Final = "current_setting('pillarbox.notify', true) IS DISTINCT FROM 'off'"

_FIRST_SHARED_LOCK: Final = 0x70696C6C  # "pill" in ASCII


def _try_lock_sql(number: int | str) -> str:
    """Return SQL that tries to take a lock. Its key consists of a 32-bit number and the transaction's start time."""
    return f"pg_try_advisory_xact_lock((CAST({number} AS bigint) << 32) + CAST(date_part('epoch', now()) AS bigint))"


NOTIFY_SQL: Final = (
    f"CASE WHEN {IS_ENABLED_SQL} AND {_try_lock_sql(_OUTBOX_OID)}"
    f" AND ({_try_lock_sql(_FIRST_SHARED_LOCK)} OR {_try_lock_sql(_FIRST_SHARED_LOCK + 1)})"
    " AND pg_notification_queue_usage() < 0.5"
    f" THEN pg_notify({CHANNEL_SQL}, '') IS NULL END"
)
"""An expression for the statement that inserts the events, so that notifying needs no additional round trip."""


def disable_notify_if_two_phase(connection: Connection) -> None:
    """Keep a two-phase transaction from notifying, because PostgreSQL cannot PREPARE a transaction that has."""
    if isinstance(connection.get_transaction(), TwoPhaseTransaction) and connection.dialect.name == "postgresql":
        connection.exec_driver_sql("SET LOCAL pillarbox.notify = off")
