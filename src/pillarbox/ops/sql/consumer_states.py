"""Read what the consumers of one database have done with a page of events."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any, Final

from sqlalchemy import Connection, Select, literal_column, null, select, union_all

from pillarbox.core.inbox.sql import heartbeats
from pillarbox.db.dialects import with_index
from pillarbox.db.inspection import has_table
from pillarbox.db.raw_sql import chunked
from pillarbox.db.schema import inbox_event, inbox_parked, inbox_repair
from pillarbox.db.sql.deliveries import ConsumerState
from pillarbox.ops.sql.consumer_health import group_by_source
from pillarbox.ops.sql.inbox import list_consumers_with_records, match_records
from pillarbox.ops.sql.parked_health import select_failed_states

_IDS_PER_STATEMENT: Final = 200


def read_consumer_states(connection: Connection, event_ids: Sequence[str]) -> list[ConsumerState]:
    """Return the consumers in which these events are handled, retrying, held, dead letters or discarded.

    The number of queries does not depend on the number of consumers. The database does not need to have an inbox.
    """
    if not (event_ids and has_table(connection, inbox_parked.name)):
        return []

    sources_by_consumer = defaultdict(list)
    for consumer, source in group_by_source(heartbeats.read(connection)):
        sources_by_consumer[consumer].append(source)

    states: dict[tuple[str, str], ConsumerState] = {}
    for event_id, consumer, code, source, error in _read_rows(connection, event_ids):
        # Discarding an event also writes its inbox record, so every other state takes precedence over HANDLED.
        if code != "HANDLED" or (event_id, consumer) not in states:
            sources = sources_by_consumer[consumer] if source is None else [source]
            states[event_id, consumer] = ConsumerState(
                event_id=event_id, consumer=consumer, code=code, sources=sources, error=error
            )

    return list(states.values())


def _read_rows(connection: Connection, event_ids: Sequence[str]) -> Iterator[Sequence[Any]]:
    """Read the three tables in one statement, so that an event that is being discarded cannot appear as handled."""
    consumers = list_consumers_with_records(connection)
    for ids in chunked(sorted(set(event_ids)), _IDS_PER_STATEMENT):
        query = union_all(select_failed_states(ids), select_discarded(ids), _select_handled(connection, ids, consumers))
        yield from connection.execute(query).all()


def is_discarded(connection: Connection, consumer: str, event_id: str) -> bool:
    query = select_discarded([event_id]).where(inbox_repair.c.consumer == consumer)
    return connection.scalar(query.limit(1)) is not None


def select_discarded(event_ids: Sequence[str]) -> Select[Any]:
    """Select the consumers in which an operator has discarded or erased these events.

    A discard no longer counts once its inbox record was deleted in order to process the event again.
    """
    repair = inbox_repair.c
    record = inbox_event.c
    is_its_record = (record.consumer == repair.consumer) & (record.event_id == repair.event_id)
    recorded_at = select(record.applied_at).where(is_its_record).scalar_subquery()

    query = select(*repair["event_id", "consumer"], literal_column("'DISCARDED'"), null(), null())
    query = query.where(repair.event_id.in_(event_ids), repair.action.in_(("discard", "erase")))
    return query.where(recorded_at <= repair.acted_at)


def _select_handled(connection: Connection, event_ids: Sequence[str], consumers: Sequence[str]) -> Select[Any]:
    """Select the consumers that have applied these events.

    Naming the consumers lets the server use the primary key. A record without `applied_at` is unfinished.
    """
    record = inbox_event.c
    query = select(*record["event_id", "consumer"], literal_column("'HANDLED'"), null(), null())
    has_id = match_records(connection, event_ids)
    query = query.where(record.consumer.in_(consumers), has_id, record.applied_at.is_not(None))
    return with_index(query, inbox_event)
