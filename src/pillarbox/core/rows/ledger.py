"""Compare the events of some rows with ``pillarbox_ledger``, and add those that differ.

With a declared ``key``, the ledger also stores each row's deletion event. If that key is a public ID, it is the
ordering key, and two rules keep the copy exact:

1. A row that is deleted or gets another ID gets its stored deletion.
2. After a deletion, the other rows that have its ID in the ledger are published again.

A row is *hidden* if ``to_event`` returns its deletion event. That event counts as a deletion, and the row has no ID.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import Any

from pillarbox.core.rows.changes import Change, RowEvents, has_other_id
from pillarbox.core.rows.publication import Publication, RowDatabase
from pillarbox.core.rows.sql.tables import Entry, Tables
from pillarbox.db.dialects import MYSQL, dialect_of
from pillarbox.db.markers import FORCED_ROW, Priority
from pillarbox.errors import ConfigError, UnpublishableWriteError


@dataclass(slots=True)
class Differences:
    """How some rows differ from the ledger.

    ``entries`` has those that need a new entry but no event. ``absent`` has those that leave the ledger.
    """

    deletions: list[Change] = field(default_factory=list)
    changes: dict[str, Change] = field(default_factory=dict)
    entries: dict[str, Entry] = field(default_factory=dict)
    absent: set[str] = field(default_factory=set)
    failures: dict[str, Exception] = field(default_factory=dict)


class Ledger:
    """One publication's ledger, during a transaction. `apply` needs the publication's lock."""

    def __init__(self, database: RowDatabase, publication: Publication, tables: Tables) -> None:
        self._database = database
        self._publication = publication
        self._tables = tables
        self._events = RowEvents(database, publication)

    def compare(self, keys: Sequence[Any], *, forced: Collection[Any] = ()) -> Differences:
        """Read these rows, and build their events. The rows in ``forced`` count as changed."""
        if not keys:
            return Differences()

        differences = Differences()
        entries = self._tables.read_entries([str(key) for key in keys])
        with self._publication.load(self._tables.connection, keys) as rows:
            try:
                self._publication.verify(keys[0], *rows.keys() - set(keys))
            except ConfigError as error:
                return Differences(failures=dict.fromkeys(map(str, keys), error))

            for key in keys:
                try:
                    self._compare_row(differences, key, rows.get(key), entries.get(str(key)), is_forced=key in forced)
                except self._publication.DATABASE_ERRORS:  # The transaction may be unusable.
                    raise
                except Exception as error:  # noqa: BLE001 - `to_event` can raise anything, and the caller records it.
                    differences.failures[str(key)] = error

        self._drop_needless_deletions(differences, entries)
        if dialect_of(self._tables.connection) is MYSQL:
            _refuse_shared_entries(differences, entries)
        return differences

    def _compare_row(self, differences: Differences, key: Any, row: Any, old: Entry | None, *, is_forced: bool) -> None:
        change = None if row is None else self._events.build(str(key), row)
        if change is None:
            self._publication.require_stable_text(key)
            differences.deletions += self._events.build_deletion(key, old)
            differences.absent.update([str(key)] if old else [])
            return

        new = change.entry
        if old is not None and has_other_id(old, new):
            differences.deletions += self._events.build_deletion(key, old)
            differences.changes[change.key] = change
        elif old is None or is_forced or new.digest != old.digest or new.id_digest not in (None, old.id_digest):
            differences.changes[change.key] = change  # Until the ledger had its ID, rule 2 could not find the row.
        elif new.deletion != old.deletion:
            differences.entries[change.key] = new._replace(event_id=old.event_id)

    def _drop_needless_deletions(self, differences: Differences, entries: dict[str, Entry]) -> None:
        """Keep a row that is not in the copy from deleting the row that has its ID, even for a moment."""
        in_copy = {key for key, entry in entries.items() if entry.id_digest}
        changes = (*differences.deletions, *differences.changes.values())
        deletions = [each for each in changes if each.removes and each.key not in in_copy]
        taken = {change.entry.id_digest for change in differences.changes.values()}
        taken.update(self._tables.find_holders({each.removes for each in deletions if each.removes}).values())

        for deletion in deletions:
            if deletion.removes not in taken:
                continue
            if differences.changes.get(deletion.key) is deletion:
                differences.entries[deletion.key] = differences.changes.pop(deletion.key).entry
            else:
                differences.deletions.remove(deletion)

    def apply(self, differences: Differences) -> None:
        """Add the deletions and then the other events, and record them in the ledger."""
        changes = sorted(differences.changes.values(), key=lambda change: change.removes is None)
        self._add(differences.deletions)
        entries = self._add(changes)
        self._tables.delete_entries(list(differences.absent))
        self._tables.write_entries(differences.entries | entries)

        removed = {change.removes for change in (*differences.deletions, *changes) if change.removes}
        self._tables.mark(Priority.LIVE, FORCED_ROW, sorted(self._tables.find_holders(removed).keys() - entries.keys()))

    def _add(self, changes: Sequence[Change]) -> dict[str, Entry]:
        """Add the events, and return each key's entry with the ID of its event."""
        event_ids = []
        for to, group in groupby(changes, key=lambda change: change.to):
            event_ids += self._database.add_all(self._tables.connection, [change.event for change in group], to)
        pairs = zip(changes, event_ids, strict=True)
        return {change.key: Entry(change.entry.digest, event_id, *change.entry[2:]) for change, event_id in pairs}


def _refuse_shared_entries(differences: Differences, entries: dict[str, Entry]) -> None:
    """Fail each row that would replace another one's entry, because MySQL ignores final spaces in ``row_key``."""
    owners = {key.rstrip(" "): key for key in entries.keys() - differences.absent}
    for key in list(differences.changes):
        owner = owners.setdefault(key.rstrip(" "), key)
        if owner != key:
            del differences.changes[key]
            differences.failures[key] = UnpublishableWriteError(
                f"Its primary key {key!r} differs from {owner!r} only in final spaces.", fix="Change one of the keys."
            )
