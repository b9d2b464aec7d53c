"""The statements on one publication's markers, its ledger, and its row in ``pillarbox_publication``."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, repeat
from typing import Any, Final, NamedTuple

from sqlalchemy import Connection

from pillarbox.db import clock
from pillarbox.db.dialects import MYSQL, POSTGRES, dialect_of
from pillarbox.db.markers import FORCED_ROW, ROW, Priority, insert_marker_sql, request_check_sql
from pillarbox.db.migrations.triggers import digest
from pillarbox.db.naming import Naming
from pillarbox.db.raw_sql import chunked, encode_json, execute, fetch, placeholders
from pillarbox.db.schema import sanitize_error

_MAX_UNION_LENGTH: Final = 200  # SQLite limits it.
_LEDGER_COLUMNS: Final = "row_key, digest, event_id, deletion, deletion_digest"

# psycopg needs much less time for one JSON parameter than for many parameters, or for arrays.
# With outdated statistics, PostgreSQL would answer a list of keys by scanning the whole publication.
_FIND_ON_POSTGRES: Final = """
    ctid = ANY(ARRAY(
        SELECT (SELECT ctid FROM pillarbox_ledger WHERE publication = ? AND row_key = wanted.value)
        FROM json_array_elements_text(CAST(CAST(? AS text) AS json)) AS wanted
    ))
"""
_UPSERT_ON_POSTGRES: Final = f"""
    INSERT INTO pillarbox_ledger (publication, {_LEDGER_COLUMNS})
    SELECT CAST(? AS text), key, value ->> 0, value ->> 1, value ->> 2, value ->> 3
    FROM jsonb_each(CAST(CAST(? AS text) AS jsonb))
    ON CONFLICT (publication, row_key) DO UPDATE SET digest = excluded.digest, event_id = excluded.event_id,
    deletion = excluded.deletion, deletion_digest = excluded.deletion_digest
"""


class Entry(NamedTuple):
    """A row of the ledger."""

    digest: str
    event_id: str
    deletion: str | None = None
    id_digest: str | None = None  # The column `deletion_digest`.


@dataclass(frozen=True, slots=True)
class Tables:
    """The rows of the publication ``name``, on one connection. Keys are given as text."""

    connection: Connection
    naming: Naming
    name: str
    _failed_at: dict[int, Any] = field(default_factory=dict)  # A row that fails again keeps the time of its marker.

    def execute(self, sql: str, *parameters: object) -> Any:
        return execute(self.connection, self.naming(sql), *parameters)

    # The publication

    def is_registered(self) -> bool:
        return bool(self.execute("SELECT 1 FROM pillarbox_publication WHERE publication = ?", self.name).all())

    def register(self) -> None:
        """Insert the publication's row if it is missing, and lock it."""
        is_mysql = dialect_of(self.connection) is MYSQL
        on_conflict = "ON DUPLICATE KEY UPDATE" if is_mysql else "ON CONFLICT (publication) DO UPDATE SET"
        insert = "INSERT INTO pillarbox_publication (publication) VALUES (?)"
        self.execute(f"{insert} {on_conflict} builder = pillarbox_publication.builder", self.name)

    def read_claim(self) -> Any:
        """Return the builder, its problem, and the seconds since it was last seen and since the last check."""
        ages = f"{clock.age(self.connection, 'seen_at')}, {clock.age(self.connection, 'checked_at')}"
        sql = f"SELECT builder, problem, {ages} FROM pillarbox_publication WHERE publication = ?"
        return self.execute(sql, self.name).one()

    def claim(self, relay_id: str, problem: str | None) -> None:
        sql = f"UPDATE pillarbox_publication SET builder = ?, problem = ?, seen_at = {clock.now(self.connection)}"
        self.execute(f"{sql} WHERE publication = ?", relay_id, problem, self.name)

    def release(self, relay_id: str) -> None:
        sql = "UPDATE pillarbox_publication SET builder = NULL WHERE publication = ? AND builder = ?"
        self.execute(sql, self.name, relay_id)

    def read_trigger_state(self) -> set[str] | None:
        sql = "SELECT trigger_state FROM pillarbox_publication WHERE publication = ?"
        stored = self.execute(sql, self.name).scalar_one()
        return None if stored is None else set(stored.split())

    def write_trigger_state(self, state: set[str]) -> None:
        sql = "UPDATE pillarbox_publication SET trigger_state = ? WHERE publication = ?"
        self.execute(sql, " ".join(sorted(state)), self.name)

    def finish_check(self) -> None:
        sql = f"UPDATE pillarbox_publication SET checked_at = {clock.now(self.connection)} WHERE publication = ?"
        self.execute(sql, self.name)

    def delete_all(self) -> int:
        tables = ("pillarbox_publication", "pillarbox_marker", "pillarbox_ledger")
        sql = "DELETE FROM {} WHERE publication = ?"
        return sum(self.execute(sql.format(table), self.name).rowcount for table in tables)

    # Markers

    def find_priorities(self, among: Iterable[Priority] = Priority) -> set[Priority]:
        """Return the priorities that have markers."""
        first = "(SELECT priority FROM pillarbox_marker WHERE {} ORDER BY marker_id LIMIT 1)"
        sql = ", ".join(["SELECT NULL", *(first.format(self._where(priority)) for priority in among)])
        return {Priority(priority) for priority in self.execute(sql).one() if priority is not None}

    def read_marked_keys(self, limit: int) -> list[str | None]:
        """Return the key of each live or failed marker, or None if it is about a related row."""
        priorities = f"priority IN ({Priority.LIVE:d}, {Priority.FAILED:d})"
        sql = f"SELECT source, row_key FROM pillarbox_marker WHERE publication = ? AND {priorities} LIMIT {limit:d}"
        return [key if source in (ROW, FORCED_ROW) else None for source, key in self.execute(sql, self.name)]

    def request_check(self) -> None:
        self.execute(request_check_sql(dialect_of(self.connection), self.name))

    def mark(self, priority: Priority, source: str, keys: Sequence[str]) -> None:
        """Insert a marker for each key. This needs no lock."""
        for batch in chunked(keys, _MAX_UNION_LENGTH):
            self.mark_query(priority, " UNION ALL ".join(["SELECT ? AS row_key"] * len(batch)), batch, source)

    def mark_query(self, priority: Priority, query: str, parameters: Sequence[object], source: str = ROW) -> None:
        """Insert a marker for each ``row_key`` that the query returns."""
        dialect = dialect_of(self.connection)
        rows = f"FROM ({query}) AS marked"
        self.execute(insert_marker_sql(dialect, self.name, priority, source, "row_key", rows=rows), *parameters)

    def mark_once(self, priority: Priority, source: str, errors: Mapping[str, Exception | None]) -> None:
        """Insert or replace each key's marker, with its error. The ID is a hash, so a key keeps one marker."""
        ids = [int(digest((source, key))[:15], 16) for key in errors]
        self._delete_markers(priority, ids)
        row = f"('{self.name}', {priority:d}, ?, ?, ?, ?, COALESCE(?, {clock.now(self.connection)}))"
        texts = [None if each is None else sanitize_error(f"{type(each).__name__}: {each}") for each in errors.values()]
        values = chain.from_iterable(zip(ids, repeat(source), errors, texts, map(self._failed_at.get, ids)))
        columns = "publication, priority, marker_id, source, row_key, error, marked_at"
        self.execute(f"INSERT INTO pillarbox_marker ({columns}) VALUES {', '.join([row] * len(ids))}", *values)

    def take_markers(self, priority: Priority, limit: int, after: int = -1) -> Sequence[tuple[Any, ...]]:
        """Delete the first committed markers after this ID. Return the ID, the source and the key of each."""
        sql = f"SELECT marker_id, source, row_key FROM pillarbox_marker WHERE {self._where(priority)}"
        markers = fetch(self.connection, self.naming(f"{sql} AND marker_id > {after} ORDER BY marker_id LIMIT {limit}"))
        if markers and priority is Priority.FAILED:
            times = f"SELECT marker_id, marked_at FROM pillarbox_marker WHERE {self._where(priority)} AND marker_id"
            self._failed_at.update(self.execute(f"{times} BETWEEN ? AND ?", markers[0][0], markers[-1][0]).all())
        if markers:
            self._delete_markers(priority, [marker[0] for marker in markers])
        return markers

    def _delete_markers(self, priority: Priority, ids: list[int]) -> None:
        if dialect_of(self.connection) is MYSQL:  # With IN, it may scan, and wait for a writer's uncommitted marker.
            self.execute(f"""
                DELETE m FROM (SELECT {" AS id UNION ALL SELECT ".join(map(str, ids))} AS id) AS taken
                STRAIGHT_JOIN pillarbox_marker m FORCE INDEX (PRIMARY)
                ON {self._where(priority)} AND marker_id = taken.id
            """)
        else:
            listed = f"marker_id BETWEEN {min(ids)} AND {max(ids)} AND marker_id IN ({', '.join(map(str, ids))})"
            self.execute(f"DELETE FROM pillarbox_marker WHERE {self._where(priority)} AND {listed}")

    def _where(self, priority: Priority) -> str:
        return f"publication = '{self.name}' AND priority = {priority:d}"

    # The ledger

    def read_keys(self, after: str | None, limit: int) -> list[str]:
        operator = ">=" if after is None else ">"
        sql = f"SELECT row_key FROM pillarbox_ledger WHERE publication = ? AND row_key {operator} ?"
        return list(self.execute(f"{sql} ORDER BY row_key LIMIT {limit:d}", self.name, after or "").scalars())

    def read_entries(self, keys: list[str]) -> dict[str, Entry]:
        rows = self._execute_for_keys(f"SELECT {_LEDGER_COLUMNS} FROM pillarbox_ledger", keys).all()
        return {key: Entry(*values) for key, *values in rows}

    def delete_entries(self, keys: list[str]) -> None:
        if keys:
            self._execute_for_keys("DELETE FROM pillarbox_ledger", keys)

    def write_entries(self, entries: Mapping[str, Entry]) -> None:
        """Insert or replace entries."""
        if entries and dialect_of(self.connection) is POSTGRES:
            self.execute(_UPSERT_ON_POSTGRES, self.name, encode_json(entries))
        elif entries:  # PyMySQL escapes parameters slowly, and hashes and UUIDs need no escaping.
            rows = [
                f"('{self.name}', ?, '{each.digest}', '{each.event_id}', {'?, ?' if each.deletion else 'NULL, NULL'})"
                for each in entries.values()
            ]
            values = [
                value for key, entry in entries.items() for value in (key, *(entry[2:] if entry.deletion else ()))
            ]
            insert = f"REPLACE INTO pillarbox_ledger (publication, {_LEDGER_COLUMNS})"
            self.execute(f"{insert} VALUES {', '.join(rows)}", *values)

    def find_holders(self, wanted: Collection[str]) -> dict[str, str]:
        """Return the ``id_digest`` of each entry that has one of these, by its key."""
        if not wanted:
            return {}

        sql = "SELECT row_key, deletion_digest FROM pillarbox_ledger"
        if dialect_of(self.connection) is POSTGRES:  # OFFSET keeps it from turning the lookups into a scan.
            each = "json_array_elements_text(CAST(CAST(? AS text) AS json)) AS wanted"
            lookup = f"LATERAL ({sql} WHERE deletion_digest = wanted.value OFFSET 0) AS found"
            rows = self.execute(f"SELECT found.* FROM {each}, {lookup}", encode_json(list(wanted)))
        else:
            hint = "FORCE INDEX (pillarbox_deletion)" if dialect_of(self.connection) is MYSQL else ""
            rows = self.execute(f"{sql} {hint} WHERE deletion_digest IN ({placeholders(wanted)})", *wanted)
        return dict(rows.all())

    def _execute_for_keys(self, sql: str, keys: list[str]) -> Any:
        if dialect_of(self.connection) is POSTGRES:
            return self.execute(f"{sql} WHERE {_FIND_ON_POSTGRES}", self.name, encode_json(keys))
        return self.execute(f"{sql} WHERE publication = ? AND row_key IN ({placeholders(keys)})", self.name, *keys)


def list_publications(connection: Connection, naming: Naming) -> set[str]:
    return set(execute(connection, naming("SELECT publication FROM pillarbox_publication")).scalars())


def first_priority_sql(name: str) -> str:
    """Return an expression that is NULL if the publication has no marker."""
    return f"(SELECT priority FROM pillarbox_marker WHERE publication = '{name}' ORDER BY priority LIMIT 1)"
