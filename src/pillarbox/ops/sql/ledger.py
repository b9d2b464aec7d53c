"""The scratch file of a reconciliation: SQLite sorts on disk what would not fit in memory, and survives a kill.

Each batch of sightings is committed together with the position behind it, so that none is there twice after a resume.
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import Any, Final, NamedTuple

from pillarbox.errors import InvalidFileError

_SET_UP: Final = """
PRAGMA locking_mode = EXCLUSIVE; PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; PRAGMA cache_size = -16000;
BEGIN EXCLUSIVE;
CREATE TABLE IF NOT EXISTS sighting (event_id, place, name, at, partition_no, position, state, destination_no, route, words);
CREATE TABLE IF NOT EXISTS note (name PRIMARY KEY, value);
COMMIT;
"""


class Sighting(NamedTuple):
    """An event id at a ``place`` (outbox, business, broker, inbox, effect, applied), in the topic or of the consumer
    ``name``. ``at`` is seconds since 1970. ``route`` is what consumers choose by: event type and routing key."""

    event_id: str
    place: str
    name: str = ""
    at: float | None = None
    partition: int = 0
    offset: int | None = None
    state: str = ""
    destination_no: int = 0
    route: str = ""
    words: str = ""


class Ledger:
    """Sightings, and notes in JSON."""

    def __init__(self, file: sqlite3.Connection) -> None:
        self._file = file

    def note(self, name: str) -> Any:
        """None where there is none."""
        row = self._file.execute("SELECT value FROM note WHERE name = ?", (name,)).fetchone()
        return None if row is None else json.loads(row[0])

    def add(self, name: str, note: object, sightings: Iterable[Sighting] = ()) -> None:
        """Both or neither."""
        with self._file:
            self._file.executemany("INSERT INTO sighting VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", sightings)
            self._file.execute("REPLACE INTO note VALUES (?, ?)", (name, json.dumps(note)))

    def forget(self, place: str, words: str) -> None:
        """Remove what a source has left that can only be read from its start."""
        with self._file:
            self._file.execute("DELETE FROM sighting WHERE place = ? AND words = ?", (place, words))

    def clear(self) -> None:
        """Begin anew."""
        self._file.executescript("BEGIN; DROP INDEX IF EXISTS by_event; DELETE FROM sighting; DELETE FROM note; COMMIT")

    def receipts(self) -> dict[str, dict[int, int | None]]:
        """By topic and partition, the lowest offset that a receipt names."""
        found: dict[str, dict[int, int | None]] = {}
        for topic, partition, offset in self._file.execute(
            "SELECT name, partition_no, MIN(position) FROM sighting WHERE place = 'outbox' AND state = 'SENT'"
            " GROUP BY name, partition_no"
        ):
            found.setdefault(topic, {})[partition] = offset
        return found

    def matches(self, place: str) -> list[tuple[str, str, str, int, float | None]]:
        """Of deliveries that ``place`` has seen, too: its name there, topic, route, partition, the latest receipt."""
        self._sort()
        return self._file.execute(
            "SELECT p.name, o.name, o.route, o.partition_no, MAX(CASE WHEN o.state = 'SENT' THEN o.at END)"
            " FROM sighting p CROSS JOIN sighting o ON o.event_id = p.event_id AND o.place = 'outbox'"
            " WHERE p.place = ? GROUP BY 1, 2, 3, 4",
            (place,),
        ).fetchall()

    def by_event(self) -> Iterator[list[Sighting]]:
        """All places merged into one stream, sorted by event id: the sightings of one event at a time."""
        self._sort()
        for _, rows in groupby(self._file.execute("SELECT * FROM sighting ORDER BY event_id"), itemgetter(0)):
            yield [*map(Sighting._make, rows)]

    def _sort(self) -> None:
        self._file.execute("CREATE INDEX IF NOT EXISTS by_event ON sighting (event_id)")


@contextmanager
def open_ledger(path: Path) -> Iterator[Ledger]:
    """For this process alone. InvalidFileError (PB-078) when another has it, the disk is full, or it is some other file."""
    try:
        with closing(sqlite3.connect(path, timeout=0)) as file:
            file.executescript(_SET_UP)
            yield Ledger(file)
    except sqlite3.Error as error:
        raise InvalidFileError(f"The scratch file {path} cannot be used: {error}.") from error
