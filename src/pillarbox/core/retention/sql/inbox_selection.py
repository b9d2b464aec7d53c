"""Find the inbox records and external effects that can be deleted, because the database cannot repeat their events."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final, NamedTuple

from sqlalchemy import Connection, String, column, delete, func, inspect, select, table, text

from pillarbox.db import clock
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.dialects import with_index
from pillarbox.db.naming import strip_prefix
from pillarbox.db.raw_sql import execute
from pillarbox.db.schema import inbox_audit, inbox_effect, inbox_erasure, inbox_event, inbox_parked, inbox_repair
from pillarbox.db.sql.audit_log import delete_old_entries
from pillarbox.errors import AccessDeniedError
from pillarbox.support.text.logs import get_logger

log = get_logger("pillarbox.retention")

PAGE_SIZE: Final = 1_000
_RECENT_EFFECT_SECONDS: Final = 21 * 86_400

# Business keys start with "\x1f", so they sort before all printable event IDs. The empty string is not the lowest
# value on MySQL, which pads it with spaces.
BEFORE_BUSINESS_KEYS: Final = "\x01"
AFTER_BUSINESS_KEYS: Final = " "


class Page(NamedTuple):
    """Consecutive records of one consumer: their number, the last event ID, and the IDs of the expired ones."""

    size: int
    last: str
    expired: list[str]


def read_page(connection: Connection, consumer: str, after: str, keep: float) -> Page:
    """Scan the primary key after an event ID. The server sends no rows unless some have expired."""
    page = (
        "(SELECT event_id, applied_at FROM pillarbox_inbox_event WHERE consumer = ? AND event_id > ?"
        f" ORDER BY event_id LIMIT {PAGE_SIZE}) page"
    )
    cutoff = clock.after(connection, f"{-keep:.3f}")
    sql = f"SELECT COUNT(*), MAX(event_id), MIN(applied_at) < {cutoff} FROM {page}"
    size, last, has_expired = execute(connection, sql, consumer, after).one()
    if not has_expired:
        return Page(size, last or after, [])

    sql = f"SELECT event_id FROM {page} WHERE applied_at < {cutoff} ORDER BY event_id"
    return Page(size, last, execute(connection, sql, consumer, after).scalars().all())


def find_outbox_tables(database: Transactions) -> list[str]:
    """Return the event tables, with any prefix, that the user may read in the inbox's schema."""
    readable = []
    for name in database.read(lambda connection: inspect(connection).get_table_names()):
        if strip_prefix(name) != "pillarbox_event":
            continue

        try:
            database.read(partial(_check_readable, name=name))
            readable.append(name)
        except AccessDeniedError:
            log.debug("cannot read %s, so it counts as an outbox in another database", name)

    return readable


def _check_readable(connection: Connection, name: str) -> None:
    connection.execute(select("*").select_from(table(name)).limit(0)).close()


def without_stored_events(connection: Connection, event_ids: Sequence[str], outboxes: Sequence[str]) -> list[str]:
    """Leave out the events that are parked or in an outbox, because an operator can replay or requeue them."""
    if not event_ids:
        return []

    # The state is not in the index. If the index had all columns, MySQL could scan it despite the hint.
    parked = select(inbox_parked.c.event_id, inbox_parked.c.state).where(inbox_parked.c.event_id.in_(event_ids))
    stored = set(connection.scalars(with_index(parked, inbox_parked, "pillarbox_inbox_parked_event")))

    # MySQL cannot compare an outbox's IDs with text that is not ASCII.
    ascii_ids = [candidate for candidate in event_ids if candidate.isascii()]
    if ascii_ids:
        event_id = column("event_id", String)
        for name in outboxes:
            query = select(event_id).select_from(table(name)).where(event_id.in_(ascii_ids))
            stored.update(connection.scalars(query))

    return [candidate for candidate in event_ids if candidate not in stored]


def find_effects_of(connection: Connection, consumer: str, event_ids: Sequence[str]) -> list[str]:
    """Return the IDs of the completed effects that are obsolete once the consumer has no records of these events.

    An effect whose name is not that of a consumer may belong to any of them, so it stays until the last record is gone.
    It also stays if it is recent: a consumer that is far behind may have run it, and have no record yet.
    """
    effect = inbox_effect.c
    record = inbox_event.c
    is_old = effect.started_at < text(clock.after(connection, str(-_RECENT_EFFECT_SECONDS)))
    query = select(*effect["effect_id", "consumer", "event_id", "state"]).where(is_old | (effect.consumer == consumer))
    query = with_index(query, inbox_effect, "pillarbox_inbox_effect_event")
    rows = connection.execute(query.where(effect.event_id.in_(event_ids))).all()
    if not rows:
        return []

    others = set(iter_consumers(connection)) - {consumer}
    still_recorded = set[str]()
    for name in others:
        # The subquery looks up one primary key. With a list of IDs, PostgreSQL may read all of a consumer's records.
        records = select(func.count()).where(record.consumer == name, record.event_id == effect.event_id)
        # As in `without_stored_events`, selecting the state keeps MySQL from scanning the index.
        recorded = select(effect.event_id, effect.state).where(effect.event_id.in_(event_ids))
        recorded = recorded.where(records.scalar_subquery() > 0)
        still_recorded.update(connection.scalars(with_index(recorded, inbox_effect, "pillarbox_inbox_effect_event")))

    obsolete_ids = []
    for effect_id, name, event_id, state in rows:
        may_belong_to_others = name in others or event_id in still_recorded
        if state == "done" and (name == consumer or not may_belong_to_others):
            obsolete_ids.append(effect_id)
    return obsolete_ids


def iter_consumers(connection: Connection) -> Iterator[str]:
    """Yield the names that have inbox records, with one index lookup for each."""
    name = next_consumer(connection, "")
    while name is not None:
        yield name
        name = next_consumer(connection, name)


def next_consumer(connection: Connection, after: str) -> str | None:
    """Return the name of the first consumer in the inbox that sorts after ``after``, or None."""
    name: str | None = execute(
        connection, "SELECT MIN(consumer) FROM pillarbox_inbox_event WHERE consumer > ?", after
    ).scalar()
    return name


def delete_history(connection: Connection, keep: float, limit: int) -> int:
    """Delete one batch of the inbox's repairs or erasures, and return its size. Also shorten the audit log."""
    replay = inbox_repair.c
    erasure = inbox_erasure.c
    cutoff = text(clock.ago(connection, keep))

    # With EXISTS instead of these counts, PostgreSQL may read each table completely to build a hash table.
    record = inbox_event.c
    parked = select(func.count()).where(inbox_parked.c.event_id == replay.event_id)
    records = select(func.count()).where(record.consumer == replay.consumer, record.event_id == replay.event_id)
    is_parked = parked.scalar_subquery() > 0
    has_record = records.scalar_subquery() > 0
    # Without its repair, the inbox record of a discarded event would look like that of a handled event.
    is_needed = is_parked | ((replay.action == "discard") & has_record)

    expiries = [
        (replay.seq, (replay.acted_at < cutoff) & ~is_needed),
        (erasure.event_id, erasure.erased_at < cutoff),
    ]
    for key, is_expired in expiries:
        expired = with_index(select(key).where(is_expired), key.table, f"{key.table.name}_time")
        keys = connection.scalars(expired.limit(limit)).all()
        if keys:
            connection.execute(delete(key.table).where(key.in_(keys)))
            return len(keys)

    delete_old_entries(connection, inbox_audit)
    return 0
