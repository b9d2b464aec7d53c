"""Give handlers their inbox records and parked events under another consumer or name. The old consumer is stopped."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from sqlalchemy import ColumnElement, Connection, Table, delete, exists, func, insert, literal, select, true, update

from pillarbox.core.inbox import gaps, handler_records
from pillarbox.core.inbox.handler_records import HandlerKey, HandlerRecords
from pillarbox.core.inbox.parking import advance_holds
from pillarbox.db.raw_sql import chunked, decode_json, encode_json
from pillarbox.db.schema import (
    inbox_effect,
    inbox_event,
    inbox_event_type,
    inbox_hold,
    inbox_parked,
    inbox_repair,
    inbox_subscription,
)
from pillarbox.errors import ConfigError


@dataclass(frozen=True, slots=True)
class HandlerMove:
    """A move from the consumer ``old`` to ``new``, which may be the same. `plan_move` creates it.

    Attributes:
        new_names: The new name of each handler that moves, by its old name.
        moved: The old consumer's records of these handlers.
        remaining: Its other handlers. If there are none, the consumer is renamed, and keeps nothing.
        existing: The handlers that the new consumer already has.
    """

    old: str
    new: str
    new_names: Mapping[str, str]
    moved: HandlerRecords
    remaining: Collection[HandlerKey]
    existing: Collection[HandlerKey]

    @property
    def sources(self) -> set[str]:
        return {key.source for key in self.moved}

    @property
    def missing_since(self) -> datetime | None:
        """The time since which the old consumer has finished events without one of the handlers, if it has."""
        return min(filter(None, self.moved.values()), default=None)

    def record_without_events(self, connection: Connection) -> None:
        """Let the new consumer start with the handlers, as if they were new."""
        renamed = [key._replace(name=self.new_names[key.name]) for key in self.moved]
        handler_records.update(connection, self.new, dict.fromkeys(renamed))

    def apply(self, connection: Connection, *, caught_up: bool) -> tuple[int, int]:
        """Carry the records over, and return the numbers of inbox records and of parked events.

        Raises:
            ConfigError: A handler would still repeat or skip events (PB-001).
        """
        records = parked = 0
        if self.old != self.new:
            self._refuse_merge(connection, caught_up=caught_up)
            self._refuse_unfinished_effects(connection)
            records = self._copy_inbox_records(connection)
            parked = self._move_parked_events(connection)
            self._copy_subscriptions(connection)

        self._rename_succeeded_handlers(connection)
        holder = self.old
        if self.old != self.new and not self.remaining:
            self._move_other_rows(connection)
            holder = self.new

        handler_records.update(connection, holder, {}, removed=frozenset(self.moved))
        self.record_without_events(connection)
        return records, parked

    def _refuse_merge(self, connection: Connection, *, caught_up: bool) -> None:
        """An inbox record counts for all handlers of a consumer, so both must have finished the same events."""
        old_types = {key.event_type for key in (*self.moved, *self.remaining)}
        overlaps = any(key.source in self.sources or key.event_type in old_types for key in self.existing)
        may_overlap = not (self.existing and self.moved) and handler_records.has_events(connection, self.new)
        if not (overlaps or may_overlap):
            return

        unfinished = select(inbox_parked.c.event_id).where(inbox_parked.c.consumer.in_([self.old, self.new]))
        if not caught_up or connection.execute(unfinished.limit(1)).first():
            raise ConfigError(
                f"{self.new!r} already handles such events, so it must have finished the same ones as {self.old!r}.",
                fix="Stop the relays. With the previous release, let both consumers finish all events, including"
                " retries and dead letters. Then repeat this command with --caught-up.",
            )

    def _refuse_unfinished_effects(self, connection: Connection) -> None:
        effect = inbox_effect.c
        is_finished = exists().where(
            inbox_event.c.consumer == self.old,
            inbox_event.c.event_id == effect.event_id,
            inbox_event.c.applied_at.is_not(None),
        )
        parked_ids = select(inbox_parked.c.event_id).where(inbox_parked.c.consumer == self.old, self._is_moved())
        query = select(effect.event_id).where(
            effect.consumer == self.old, effect.event_id.in_(parked_ids), ~is_finished
        )
        if event_id := connection.scalar(query.limit(1)):
            raise ConfigError(
                f"The unfinished event {event_id!r} has made calls with Effects. Their idempotency keys depend on the"
                f" consumer's name, so {self.new!r} would repeat them.",
                fix="With the previous release, replay or discard the consumer's failures. Then repeat this command.",
            )

    def _copy_inbox_records(self, connection: Connection) -> int:
        applied_at = inbox_event.c.applied_at
        since = self.missing_since
        was_handled = true() if since is None else applied_at.is_(None) | (applied_at < since)
        return self._copy_rows(connection, inbox_event, was_handled)

    def _move_parked_events(self, connection: Connection) -> int:
        """Copy the handlers' parked events. The old consumer keeps those for which it still has a handler."""
        hashes = select(inbox_parked.c.key_hash).where(inbox_parked.c.consumer == self.old, self._is_moved())
        key_hashes = sorted(set(connection.scalars(hashes)))
        self._copy_rows(connection, inbox_hold, inbox_hold.c.key_hash.in_(hashes))
        count = self._copy_rows(connection, inbox_parked, self._is_moved())

        is_needed = inbox_parked.c.event_type.in_({key.event_type for key in self.remaining})
        is_obsolete = self._is_moved() & ~is_needed if self.remaining else self._is_moved()
        connection.execute(delete(inbox_parked).where(inbox_parked.c.consumer == self.old, is_obsolete))

        for chunk in chunked(key_hashes, 200):
            advance_holds(connection, self.old, chunk)
            advance_holds(connection, self.new, chunk)
        return count

    def _is_moved(self) -> ColumnElement[bool]:
        """Select the handlers' parked events. If no handler remains, include malformed messages and unknown types."""
        if not self.remaining:
            return true()

        from_sources = inbox_parked.c.source.in_(self.sources)
        return from_sources & inbox_parked.c.event_type.in_({key.event_type for key in self.moved})

    def _copy_subscriptions(self, connection: Connection) -> None:
        """Keep the positions that reveal gaps, and keep start_at="latest" from skipping the events that wait."""
        is_moved = inbox_subscription.c.source.in_(self.sources) if self.remaining else true()
        self._copy_rows(connection, inbox_subscription, is_moved)
        for source in sorted(self.sources):
            gaps.advance(connection, self.new, source, {"": 0})

    def _move_other_rows(self, connection: Connection) -> None:
        """Finish a renaming, so that the old name is free."""
        self._copy_rows(connection, inbox_event_type, true())
        connection.execute(update(inbox_repair).where(inbox_repair.c.consumer == self.old).values(consumer=self.new))
        for table in (inbox_event, inbox_event_type, inbox_subscription):
            connection.execute(delete(table).where(table.c.consumer == self.old))

    def _rename_succeeded_handlers(self, connection: Connection) -> None:
        stored = inbox_parked.c.succeeded_handlers
        own_rows = inbox_parked.c.consumer == self.new
        for text in connection.scalars(select(stored).where(own_rows, stored.is_not(None)).distinct()).all():
            names = {self.new_names.get(name, name) for name in decode_json(text)}
            rename = update(inbox_parked).where(own_rows, stored == text)
            connection.execute(rename.values(succeeded_handlers=encode_json(sorted(names))))

    def _copy_rows(self, connection: Connection, table: Table, condition: ColumnElement[bool]) -> int:
        """Copy the old consumer's matching rows that the new consumer lacks, and return their number."""
        copy = table.alias("copied")
        same_key = [copy.c[column.name] == column for column in table.primary_key if column.name != "consumer"]
        conditions = [table.c.consumer == self.old, condition, ~exists().where(copy.c.consumer == self.new, *same_key)]
        count = connection.execute(select(func.count()).select_from(table).where(*conditions)).scalar_one()

        values: list[Any] = [literal(self.new) if column.name == "consumer" else column for column in table.c]
        connection.execute(insert(table).from_select(list(table.c), select(*values).where(*conditions)))
        return count


def plan_move(connection: Connection, old: str, new: str, new_names: Mapping[str, str]) -> HandlerMove | None:
    """Return the move, or None if the consumer ``old`` has neither handlers nor events in this database.

    Args:
        new_names: The new name of each handler, by its old name. If this is empty, all handlers move.

    Raises:
        ConfigError: The consumer has never had one of the handlers (PB-001).
    """
    records = handler_records.read_all(connection)
    owned = records.get(old, {})
    if not (owned or handler_records.has_events(connection, old)):
        return None

    known_names = {key.name for key in owned}
    if unknown_names := new_names.keys() - known_names:
        raise ConfigError(
            f"The consumer {old!r} has no handler {min(unknown_names)!r}.",
            fix=f"Name no handler to move all, or choose from these: {', '.join(sorted(known_names)) or '(none)'}.",
        )

    current = {key: since for key, since in owned.items() if since is None}
    new_names = new_names or {key.name: key.name for key in current}
    moved = {key: since for key, since in owned.items() if key.name in new_names}
    return HandlerMove(old, new, new_names, moved, current.keys() - moved.keys(), records.get(new, {}).keys())
