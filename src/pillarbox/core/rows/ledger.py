"""Build the events of some rows, compare them with ``pillarbox_ledger``, and add those that differ."""

from __future__ import annotations

import base64
import json
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import cached_property
from itertools import groupby
from typing import Any, Final, NamedTuple
from uuid import UUID

import msgspec
from sqlalchemy import Connection

from pillarbox.core.outbox.drafts import MAX_TRANSACTION_BYTES, SizeLimits
from pillarbox.core.rows.publication import Publication, RowDatabase
from pillarbox.db.dialects import POSTGRES, dialect_of
from pillarbox.db.markers import LIVE_PRIORITIES, Priority
from pillarbox.db.raw_sql import encode_json, execute, placeholders
from pillarbox.db.triggers import digest
from pillarbox.errors import UnpublishableWriteError
from pillarbox.events.destination import Destination
from pillarbox.events.event import Event, as_event, get_event_type, to_message
from pillarbox.events.types import find_aggregate
from pillarbox.support.text.logs import get_logger

log = get_logger("pillarbox.rows")

_NO_LIMITS: Final = SizeLimits(MAX_TRANSACTION_BYTES, None, MAX_TRANSACTION_BYTES)
_NOWHERE: Final = Destination("", None)
_NO_ID: Final = UUID(int=0)
_NO_TIME: Final = datetime(2000, 1, 1, tzinfo=UTC)

# psycopg needs much less time for one JSON parameter than for many parameters, or for arrays.
# With outdated statistics, PostgreSQL would answer a list of keys by scanning the whole publication.
_FIND_ON_POSTGRES: Final = """
    ctid = ANY(ARRAY(
        SELECT (SELECT ctid FROM pillarbox_ledger WHERE publication = ? AND row_key = wanted.value)
        FROM json_array_elements_text(CAST(CAST(? AS text) AS json)) AS wanted
    ))
"""
_UPSERT_ON_POSTGRES: Final = """
    INSERT INTO pillarbox_ledger (publication, row_key, digest, event_id, deletion)
    SELECT CAST(? AS text), key, value ->> 0, value ->> 1, value ->> 2 FROM jsonb_each(CAST(CAST(? AS text) AS jsonb))
    ON CONFLICT (publication, row_key)
    DO UPDATE SET digest = excluded.digest, event_id = excluded.event_id, deletion = excluded.deletion
"""
_SELECT_LATER_EVENTS: Final = """
    SELECT DISTINCT own.event_id, later.event_type
    FROM pillarbox_event own
    JOIN pillarbox_event later ON later.event_key = own.event_key AND later.id > own.id
    WHERE own.event_id IN ({})
"""


class Entry(NamedTuple):
    """A row of the ledger."""

    digest: str
    event_id: str
    deletion: str | None


class Change(NamedTuple):
    """An event to add. ``entry`` is None for a deletion, and ``to`` is None for the event type's destinations."""

    key: str
    event: Event[Any]
    entry: Entry | None
    to: tuple[Destination, ...] | None = None


@dataclass(slots=True)
class Differences:
    """How some rows differ from the ledger. Keys are given as text.

    Attributes:
        entries: The rows whose event is the same, but whose stored deletion event is outdated.
    """

    changes: list[Change] = field(default_factory=list)
    entries: dict[str, Entry] = field(default_factory=dict)
    failures: dict[str, Exception] = field(default_factory=dict)


class Ledger:
    """One publication's ledger, during a transaction. `apply` needs the publication's lock."""

    def __init__(self, database: RowDatabase, publication: Publication, connection: Connection) -> None:
        self._database = database
        self._publication = publication
        self._connection = connection

    def compare(
        self, keys: Sequence[Any], *, forced: Collection[Any] = (), priority: Priority = Priority.CHECK
    ) -> Differences:
        """Read the rows of keys with this priority, and build their events. The rows in ``forced`` count as changed."""
        differences = Differences()
        if not keys:
            return differences

        entries = self._read_entries([str(key) for key in keys])
        unchanged = {}
        with self._publication.load(self._connection, keys) as rows:
            with_deletion = bool(rows) and not self._needs_only_key(keys[0])
            for key in keys:
                text = str(key)
                old = entries.get(text)
                change = None
                try:
                    if key in rows:
                        change = self._build(key, rows[key], with_deletion=with_deletion)
                    else:
                        change = self._build_deletion(key, old)
                except self._publication.DATABASE_ERRORS:  # The transaction may be unusable.
                    raise
                except Exception as error:  # noqa: BLE001 - `to_event` can raise anything, and the caller records it.
                    differences.failures[text] = error

                # A copy may know the key's earlier row by another column, such as a public ID.
                stored = old.deletion if old is not None and key in rows else None
                is_same = change is not None and change.entry is not None and change.entry.deletion == stored
                if stored is not None and not is_same and (priority is Priority.DELETED or key in self._deleted_keys):
                    differences.changes.append(_decode(text, stored))
                    old = None

                if change is None:
                    continue
                if change.entry is None or old is None or change.entry.digest != old.digest or key in forced:
                    differences.changes.append(change)
                elif change.entry.deletion != old.deletion:
                    differences.entries[text] = old._replace(deletion=change.entry.deletion)
                else:
                    unchanged[old.event_id] = key, change

            if priority in LIVE_PRIORITIES and unchanged:
                differences.changes += self._find_overwritten(unchanged)

        return differences

    @cached_property
    def _deleted_keys(self) -> set[Any]:
        """The keys whose deletion still has a marker. Read after the rows, they include each one that those reflect."""
        sql = f"SELECT row_key FROM pillarbox_marker WHERE publication = ? AND priority = {Priority.DELETED:d}"
        return set(map(self._publication.parse_key, self._execute(sql, self._publication.name).scalars()))

    def _find_overwritten(self, unchanged: dict[str, tuple[Any, Change]]) -> list[Change]:
        """Return the unchanged rows for which other code has added a later event, given the ID of the ledger's event.

        Such code, or an earlier release, may have published a state that the row had only between two builds.
        """
        overwritten = {}
        for event_id, later_type in self._execute(
            _SELECT_LATER_EVENTS.format(placeholders(unchanged)), *unchanged
        ).all():
            key, change = unchanged[event_id]
            own_events = (change, self._build_deletion(key, change.entry))
            if later_type in {get_event_type(each.event).name for each in own_events if each}:
                overwritten[event_id] = change
        return list(overwritten.values())

    def apply(self, differences: Differences) -> None:
        """Add the events, and record them in the ledger."""
        entries = dict(differences.entries)
        deleted = []
        for to, group in groupby(differences.changes, key=lambda change: change.to):
            changes = list(group)
            event_ids = self._database.add_all(self._connection, [change.event for change in changes], to)
            for change, event_id in zip(changes, event_ids, strict=True):
                if change.entry is None:
                    deleted.append(change.key)
                else:
                    entries[change.key] = Entry(change.entry.digest, event_id, change.entry.deletion)

        name = self._publication.name
        if deleted:
            self._execute_for_keys("DELETE FROM pillarbox_ledger", deleted)

        if entries and dialect_of(self._connection) is POSTGRES:
            self._execute(_UPSERT_ON_POSTGRES, name, encode_json(entries))
        elif entries:
            rows = ", ".join(["(?, ?, ?, ?, ?)"] * len(entries))
            values = [value for key, entry in entries.items() for value in (name, key, *entry)]
            columns = "publication, row_key, digest, event_id, deletion"
            self._execute(f"REPLACE INTO pillarbox_ledger ({columns}) VALUES {rows}", *values)

    def read_keys(self, after: str | None, limit: int) -> list[str]:
        sql = f"""
            SELECT row_key FROM pillarbox_ledger
            WHERE publication = ? AND row_key {">=" if after is None else ">"} ?
            ORDER BY row_key LIMIT {limit:d}
        """
        return list(self._execute(sql, self._publication.name, after or "").scalars())

    def _read_entries(self, keys: list[str]) -> dict[str, Entry]:
        rows = self._execute_for_keys("SELECT row_key, digest, event_id, deletion FROM pillarbox_ledger", keys).all()
        return {key: Entry(row_digest, event_id, deletion) for key, row_digest, event_id, deletion in rows}

    def _execute_for_keys(self, sql: str, keys: list[str]) -> Any:
        name = self._publication.name
        if dialect_of(self._connection) is POSTGRES:
            return self._execute(f"{sql} WHERE {_FIND_ON_POSTGRES}", name, encode_json(keys))
        return self._execute(f"{sql} WHERE publication = ? AND row_key IN ({placeholders(keys)})", name, *keys)

    def _needs_only_key(self, key: Any) -> bool:
        """Return True if a deletion's event can be built without the row. That depends only on the code."""
        try:
            self._publication.describe_deleted(key)
        except Exception as error:  # noqa: BLE001 - If the cause is another one, the call with the whole row fails too.
            log.debug("the deletions of %s are built in advance: %r", self._publication.name, error)
            return False
        return True

    def _build(self, key: Any, row: Any, *, with_deletion: bool) -> Change:
        event = self._to_event(key, self._publication.describe(row, deleted=False))
        deletion = None
        if with_deletion:
            deletion = self._encode(self._to_event(key, self._publication.describe(row, deleted=True)))
        return Change(str(key), event, Entry(_hash_contents(event), "", deletion))

    def _build_deletion(self, key: Any, entry: Entry | None) -> Change | None:
        if entry is not None and entry.deletion is not None:
            return _decode(str(key), entry.deletion)

        try:
            returned = self._publication.describe_deleted(key)
        except Exception as error:
            if entry is not None:
                raise
            log.debug("%s %s was deleted before its first event, and has none: %r", self._publication.name, key, error)
            return None

        return Change(str(key), self._to_event(key, returned), None)

    def _to_event(self, key: Any, returned: object) -> Event[Any]:
        if returned is None:
            raise UnpublishableWriteError(
                "to_event returned None.",
                fix="Return an event for every row. For a row that others must not have, return its deletion event.",
            )

        ordering_key = f"{self._publication.name}:{key}"
        if not isinstance(returned, Event) and not self._publication.ORDERS_BY_AGGREGATE:
            return Event(returned, key=ordering_key)

        event = as_event(returned)
        has_aggregate = event.aggregate or find_aggregate(type(event.payload))
        if event.key is not None or (has_aggregate and self._publication.ORDERS_BY_AGGREGATE):
            return event
        return replace(event, key=ordering_key)

    def _encode(self, event: Event[Any]) -> str:
        (draft,) = self._database.drafter.drafts([event], None, _NO_LIMITS)
        message = draft.message
        stored = {
            "payload": base64.b64encode(message.payload).decode(),
            "to": [(message.destination, message.routing_key), *draft.other_destinations],
            "aggregate": message.aggregate_type and (message.aggregate_type, message.aggregate_id),
            "type": message.event_type,
            "version": message.schema_version,
            "content_type": message.content_type,
            "key": message.key,
            "headers": dict(event.headers or {}),
            "ordered": event.ordered,
        }
        return json.dumps(stored)

    def _execute(self, sql: str, *parameters: object) -> Any:
        return execute(self._connection, self._database.naming(sql), *parameters)


def _hash_contents(event: Event[Any]) -> str:
    """Hash everything that a consumer gets, except the event's ID and time."""
    try:  # This takes a tenth of the time of `to_message`, which `add` calls anyway.
        payload = msgspec.json.encode(event.payload, order="deterministic")
    except TypeError:  # Such as a Pydantic model or a Protobuf message.
        limit = MAX_TRANSACTION_BYTES
        payload = to_message(event, _NOWHERE, event_id=_NO_ID, occurred_at=_NO_TIME, max_payload_bytes=limit).payload

    headers = event.headers and sorted(event.headers.items())
    return digest((*get_event_type(event), event.aggregate, event.key, headers, payload))


def _decode(key: str, deletion: str) -> Change:
    stored = json.loads(deletion)
    payload = base64.b64decode(stored.pop("payload"))
    to = tuple(Destination(*destination) for destination in stored.pop("to"))
    aggregate = stored.pop("aggregate")
    return Change(key, Event(payload, aggregate=aggregate and tuple(aggregate), **stored), None, to)
