"""Compare the events of some rows with ``pillarbox_ledger``, and add those that differ.

A copy may know a row by a public ID instead of its primary key. The ledger then stores the row's deletion event, which
stands for that ID, and four rules keep the copy exact:

1. If a row gets another ID, its stored deletion is published before its new event.
2. If another row has the ID of a published deletion, that row is published again. This includes the deletion that
   ``to_event`` returns for a *hidden* row, such as a soft-deleted one, whose entry therefore has no ID.
   Deleting a hidden row repeats that event only if no row is visible.
3. An ID must not pass between rows that have their default ordering keys, because their events could arrive in any
   order. To notice this, a *tombstone* in the ledger stands for each such deletion until its event is pruned.
4. Rule 2 finds that row by the deletion's *subject*, or else by an equal event. The subject is the ordering key, or
   the aggregate if the key is the default one. So rows may share an ordering key only if their deletions have the
   primary key, or nothing but the ID.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import Any

from pillarbox.core.rows.changes import NAME, SUBJECT, Change, RowEvents, has_several_values
from pillarbox.core.rows.publication import Publication, RowDatabase
from pillarbox.core.rows.sql.tables import Entry, Tables
from pillarbox.db.markers import FORCED_ROW, Priority
from pillarbox.errors import UnpublishableWriteError
from pillarbox.events.event import get_event_type


@dataclass(slots=True)
class Differences:
    """How some rows differ from the ledger.

    ``entries`` has those of which only the deletion event has changed. ``purged`` has deleted ones that need no event.
    """

    deletions: list[Change] = field(default_factory=list)
    changes: dict[str, Change] = field(default_factory=dict)
    entries: dict[str, Entry] = field(default_factory=dict)
    purged: set[str] = field(default_factory=set)
    failures: dict[str, Exception] = field(default_factory=dict)


class Ledger:
    """One publication's ledger, during a transaction. `apply` needs the publication's lock."""

    def __init__(self, database: RowDatabase, publication: Publication, tables: Tables) -> None:
        self._database = database
        self._publication = publication
        self._tables = tables
        self._events = RowEvents(database, publication)

    def compare(self, keys: Sequence[Any], *, forced: Collection[Any] = (), is_live: bool = False) -> Differences:
        """Read these rows, and build their events. The rows in ``forced`` count as changed."""
        if not keys:
            return Differences()

        entries = self._tables.read_entries([str(key) for key in keys])
        differences = self._find_differences(keys, entries, forced, is_live=is_live)
        self._refuse_shared_subjects(differences, entries)
        self._drop_outdated_deletions(differences, entries)
        self._refuse_unordered_ids(differences, entries)
        return differences

    def _find_differences(
        self, keys: Sequence[Any], entries: dict[str, Entry], forced: Collection[Any] = (), *, is_live: bool = False
    ) -> Differences:
        differences = Differences()
        unchanged = {}
        with self._publication.load(self._tables.connection, keys) as rows:
            with_deletion = bool(rows) and not self._events.needs_only_key(keys[0])
            for key in keys:
                text = str(key)
                old = entries.get(text)
                try:
                    change = self._events.build(text, rows[key], with_deletion=with_deletion) if key in rows else None
                    if change is None or (old and self._events.has_other_id(text, rows[key], old, change.entry)):
                        differences.deletions += self._events.build_deletion(key, old)
                except self._publication.DATABASE_ERRORS:  # The transaction may be unusable.
                    raise
                except Exception as error:  # noqa: BLE001 - `to_event` can raise anything, and the caller records it.
                    differences.failures[text] = error
                    continue

                if change is None:
                    continue
                if old is None or change.entry.digest != old.digest or key in forced:
                    differences.changes[text] = change
                elif change.entry.deletion != old.deletion:
                    differences.entries[text] = change.to_entry(old.event_id)
                elif is_live:
                    unchanged[old.event_id] = key, change

            # Other code, or an earlier release, may have published a state that a row had only between two builds.
            for event_id, later_type in self._tables.find_later_events(unchanged):
                key, change = unchanged[event_id]
                own_events = (change, *self._events.build_deletion(key, change.entry))
                if later_type in {get_event_type(each.event).name for each in own_events}:
                    differences.changes[change.key] = change

        return differences

    def apply(self, differences: Differences) -> None:
        """Add the deletions and then the other events, and record them in the ledger."""
        deleted = self._add(differences.deletions)
        hidden = [change for change in differences.changes.values() if change.is_hidden]
        entries = self._add([*hidden, *(change for change in differences.changes.values() if not change.is_hidden)])
        self._tables.delete_entries([*deleted, *differences.purged])
        self._tables.write_entries(differences.entries | entries)

        tombstones = {}
        holders: set[str] = set()
        for deletion in (*differences.deletions, *hidden):
            if public_id := deletion.entry.deletion_digest:
                # Several rows can be about one thing, such as an order. Then only an equal deletion has the same ID.
                of_subject = self._tables.find_holders(public_id[SUBJECT])
                holders.update(of_subject if len(of_subject) < 2 else self._tables.find_holders(public_id))
                if self._events.has_default_key(deletion):
                    event_id = (entries if deletion.is_hidden else deleted)[deletion.key].event_id
                    tombstones[event_id] = Entry("", event_id, deletion.key, public_id)

        self._tables.write_entries(tombstones, are_tombstones=True)
        self._tables.mark(Priority.LIVE, FORCED_ROW, sorted(holders - entries.keys()))

    def _add(self, changes: Collection[Change]) -> dict[str, Entry]:
        """Add the events, and return each key's entry with the ID of its event."""
        event_ids = []
        for to, group in groupby(changes, key=lambda change: change.to):
            event_ids += self._database.add_all(self._tables.connection, [change.event for change in group], to)
        pairs = zip(changes, event_ids, strict=True)
        return {change.key: change.to_entry(event_id) for change, event_id in pairs}

    def _refuse_shared_subjects(self, differences: Differences, entries: dict[str, Entry]) -> None:
        """Fail each row that gets a deletion with several values and no primary key, if another row has its subject."""
        public_ids = _list_public_ids(differences)
        takers = {
            key: public_id[SUBJECT]
            for key, public_id in public_ids.items()
            if key not in entries or entries[key].deletion_digest != public_id
            if not self._events.has_default_key(change := differences.changes[key]) and has_several_values(change.entry)
        }

        def find_sharing(others: dict[str, str]) -> list[str]:
            counts = Counter(public_id[SUBJECT] for public_id in set((others | public_ids).values()))
            return [key for key, subject in takers.items() if counts[subject] > 1]

        holders = self._tables.find_two_holders_of_each(list(set(takers.values())))
        if self._have_primary_keys(find_sharing(holders)):
            return

        # The ledger may be outdated, so read those rows.
        keys = [self._publication.parse_key(key) for key in holders.keys() - public_ids.keys()]
        refused = set(find_sharing(_list_public_ids(self._find_differences(keys, {})) if keys else {}))
        differences.deletions = [each for each in differences.deletions if each.key not in refused]
        for key in refused:
            del differences.changes[key]
            differences.failures[key] = UnpublishableWriteError(
                "Another row has its ordering key, and any value of its deletion event may be the copy's key.",
                fix="If copies use the primary key, add it to the deletion event. Otherwise order by their key, or"
                " leave only their key in that event and encode it as JSON. Then run resync, and resync --all.",
            )

    def _have_primary_keys(self, keys: list[str]) -> bool:
        """Return True if these rows' deletions have their primary keys. That depends on the code, so one row tells."""
        for key in keys:
            with self._publication.load(self._tables.connection, [self._publication.parse_key(key)]) as rows:
                for row in rows.values():
                    return self._events.has_primary_key(key, row)
        return True

    def _drop_outdated_deletions(self, differences: Differences, entries: dict[str, Entry]) -> None:
        """Do not repeat a hidden row's deletion, because another row may have its ID by now.

        If no row is visible, none has. Then ``to_event`` may ignore ``deleted``, and its consumer needs the event.
        """
        hidden = {
            deletion.key: public_id[NAME]
            for deletion in differences.deletions
            if (public_id := deletion.entry.deletion_digest) and not entries[deletion.key].deletion_digest
        }
        if hidden and (_list_public_ids(differences) or self._tables.find_holders(min(hidden.values()))):
            differences.purged.update(hidden)

        differences.deletions = [each for each in differences.deletions if each.key not in differences.purged]

    def _refuse_unordered_ids(self, differences: Differences, entries: dict[str, Entry]) -> None:
        """Fail each row with its default ordering key that takes the public ID of another row."""
        takers = {
            public_id: key
            for key, change in differences.changes.items()
            if (public_id := change.entry.deletion_digest) and self._events.has_default_key(change)
            if key not in entries or entries[key].deletion_digest != public_id
        }
        for public_id, holder in self._tables.find_all_holders(takers):
            if holder != takers[public_id] and differences.changes.pop(takers[public_id], None) is not None:
                differences.failures[takers[public_id]] = UnpublishableWriteError(
                    f"The row {holder} had the same deletion event but another ordering key, so a copy could lose it.",
                    fix="If copies use a public ID, run resync, and then give both of to_event's events that ID as"
                    " Event(key=...). Otherwise add the primary key to the deletion event.",
                )


def _list_public_ids(differences: Differences) -> dict[str, str]:
    """Return the ``deletion_digest`` of each changed row that has one, and is not hidden."""
    changes = (change for change in differences.changes.values() if not change.is_hidden)
    return {change.key: change.entry.deletion_digest for change in changes if change.entry.deletion_digest}
