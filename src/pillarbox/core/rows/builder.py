"""Turn one publication's markers into events.

One rule keeps the copy exact: a transaction takes the publication's lock, reads committed markers, *then* reads their
rows, and deletes those markers together with adding the events. A change that it has not seen therefore still has a
marker, and an old value never overtakes a newer one. Leases only keep relays from doing the same work.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

from sqlalchemy import Connection

from pillarbox.core.rows.ledger import Differences, Ledger
from pillarbox.core.rows.publication import Path, Publication, RowDatabase
from pillarbox.db import clock
from pillarbox.db.dialects import MYSQL, POSTGRES, dialect_of, quote_name
from pillarbox.db.markers import FORCED_ROW, LIVE_PRIORITIES, ROW, Priority, insert_marker_sql, request_check_sql
from pillarbox.db.raw_sql import execute, fetch, placeholders
from pillarbox.db.schema import sanitize_error
from pillarbox.db.triggers import Watch, digest
from pillarbox.errors import AccessDeniedError
from pillarbox.support.text.logs import get_logger

log = get_logger("pillarbox.rows")
T = TypeVar("T")

_LIVE_BATCH_SIZE: Final = 500
_BACKGROUND_BATCH_SIZE: Final = 200  # A live change may have to wait for one such batch.

Work = Callable[[Connection, int, Exception | None], T]
"""Handles a batch of at most this size. If it gets an error, it only records that error for the batch."""


class Marker(NamedTuple):
    marker_id: int
    source: str
    key: str


class CheckPosition(NamedTuple):
    """How far a check has come. It reads the table, and then the ledger, in the order of their keys."""

    in_ledger: bool = False
    after: str | None = None


class Builder:
    """Builds the events of one publication. Each method uses transactions of its own.

    Attributes:
        counts: The numbers of rows that checks have ``compared``, and of all ``changed``, ``deleted`` and ``failed``.
        last_failure: The key and the error of the latest row that has failed.
    """

    def __init__(self, database: RowDatabase, publication: Publication) -> None:
        self.database = database
        self.publication = publication
        self.name = publication.name
        self.counts = Counter[str]()
        self.last_failure: tuple[str, Exception] | None = None
        self._batch_sizes: dict[Priority, int] = {}

        prefixes = {path[:end] for path in publication.paths for end in range(1, len(path) + 1)}
        self._paths = {digest([(*join.left[:2], *join.right[:2]) for join in path]): path for path in prefixes}

    def list_watches(self) -> list[Watch]:
        if not self.publication.declaration.triggers:
            return []

        watches = [Watch(self.publication.key, ROW)]
        watches += [Watch(column, None) for column in self.publication.whole_tables]
        for source, path in sorted(self._paths.items()):
            watches.append(Watch(path[-1].right, source, parent=path[0].left.table if len(path) == 1 else None))
        return watches

    def find_priorities(self) -> set[Priority]:
        """Return the priorities that have markers."""
        first = "(SELECT priority FROM pillarbox_marker WHERE publication = '{}' AND priority = {:d}"
        first += " ORDER BY marker_id LIMIT 1)"
        sql = "SELECT " + ", ".join(first.format(self.name, priority) for priority in Priority)
        with self.database.connect() as connection:
            return {Priority(priority) for priority in self.execute(connection, sql).one() if priority is not None}

    def build(self, priority: Priority) -> bool:
        """Handle one batch of a priority. Return False if it was empty, or if all of its rows have failed."""
        if priority is Priority.REQUEST:
            with self.lock() as connection:
                return self._start_check(connection)

        return self._run_batch(
            priority, self._continue_check if priority is Priority.CHECK else partial(self._build_markers, priority)
        )

    def build_all(
        self, priorities: Sequence[Priority] = tuple(Priority), is_stopping: Callable[[], bool] = bool
    ) -> bool:
        """Build these markers, apart from rows that fail again. Return True if there was anything to do."""
        remaining = list(priorities)
        has_built = False
        while not is_stopping() and (waiting := self.find_priorities().intersection(remaining)):
            priority = min(waiting)
            if self.build(priority):
                has_built = True
            elif priority is Priority.FAILED:
                remaining.remove(priority)
        return has_built

    def check(self, *, force: bool = False, dry_run: bool = False) -> Iterator[None]:
        """Run a whole check now, and yield after each batch. ``force`` publishes unchanged rows too."""
        position: CheckPosition | None = CheckPosition()
        while position is not None:
            work = partial(self._check_page, position=position, force=force, dry_run=dry_run)
            position = self._run_batch(Priority.CHECK, work, is_read_only=dry_run)
            yield

    def mark(
        self, connection: Connection, priority: Priority, source: str, keys: Sequence[str], error: str | None = None
    ) -> None:
        """Insert a marker for each key. This needs no lock."""
        for start in range(0, len(keys), _BACKGROUND_BATCH_SIZE):  # SQLite limits the length of a UNION.
            batch = keys[start : start + _BACKGROUND_BATCH_SIZE]
            insert = insert_marker_sql(dialect_of(connection), self.name, priority, "?", "row_key", "?")
            rows = " UNION ALL ".join(["SELECT ? AS row_key"] * len(batch))
            self.execute(connection, f"{insert} FROM ({rows}) AS marked", source, error, *batch)

    def request_check(self, connection: Connection) -> None:
        self.execute(connection, request_check_sql(dialect_of(connection), self.name))

    def register(self, connection: Connection) -> None:
        """Insert the publication's row if it is missing, and lock it."""
        is_mysql = dialect_of(connection) is MYSQL
        on_conflict = "ON DUPLICATE KEY UPDATE" if is_mysql else "ON CONFLICT (publication) DO UPDATE SET"
        insert = "INSERT INTO pillarbox_publication (publication) VALUES (?)"
        self.execute(connection, f"{insert} {on_conflict} builder = pillarbox_publication.builder", self.name)

    @contextmanager
    def lock(self) -> Iterator[Connection]:
        with self.database.begin() as connection:
            self.register(connection)
            yield connection

    def execute(self, connection: Connection, sql: str, *parameters: object) -> Any:
        return execute(connection, self.database.naming(sql), *parameters)

    def _run_batch(self, priority: Priority, work: Work[T], *, is_read_only: bool = False) -> T:
        """Run ``work``. After an error, halve the batch until it has only the row that causes the error.

        This also finds a batch size that keeps to the limits of a transaction.
        """
        max_size = _LIVE_BATCH_SIZE if priority in LIVE_PRIORITIES else _BACKGROUND_BATCH_SIZE
        size = self._batch_sizes.get(priority, max_size)
        begin = self.database.begin if is_read_only else self.lock
        row_error = None
        while True:
            has_begun = False
            counts = self.counts.copy()
            try:
                with begin() as connection:
                    self._refuse_hidden_rows(connection)
                    has_begun = True
                    result = work(connection, size, row_error)
            except Exception as error:
                self.counts = counts
                if not has_begun or row_error is not None:  # No row is the cause.
                    raise
                if size == 1:
                    row_error = error
                size = max(1, size // 2)
            else:
                self._batch_sizes[priority] = min(max_size, 2 * size)
                return result

    def _refuse_hidden_rows(self, connection: Connection) -> None:
        """Raise PB-008 if PostgreSQL's row-level security applies, because a hidden row would count as deleted."""
        if dialect_of(connection) is not POSTGRES:
            return

        related = [join.right for path in self.publication.paths for join in path]
        columns = (self.publication.key, *self.publication.whole_tables, *related)
        tables = sorted({column.quote_table(connection) for column in columns})
        sql = f"""
            SELECT name, quote_ident(current_user) FROM unnest(CAST(ARRAY[{placeholders(tables)}] AS text[])) AS name
            WHERE row_security_active(to_regclass(name))
        """
        for table, user in execute(connection, sql, *tables).all():
            raise AccessDeniedError(
                f"{self.name} is not published: row-level security can hide rows of {table} from the user {user}.",
                fix=f"Give the relay a user of its own, and run `ALTER ROLE {user} BYPASSRLS` with that user's name.",
            )

    # Markers

    def _build_markers(self, priority: Priority, connection: Connection, size: int, error: Exception | None) -> bool:
        markers = self._take_markers(connection, priority, size)
        values_by_source = defaultdict[str, dict[str, None]](dict)
        for marker in markers:
            values_by_source[marker.source][marker.key] = None

        if error is not None:
            for marker in markers:
                self._record_failure(connection, priority, marker.source, {marker.key: error})
            return False

        parse = self.publication.parse_key
        keys: dict[Any, None] = {}
        for source, values in values_by_source.items():
            if source in (ROW, FORCED_ROW):
                keys |= dict.fromkeys(map(parse, values))
            elif source in self._paths:
                keys |= dict.fromkeys(self._follow(connection, self._paths[source], list(values), size))
            else:  # The trigger belongs to another version of the declaration.
                self.request_check(connection)

        forced = set(map(parse, values_by_source[FORCED_ROW]))
        ledger = Ledger(self.database, self.publication, connection)
        differences = ledger.compare(list(keys), forced=forced, priority=priority)
        self._record_failure(connection, priority, FORCED_ROW if forced else ROW, differences.failures)
        ledger.apply(differences)
        self._count(differences)
        return bool(markers) and (not keys or len(differences.failures) < len(keys))

    def _take_markers(self, connection: Connection, priority: Priority, limit: int) -> list[Marker]:
        """Read and delete the oldest committed markers of a priority."""
        wanted = f"publication = '{self.name}' AND priority = {priority:d}"
        sql = f"SELECT marker_id, source, row_key FROM pillarbox_marker WHERE {wanted} ORDER BY marker_id LIMIT {limit}"
        markers = list(map(Marker._make, fetch(connection, self.database.naming(sql))))
        if not markers:
            return []

        ids = [str(marker.marker_id) for marker in markers]
        if dialect_of(connection) is MYSQL:
            # With IN, it may scan other markers, and wait for a writer's uncommitted marker.
            sql = f"""
                DELETE m FROM (SELECT {" AS id UNION ALL SELECT ".join(ids)} AS id) AS taken
                STRAIGHT_JOIN pillarbox_marker m FORCE INDEX (PRIMARY) ON {wanted} AND marker_id = taken.id
            """
        else:
            in_range = f"marker_id BETWEEN {ids[0]} AND {ids[-1]}"
            sql = f"DELETE FROM pillarbox_marker WHERE {wanted} AND {in_range} AND marker_id IN ({', '.join(ids)})"
        self.execute(connection, sql)
        return markers

    def _follow(self, connection: Connection, path: Path, texts: list[str], limit: int) -> list[Any]:
        """Return the keys of the rows that now lead to these related rows. If there are too many, mark them instead."""
        quote = partial(quote_name, connection)
        *joins, last = path
        values: Sequence[object] = texts
        if last.left.is_integer:  # The text of a generic relation's key may be that of another model.
            values = [int(text) for text in texts if text.removeprefix("-").isdecimal()]
        if not values:
            return []

        rows = f"SELECT DISTINCT t0.{quote(self.publication.key.name)} AS row_key"
        rows += f" FROM {self.publication.key.quote_table(connection)} t0"
        for number, join in enumerate(joins):
            rows += f" JOIN {join.right.quote_table(connection)} t{number + 1}"
            rows += f" ON t{number + 1}.{quote(join.right.name)} = t{number}.{quote(join.left.name)}"
        rows += f" WHERE t{len(joins)}.{quote(last.left.name)} IN ({placeholders(values)})"

        keys = self.execute(connection, f"{rows} LIMIT {limit + 1}", *values).scalars().all()
        if len(keys) <= limit:
            return [self.publication.parse_key(str(key)) for key in keys]

        insert = insert_marker_sql(dialect_of(connection), self.name, Priority.BACKFILL, f"'{ROW}'", "row_key")
        self.execute(connection, f"{insert} FROM ({rows}) AS related", *values)
        return []

    def _record_failure(
        self, connection: Connection | None, priority: Priority, source: str, errors: dict[str, Exception]
    ) -> None:
        """Mark the rows for a retry, unless there is no connection."""
        if not errors:
            return

        keys_by_error = defaultdict(list)
        for key, error in errors.items():
            keys_by_error[sanitize_error(f"{type(error).__name__}: {error}")].append(key)
            self.last_failure = key, error

        self.counts["failed"] += len(errors)
        if priority is not Priority.FAILED:
            log.error("cannot build the event of %s %s (failed rows: %d)", self.name, key, len(errors), exc_info=error)
        if connection is not None:
            for text, keys in keys_by_error.items():
                self.mark(connection, Priority.FAILED, source, keys, text)

    def _count(self, differences: Differences) -> None:
        self.counts.update("changed" if change.entry else "deleted" for change in differences.changes)

    # Checks

    def _start_check(self, connection: Connection) -> bool:
        """Replace the requests with one check. They wait for a running check, which may have passed their rows."""
        is_running = f"SELECT 1 FROM pillarbox_marker WHERE publication = ? AND priority = {Priority.CHECK:d} LIMIT 1"
        if self.execute(connection, is_running, self.name).all():
            return False

        requests = self._take_markers(connection, Priority.REQUEST, _LIVE_BATCH_SIZE)
        if len(requests) == _LIVE_BATCH_SIZE:
            self.request_check(connection)
        elif requests:
            self.mark(connection, Priority.CHECK, ROW, [json.dumps(CheckPosition())])
        return bool(requests)

    def _continue_check(self, connection: Connection, size: int, error: Exception | None) -> bool:
        markers = self._take_markers(connection, Priority.CHECK, 1)
        for marker in markers:
            position = self._check_page(connection, size, error, position=CheckPosition(*json.loads(marker.key)))
            if position is not None:
                self.mark(connection, Priority.CHECK, ROW, [json.dumps(position)])
        return bool(markers)

    def _check_page(
        self,
        connection: Connection,
        size: int,
        error: Exception | None,
        *,
        position: CheckPosition,
        force: bool = False,
        dry_run: bool = False,
    ) -> CheckPosition | None:
        """Compare the next rows with the ledger. Return the next position, or None at the end."""
        publication = self.publication
        ledger = Ledger(self.database, publication, connection)
        if position.in_ledger:
            page = ledger.read_keys(position.after, size)
            published = [publication.parse_key(text) for text in page]
            existing = set(publication.find_keys(connection, published))
            keys = [key for key in published if key not in existing]
        else:
            after = None if position.after is None else publication.parse_key(position.after)
            page = keys = publication.read_keys(connection, after, size)
            self.counts["compared"] += len(keys)

        if error is None:
            differences = ledger.compare(keys, forced=set(keys) if force else ())
        else:
            differences = Differences(failures=dict.fromkeys(map(str, keys), error))

        source = FORCED_ROW if force else ROW
        self._record_failure(None if dry_run else connection, Priority.CHECK, source, differences.failures)
        self._count(differences)
        if not dry_run:
            ledger.apply(differences)

        if len(page) == size:
            return position._replace(after=str(page[-1]))
        if not position.in_ledger:
            return CheckPosition(in_ledger=True)

        if not dry_run:
            sql = f"UPDATE pillarbox_publication SET checked_at = {clock.now(connection)} WHERE publication = ?"
            self.execute(connection, sql, self.name)
        return None
