"""The SQLite scratch file of a reconciliation, which compares the event IDs in the outbox with those in other systems.

The file can sort more data than fits in memory, and lets an interrupted run resume. Each batch of observations is
committed together with a checkpoint (the position where reading continues), so a resumed run stores nothing twice.
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import Any, Final, NamedTuple

from pillarbox.errors import InvalidFileError

_SETUP: Final = """
PRAGMA locking_mode = EXCLUSIVE; PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; PRAGMA cache_size = -16000;
BEGIN EXCLUSIVE;
CREATE TABLE IF NOT EXISTS observation (
    event_id, system, name, at, partition_no, position, state, destination_no, event_type, routing_key, detail
);
CREATE TABLE IF NOT EXISTS task (task_id PRIMARY KEY, event_id);
CREATE TABLE IF NOT EXISTS checkpoint (name PRIMARY KEY, value);
COMMIT;
"""


class Route(NamedTuple):
    """The properties by which brokers and consumers select events. Most events have an empty routing key."""

    topic: str
    event_type: str
    routing_key: str


class Observation(NamedTuple):
    """One occurrence of an event ID in one system.

    Attributes:
        system: "outbox", "broker", "inbox", "parked", "effect" (a handler's call to an external system), "business" (a
            query on the producer's own tables) or "applied" (a query on a consumer's own tables).
        name: The topic or the consumer.
        at: A Unix timestamp.
    """

    event_id: str
    system: str
    name: str = ""
    at: float | None = None
    partition: int = 0
    offset: int | None = None
    state: str = ""
    destination_no: int = 0
    event_type: str = ""
    routing_key: str = ""
    detail: str = ""

    @property
    def route(self) -> Route:
        """The route of an observation in the outbox."""
        return Route(self.name, self.event_type, self.routing_key)


class RouteMatch(NamedTuple):
    """A group of outbox events with the same route and partition that were also found in another system.

    `name` is the `Observation.name` in that other system, for example the consumer's name.
    """

    name: str
    route: Route
    partition: int
    last_sent_at: float | None


class ScratchStore:
    """Stores observations, and named checkpoints as JSON."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database

    def read_checkpoint(self, name: str) -> Any:
        """Return the value of a checkpoint, or None if it does not exist."""
        row = self._database.execute("SELECT value FROM checkpoint WHERE name = ?", (name,)).fetchone()
        if row is None:
            return None

        (value,) = row
        return json.loads(value)

    def save(self, name: str, checkpoint: object, observations: Iterable[Observation] = ()) -> None:
        """Store a checkpoint and observations in one transaction."""
        with self._database:
            self._database.executemany("INSERT INTO observation VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", observations)
            self._database.execute("REPLACE INTO checkpoint VALUES (?, ?)", (name, json.dumps(checkpoint)))

    def save_task_ids(self, event_ids: Mapping[str, str]) -> None:
        """Store the event ID for each of these task IDs."""
        with self._database:
            self._database.executemany("INSERT OR IGNORE INTO task VALUES (?, ?)", event_ids.items())

    def replace_task_ids(self) -> None:
        """Give the observations that have a task's ID the ID of its event. ``@once`` records the task's ID."""
        with self._database:
            self._database.execute(
                "UPDATE observation SET event_id = (SELECT event_id FROM task WHERE task_id = observation.event_id)"
                " WHERE system IN ('inbox', 'effect') AND event_id IN (SELECT task_id FROM task)"
            )

    def delete_observations(self, system: str, detail: str) -> None:
        """Delete the partial results of a query that cannot be resumed."""
        with self._database:
            self._database.execute("DELETE FROM observation WHERE system = ? AND detail = ?", (system, detail))

    def clear(self) -> None:
        self._database.executescript(
            "BEGIN; DROP INDEX IF EXISTS by_event; DELETE FROM observation; DELETE FROM task;"
            " DELETE FROM checkpoint; COMMIT"
        )

    def lowest_offsets(self) -> dict[str, dict[int, int | None]]:
        """Return the lowest broker offset that the outbox has recorded for any event, by topic and partition."""
        rows = self._database.execute(
            "SELECT name, partition_no, MIN(position) FROM observation WHERE system = 'outbox' AND state = 'SENT'"
            " GROUP BY name, partition_no"
        )

        offsets: dict[str, dict[int, int | None]] = {}
        for topic, partition, offset in rows:
            offsets.setdefault(topic, {})[partition] = offset
        return offsets

    def published_routes(self) -> set[Route]:
        sql = (
            "SELECT DISTINCT name, event_type, routing_key FROM observation WHERE system = 'outbox' AND state = 'SENT'"
        )
        return set(map(Route._make, self._database.execute(sql)))

    def matching_routes(self, system: str) -> list[RouteMatch]:
        """Summarize the outbox's events that were also observed in `system`."""
        self._create_index()
        rows = self._database.execute(
            "SELECT s.name, o.name, o.event_type, o.routing_key, o.partition_no,"
            " MAX(CASE WHEN o.state = 'SENT' THEN o.at END)"
            " FROM observation s CROSS JOIN observation o ON o.event_id = s.event_id AND o.system = 'outbox'"
            " WHERE s.system = ? GROUP BY 1, 2, 3, 4, 5",
            (system,),
        )
        return [RouteMatch(name, Route(*route), partition, sent_at) for name, *route, partition, sent_at in rows]

    def by_event(self) -> Iterator[list[Observation]]:
        """Yield all observations of one event at a time, in the order of the event IDs."""
        self._create_index()
        for _, rows in groupby(self._database.execute("SELECT * FROM observation ORDER BY event_id"), itemgetter(0)):
            yield list(map(Observation._make, rows))

    def _create_index(self) -> None:
        self._database.execute("CREATE INDEX IF NOT EXISTS by_event ON observation (event_id)")


@contextmanager
def open_scratch_store(path: Path) -> Iterator[ScratchStore]:
    """Open a scratch file for exclusive use.

    Raises:
        InvalidFileError: Another process is using it, the disk is full, or it is not a scratch file (PB-078).
    """
    try:
        with closing(sqlite3.connect(path, timeout=0)) as database:
            database.executescript(_SETUP)
            yield ScratchStore(database)
    except sqlite3.Error as error:
        raise InvalidFileError(f"The scratch file {path} cannot be used: {error}.") from error
