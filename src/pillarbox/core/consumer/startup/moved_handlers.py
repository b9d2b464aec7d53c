"""Refuse to start a consumer if a handler has moved or was renamed, and would therefore repeat or skip events.

Inbox records and parked events belong to a consumer's name. So each consumer records its handlers when it starts, and
compares those that are new to it with the records of the others. ``pillarbox move-handlers`` changes the records.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import Enum
from functools import partial
from hashlib import sha256
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from sqlalchemy import Connection

from pillarbox.core.consumer.handlers.registry import HandlerRegistry
from pillarbox.core.inbox.sql import handler_records, heartbeats
from pillarbox.core.inbox.sql.handler_moves import Selection
from pillarbox.core.inbox.sql.handler_records import HandlerKey, HandlerRecords
from pillarbox.db import clock
from pillarbox.errors import HandlerMovedError
from pillarbox.support.text.commands import quote_arguments, shell_quote


class _Move(NamedTuple):
    old_consumer: str
    new_consumer: str
    old_key: HandlerKey
    new_name: str


class DeclaredConsumer:
    """What the application's code says about a consumer."""

    def __init__(self, name: str, sources: Sequence[str], handlers: HandlerRegistry, *, starts_at_latest: bool) -> None:
        self.name = name
        self._sources = sources
        self._handlers = handlers
        self._starts_at_latest = starts_at_latest
        _declared[name] = self

    def check(self, connection: Connection) -> HandlerRecords:
        """Return the records to store. Raise HandlerMovedError (PB-069) if a handler has moved to or from here."""
        records = handler_records.read_all(connection)
        moves = self._find_renames(connection, records.get(self.name, {}))

        # The old consumer must not start either. It would finish the handler's waiting events without the handler.
        for consumer in {**_copy_declared(), self.name: self}.values():
            arrivals = consumer._find_arrivals(connection, records)
            if arrivals and consumer.name not in records and handler_records.has_events(connection, consumer.name):
                continue  # It has run without recording its handlers, so they are not new.

            for move in arrivals:
                concerns_this_consumer = self.name in (move.old_consumer, move.new_consumer)
                if concerns_this_consumer and handler_records.has_events(connection, move.old_consumer):
                    moves.append(move)

        if moves:
            raise _make_error(connection, moves, records)

        return self._find_changes(connection, records.get(self.name, {}))

    def _list_handlers(self) -> dict[HandlerKey, bool]:
        """Return whether each handler has a transaction. Pillarbox's own handlers have one name in every consumer."""
        return {
            HandlerKey(source, event_type, handler.id): handler.atomic
            for source in self._sources
            for event_type in list(self._handlers)
            for handler in self._handlers.for_type(event_type)
            if not handler.id.startswith("pillarbox.")
        }

    def _find_arrivals(self, connection: Connection, records: Mapping[str, HandlerRecords]) -> list[_Move]:
        """Return the handlers that are new to this consumer, and that another consumer has had."""
        own_records = records.get(self.name, {})
        new = {key: atomic for key, atomic in self._list_handlers().items() if key not in own_records}
        if not new:
            return []

        moves = []
        for owner, owned in records.items():
            if owner == self.name:
                continue

            for key, atomic in new.items():
                old_name = self._find_old_name(key, owner, owned, atomic=atomic)
                if old_name and not self._is_shared(connection, key, owner, records):
                    moves.append(_Move(owner, self.name, key._replace(name=old_name), key.name))
        return moves

    def _is_shared(
        self, connection: Connection, key: HandlerKey, owner: str, records: Mapping[str, HandlerRecords]
    ) -> bool:
        """Return whether a consumer of another process has a handler of the same name on purpose."""
        if owner in _declared or owner in _started:  # The code shows that the owner has lost the handler.
            return False

        kept = {old for old, missing_since in records[owner].items() if missing_since is None}
        if any(own.name == key.name and own in kept for own in records.get(self.name, {})):
            return True  # Both already run it for the same events.

        label = f"{key.event_type} {key.name}"
        own_digest = digest_handlers(self._handlers).get(label)
        if own_digest is None:
            return False

        reports = [heartbeat.report for heartbeat in heartbeats.read(connection, consumer=owner)]
        digests = {report.handler_digests[label] for report in reports if label in report.handler_digests}
        return len(digests) == 1 and own_digest not in digests  # Digests that vary between processes prove nothing.

    def _find_old_name(self, key: HandlerKey, owner: str, owned: HandlerRecords, *, atomic: bool) -> str | None:
        """Return the name under which the consumer ``owner`` had the handler, unless both are meant to have it."""
        declared = _declared.get(owner)
        current = declared._list_handlers() if declared else _started.get(owner)
        if current is None:
            may_be_per_host = self._starts_at_latest and not atomic  # Such as a handler that clears a local cache.
            return key.name if key in owned and not may_be_per_host else None

        if key in current:
            return None
        if key in owned:
            return key.name

        # The function may have moved to another module too.
        function = key.name.rpartition(".")[2]
        namesakes = [old for old in owned if old._replace(name=key.name) == key and old.name.endswith(f".{function}")]
        # If the owner still had such a function at its last start, the removed ones are only its earlier names.
        recent = [old for old in namesakes if owned[old] is None] or namesakes
        return next((old.name for old in recent if old not in current), None)

    def _find_renames(self, connection: Connection, own_records: HandlerRecords) -> list[_Move]:
        """Return the new handlers that replace one whose success is stored, under its name, with a parked event."""
        current = self._list_handlers()
        new = [key for key, atomic in current.items() if not atomic and key not in own_records]
        removed = {key for key, missing_since in own_records.items() if key not in current and not missing_since}
        if not (new and removed):
            return []

        # The order of registration is the best guess as to which handler replaces which.
        succeeded = handler_records.read_succeeded(connection, self.name)
        moves = []
        for old in own_records:
            successor = next((key for key in new if key._replace(name=old.name) == old), None)
            if old in removed and successor:
                new.remove(successor)
                if old in succeeded:
                    moves.append(_Move(self.name, self.name, old, successor.name))
        return moves

    def _find_changes(self, connection: Connection, own_records: HandlerRecords) -> HandlerRecords:
        current = _started[self.name] = self._list_handlers()
        changed: HandlerRecords = {key: None for key in current if key not in own_records or own_records[key]}

        now = clock.read(connection)
        for key, missing_since in own_records.items():
            # Otherwise, the type's events wait for a process that has a handler.
            finishes_type = self._handlers.can_handle(key.event_type) or key.event_type in self._handlers.ignored
            if key not in current and missing_since is None and key.source in self._sources and finishes_type:
                changed[key] = now

        # A handler that is gone has missed events, even if those of its other types wait for it.
        gone = {key.name for key, since in changed.items() if since} - {key.name for key in current}
        changed |= {key: now for key, since in own_records.items() if key.name in gone and since is None}
        return changed


# These cover the whole process, because consumers can share an inbox without sharing a Pillarbox object. A consumer
# that has started stays known after its object is gone, because it is still part of this release.
_declared: Final = WeakValueDictionary[str, DeclaredConsumer]()
_started: Final[dict[str, dict[HandlerKey, bool]]] = {}


def _copy_declared() -> dict[str, DeclaredConsumer]:
    """Iterating over `_declared` would fail if another thread added a consumer, or the garbage collector took one."""
    return {consumer.name: consumer for reference in _declared.valuerefs() if (consumer := reference())}


def digest_handlers(handlers: HandlerRegistry) -> dict[str, str]:
    """Return a digest of the settings of each handler that has some, such as those of ``Projector("search")``.

    Only text, enum members and classes count, because other values often differ from one start to the next.
    """
    digests = {}
    for event_type in list(handlers):
        for handler in handlers.for_type(event_type):
            values = _list_bound_values(handler.function)
            if settings := [repr(value) for value in values if isinstance(value, str | Enum | type)]:
                digests[f"{event_type} {handler.id}"] = sha256(repr(sorted(settings)).encode()).hexdigest()[:6]

    return digests


def _list_bound_values(function: object) -> list[object]:
    if isinstance(function, partial):
        return [*function.args, *function.keywords.values(), *_list_bound_values(function.func)]

    owner = getattr(function, "__self__", function)
    has_own_name = hasattr(owner, "__qualname__")  # a function or a class
    return [] if has_own_name else list(getattr(owner, "__dict__", {}).values())


def _make_error(
    connection: Connection, moves: Sequence[_Move], records: Mapping[str, HandlerRecords]
) -> HandlerMovedError:
    """Describe the moves between the first pair of consumers, as far as one command can express them."""
    old, new, *_ = min(moves)
    moves = [move for move in moves if (move.old_consumer, move.new_consumer) == (old, new)]
    options = []
    if old != new and (staying := _find_staying(moves, records[old])):
        if any(map(_select_events(moves).includes_events_of, staying)):
            if busy := next((name for name in (old, new) if handler_records.has_parked_events(connection, name)), None):
                # The second command would refuse them, and after the first one, neither release could start.
                return HandlerMovedError(
                    f"The consumer {new!r} has taken over handlers from {old!r}, and {busy!r} has unfinished events.",
                    fix=f"With the previous release, let {busy!r} finish its retries and dead letters. Then start this"
                    f" release again, to see the commands that move the handlers. If {new!r} replaces {old!r} entirely,"
                    " or the repeat is intended, you need not wait. See `pillarbox runbook rename-consumer`.",
                )

            first_name = min(move.old_key.name for move in moves)
            moves = [move for move in moves if move.old_key.name == first_name]
        options = _format_options(_select_events(moves))

    pairs = sorted({(move.old_key.name, move.new_name) for move in moves})
    handlers = [before if before == after else f"{before}={after}" for before, after in pairs]
    quoted_options = shell_quote(*options, "--reason", "TEXT")
    command = f"pillarbox move-handlers {quote_arguments(old, new, *handlers, options=quoted_options)}"
    fix = f"Stop {old!r}, and run `{command}`."
    if options:
        fix += f" If {new!r} replaces {old!r} entirely, name no handlers, and leave out --type and --source."

    names = ", ".join(after for _, after in pairs)
    if old == new:
        problem = f"In the consumer {new!r}, {names} replaces a handler that has succeeded for unfinished events."
        problem += " Under the new name, it would repeat them."
    else:
        problem = f"The consumer {new!r} has taken over {names} from {old!r}, but not the records of {old!r}."
        problem += " Finished events would be repeated, or unfinished ones skipped."

    return HandlerMovedError(
        problem,
        fix=f"{fix} If this is another handler, or the repeat is intended, add --without-records."
        " See `pillarbox runbook rename-consumer`.",
    )


def _find_staying(moves: Sequence[_Move], owned: HandlerRecords) -> list[HandlerKey]:
    """Return the types and sources for which the old consumer keeps the moved handlers."""
    moved = {move.old_key for move in moves}
    names = {key.name for key in moved}
    return [key for key, since in owned.items() if since is None and key.name in names and key not in moved]


def _select_events(moves: Sequence[_Move]) -> Selection:
    event_types = {move.old_key.event_type for move in moves}
    sources = {move.old_key.source for move in moves}
    return Selection({}, sorted(event_types), sorted(sources))


def _format_options(selection: Selection) -> list[str]:
    options = []
    for event_type in selection.event_types:
        options += ["--type", event_type]
    for source in selection.sources:
        options += ["--source", source]
    return options
