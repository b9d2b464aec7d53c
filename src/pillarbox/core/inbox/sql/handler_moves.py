"""Give handlers their inbox records and parked events under another consumer or name. The old consumer is stopped."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from sqlalchemy import (
    ColumnElement,
    Connection,
    Table,
    delete,
    exists,
    false,
    func,
    insert,
    literal,
    or_,
    select,
    true,
    update,
)

from pillarbox.core.inbox.sql import event_types, gaps, handler_records, pauses
from pillarbox.core.inbox.sql.handler_records import HandlerKey, HandlerRecords
from pillarbox.core.inbox.sql.parking import advance_holds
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
class Selection:
    """The handlers to move. An empty attribute selects all.

    Attributes:
        new_names: The new name of each handler, by its old name.
        event_types: The handlers move only for these types.
        sources: The handlers move only for these topics or queues.
    """

    new_names: Mapping[str, str]
    event_types: Collection[str] = ()
    sources: Collection[str] = ()

    def includes_events_of(self, key: HandlerKey) -> bool:
        has_type = not self.event_types or key.event_type in self.event_types
        has_source = not self.sources or key.source in self.sources
        return has_type and has_source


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
        return {key.source for key in _keep_latest(self.moved)}

    @property
    def missing_since(self) -> datetime | None:
        """The time since which the old consumer has finished events without one of the handlers, if it has."""
        return min(filter(None, _keep_latest(self.moved).values()), default=None)

    def record_without_events(self, connection: Connection) -> None:
        """Let the new consumer start with the handlers, as if they were new."""
        self._record_handlers(connection, self.moved)

    def check(self, connection: Connection, *, caught_up: bool) -> None:
        """Raise ConfigError (PB-001) if a handler would repeat or skip events after `apply`."""
        if self.old != self.new:
            self._refuse_different_periods()
            self._refuse_merge(connection, caught_up=caught_up)
            self._refuse_unfinished_effects(connection)

    def apply(self, connection: Connection) -> tuple[int, int]:
        """Carry the records over, and return the numbers of inbox records and of parked events."""
        records = parked = 0
        if self.old != self.new:
            records = self._copy_inbox_records(connection)
            parked = self._move_parked_events(connection)
            self._copy_subscriptions(connection)

        self._rename_succeeded_handlers(connection)
        holder = self.old
        if self.old != self.new and not self.remaining:
            self._move_other_rows(connection)
            holder = self.new

        handler_records.update(connection, holder, {}, removed=frozenset(self.moved))
        self._record_handlers(connection, _keep_latest(self.moved))
        return records, parked

    def copy_pause(self, connection: Connection) -> bool:
        """Pause the new consumer if the old one is paused, and return whether it is."""
        pause = pauses.read_open(connection).get(self.old)
        if pause is not None:
            pauses.begin(connection, self.new, by=pause.by, reason=pause.reason)
        return pause is not None

    def _record_handlers(self, connection: Connection, keys: Collection[HandlerKey]) -> None:
        renamed = [key._replace(name=self.new_names[key.name]) for key in keys]
        handler_records.update(connection, self.new, dict.fromkeys(renamed))

        # An older process of the new consumer must now wait for these handlers, instead of ignoring their events.
        types = {key.event_type for key in _keep_latest(self.moved)}
        event_types.record_handlers(connection, self.new, types, can_handle=types.__contains__)

    def _refuse_different_periods(self) -> None:
        """The new consumer cannot make up for a period with one handler, and skip that period with another."""
        latest = _keep_latest(self.moved)
        if len(set(latest.values())) > 1:
            name = min(key.name for key, since in latest.items() if since == self.missing_since)
            raise ConfigError(
                f"{self.old!r} has finished events without {name}, which the other handlers would repeat.",
                fix=f"Move the others without it. Then give {name} its own consumer, to make up for those events, or"
                " move it with --without-records, to skip them.",
            )

    def _refuse_merge(self, connection: Connection, *, caught_up: bool) -> None:
        """An inbox record counts for all handlers of a consumer, so both must have finished the same events."""
        old_types = {key.event_type for key in (*self.moved, *self.remaining)}
        overlaps = any(key.source in self.sources or key.event_type in old_types for key in self.existing)
        may_overlap = not (self.existing and self.moved) and handler_records.has_events(connection, self.new)
        if not (overlaps or may_overlap):
            return

        if not caught_up or any(handler_records.has_parked_events(connection, name) for name in (self.old, self.new)):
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

        is_obsolete = self._is_moved() & ~_is_parked_for(self.remaining)
        connection.execute(delete(inbox_parked).where(inbox_parked.c.consumer == self.old, is_obsolete))

        for chunk in chunked(key_hashes, 200):
            advance_holds(connection, self.old, chunk)
            advance_holds(connection, self.new, chunk)
        return count

    def _is_moved(self) -> ColumnElement[bool]:
        """Select the handlers' parked events. If no handler remains, include malformed messages and unknown types."""
        return _is_parked_for(_keep_latest(self.moved)) if self.remaining else true()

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


def _is_parked_for(handlers: Collection[HandlerKey]) -> ColumnElement[bool]:
    conditions = []
    for source in sorted({key.source for key in handlers}):
        types = {key.event_type for key in handlers if key.source == source}
        conditions.append((inbox_parked.c.source == source) & inbox_parked.c.event_type.in_(types))
    return or_(false(), *conditions)


def plan_move(connection: Connection, old: str, new: str, selection: Selection) -> HandlerMove | None:
    """Return the move, or None if the consumer ``old`` is not in this database, or the handlers have already moved.

    Raises:
        ConfigError: The consumer has never had one of the handlers (PB-001).
    """
    records = handler_records.read_all(connection)
    owned = records.get(old, {})
    if not (owned or handler_records.has_events(connection, old)):
        return None

    selectable = {key: since for key, since in owned.items() if selection.includes_events_of(key)}
    existing = records.get(new, {}).keys()
    arrived_names = {key.name for key in existing if selection.includes_events_of(key)}
    known_names = {key.name for key in selectable}
    if unknown_names := selection.new_names.keys() - known_names:
        if unknown_names == selection.new_names.keys() and arrived_names >= set(selection.new_names.values()):
            return None

        raise ConfigError(
            f"The consumer {old!r} has no handler {min(unknown_names)!r} for these events.",
            fix=f"Name no handler to move all, or choose from these: {', '.join(sorted(known_names)) or '(none)'}.",
        )

    new_names = selection.new_names or {key.name: key.name for key, since in selectable.items() if since is None}
    moved = {key: since for key, since in selectable.items() if key.name in new_names}
    remaining = {key for key, since in owned.items() if since is None} - moved.keys()
    is_partial = bool(selection.event_types or selection.sources)
    if is_partial and arrived_names and not moved:
        return None

    if is_partial and not (moved and remaining):
        raise ConfigError(
            f"--type and --source must select some of the handlers of {old!r}, but not all.",
            fix="Check their spelling. To rename the consumer, leave them out.",
        )

    return HandlerMove(old, new, new_names, moved, remaining, existing)


def _keep_latest(records: HandlerRecords) -> HandlerRecords:
    """Leave out the types that a handler had dropped before its others. They must not make it repeat the others."""
    latest: dict[str, datetime | None] = {}
    for key, since in records.items():
        previous = latest.setdefault(key.name, since)
        latest[key.name] = max(previous, since) if previous and since else None
    return {key: since for key, since in records.items() if since == latest[key.name]}
