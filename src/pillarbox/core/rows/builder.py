"""Turn one publication's markers into events.

One rule keeps the copy exact: a transaction takes the publication's lock, reads committed markers, *then* reads their
rows, and deletes those markers together with adding the events. A change that it has not seen therefore still has a
marker, and an old value never overtakes a newer one. Leases only keep relays from doing the same work.
"""

from __future__ import annotations

import json
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

from sqlalchemy import Connection

from pillarbox.core.rows.ledger import Differences, Ledger
from pillarbox.core.rows.publication import Publication, RowDatabase
from pillarbox.core.rows.sql.tables import Tables
from pillarbox.core.rows.sql.transactions import lock_tables
from pillarbox.db.dialects import quote_name
from pillarbox.db.markers import FORCED_ROW, ROW, Priority
from pillarbox.db.migrations.triggers import Watch, digest
from pillarbox.db.raw_sql import placeholders
from pillarbox.errors import MigrationLockedError
from pillarbox.support.text.logs import get_logger

log = get_logger("pillarbox.rows")
T = TypeVar("T")

_LIVE_BATCH_SIZE: Final = 500
_BACKGROUND_BATCH_SIZE: Final = 200  # A live change may have to wait for one such batch.
_REWIND_SECONDS: Final = 5.0
_MAX_LOCKED_SECONDS: Final = 60.0

LOCKED_PAUSE_SECONDS: Final = 0.2
"""The pause after a migration has kept a batch from locking its tables."""

_WAITS_FOR: Final = {Priority.REQUEST: Priority.CHECK, Priority.RELATED: Priority.BACKFILL}
"""Repeated markers of these priorities merge while the work that they have caused before is unfinished."""

Work = Callable[[Tables, int, Exception | None], T]
"""Handles a batch of at most this size. If it gets an error, it only records that error for the batch."""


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
        # The last marker of each full batch. Continuing there gives each marker its turn, and skips the deleted ones,
        # which the server keeps during a backup.
        self._positions: dict[Priority, int] = {}
        self._rewind_at = 0.0

        prefixes = {path[:end] for path in publication.paths for end in range(1, len(path) + 1)}
        self._paths = {digest([(*join.left[:2], *join.right[:2]) for join in path]): path for path in prefixes}

    def list_watches(self) -> list[Watch]:
        if not self.publication.declaration.triggers:
            return []

        watches = [Watch(self.publication.key, ROW)]
        watches += [Watch(column, None) for column in self.publication.whole_tables]
        for source, path in sorted(self._paths.items()):
            watches.append(Watch(path[-1].right, source, parent=path[0].left.table if len(path) == 1 else None))
        return [watch._replace(ignored=self.publication.list_ignored(watch.column)) for watch in watches]

    def tables(self, connection: Connection) -> Tables:
        return Tables(connection, self.database.naming, self.name)

    @contextmanager
    def read(self) -> Iterator[Tables]:
        with self.database.begin("read") as connection:
            yield self.tables(connection)

    @contextmanager
    def lock(self) -> Iterator[Tables]:
        with self.database.begin("lock") as connection:
            tables = self.tables(connection)
            tables.register()
            yield tables

    @property
    def has_backlog(self) -> bool:
        """Whether the last batch of live changes was full."""
        return Priority.LIVE in self._positions

    def find_priorities(self, among: Iterable[Priority] = Priority) -> set[Priority]:
        """Return the priorities whose markers can be built now."""
        wanted = set(among)
        with self.read() as tables:
            waiting = self._positions.keys() & wanted
            waiting |= tables.find_priorities(wanted - waiting)
        return {priority for priority in waiting if _WAITS_FOR.get(priority) not in waiting}

    def build(self, priority: Priority) -> bool:
        """Handle one batch of a priority. Return False if it was empty, or if all of its rows have failed.

        Raises:
            MigrationLockedError: A migration has locked one of the tables (PB-009).
        """
        if priority is Priority.REQUEST:
            with self.lock() as tables:
                return self._start_check(tables)

        work = self._continue_check if priority is Priority.CHECK else partial(self._build_markers, priority)
        return self._run_batch(priority, work)

    def build_all(self, priorities: Iterable[Priority] = Priority, is_stopping: Callable[[], bool] = bool) -> bool:
        """Build these markers, and retry each failure once. Return True if there was anything to do."""
        remaining = set(priorities)
        has_built = False
        self._positions.clear()
        while not is_stopping() and (waiting := self.find_priorities(remaining)):
            priority = min(waiting)
            has_built |= _wait_for_migration(partial(self.build, priority))
            if priority is Priority.FAILED and priority not in self._positions:
                remaining.remove(priority)
        return has_built

    def check(self, *, force: bool = False, dry_run: bool = False) -> Iterator[None]:
        """Run a whole check now, and yield after each batch. ``force`` publishes unchanged rows too."""
        position: CheckPosition | None = CheckPosition()
        while position is not None:
            work = partial(self._check_page, position=position, force=force, dry_run=dry_run)
            position = _wait_for_migration(partial(self._run_batch, Priority.CHECK, work, is_read_only=dry_run))
            yield

    def _run_batch(self, priority: Priority, work: Work[T], *, is_read_only: bool = False) -> T:
        """Run ``work``. After an error, halve the batch until it has only the row that causes the error.

        This also finds a batch size that keeps to the limits of a transaction.
        """
        max_size = _LIVE_BATCH_SIZE if priority is Priority.LIVE else _BACKGROUND_BATCH_SIZE
        size = self._batch_sizes.get(priority, max_size)
        row_error = None
        while True:
            has_begun = False
            counts = self.counts.copy()
            try:
                with self.database.begin("lock") as connection:
                    tables = self.tables(connection)
                    if not is_read_only:
                        tables.register()
                    read_tables = {column.quote_table(connection) for column in self.publication.list_columns()}
                    lock_tables(connection, tables.naming, sorted(read_tables), will_write=not is_read_only)
                    has_begun = True
                    result = work(tables, size, row_error)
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

    # Markers

    def _build_markers(self, priority: Priority, tables: Tables, size: int, error: Exception | None) -> bool:
        if priority is Priority.LIVE and time.monotonic() >= self._rewind_at:  # A transaction may have committed late.
            self._positions.pop(priority, None)
            self._rewind_at = time.monotonic() + _REWIND_SECONDS

        markers = tables.take_markers(priority, size, self._positions.get(priority, -1))
        values_by_source = defaultdict[str, dict[str, None]](dict)
        for _, source, key in markers:
            values_by_source[source][key] = None

        parse = self.publication.parse_key
        keys: dict[Any, None] = {}
        for source, values in values_by_source.items():
            if error is not None:
                self._record_failure(tables, priority, source, dict.fromkeys(values, error))
            elif source in (ROW, FORCED_ROW):
                keys |= dict.fromkeys(map(parse, values))
            elif source in self._paths:
                keys |= dict.fromkeys(self._follow(tables, priority, source, list(values), size))
            else:  # The trigger belongs to another version of the declaration.
                tables.request_check()

        forced = set(map(parse, values_by_source[FORCED_ROW])) if keys else set()
        ledger = Ledger(self.database, self.publication, tables)
        differences = ledger.compare(list(keys), forced=forced)
        self._record_failure(tables, priority, FORCED_ROW if forced else ROW, differences.failures)
        ledger.apply(differences)
        self.counts.update(changed=len(differences.changes), deleted=len(differences.deletions))

        if len(markers) == size:
            self._positions[priority] = markers[-1][0]
        else:
            self._positions.pop(priority, None)
        return bool(markers) and error is None and len(differences.failures) < max(1, len(keys))

    def _follow(self, tables: Tables, priority: Priority, source: str, texts: list[str], limit: int) -> list[Any]:
        """Return the keys of the rows that now lead to these related rows.

        If there are too many, mark the related rows instead. Such a marker is later replaced with one for each row.
        """
        connection = tables.connection
        quote = partial(quote_name, connection)
        *joins, last = self._paths[source]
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

        if priority is Priority.RELATED:
            tables.mark_query(Priority.BACKFILL, rows, values)
            return []

        keys = tables.execute(f"{rows} LIMIT {limit + 1}", *values).scalars().all()
        if len(keys) <= limit:
            return [self.publication.parse_key(str(key)) for key in keys]

        tables.mark_once(Priority.RELATED, source, dict.fromkeys(texts))
        return []

    def _record_failure(
        self, tables: Tables | None, priority: Priority, source: str, errors: dict[str, Exception]
    ) -> None:
        """Mark the rows for a retry, unless there are no ``tables``."""
        if not errors:
            return

        self.last_failure = key, error = list(errors.items())[-1]
        self.counts["failed"] += len(errors)
        if priority is not Priority.FAILED:
            log.error("cannot build the event of %s %s (failed rows: %d)", self.name, key, len(errors), exc_info=error)
        if tables is not None:
            tables.mark_once(Priority.FAILED, source, errors)

    # Checks

    def _start_check(self, tables: Tables) -> bool:
        """Replace the requests with one check. They wait for a running check, which may have passed their rows."""
        if tables.find_priorities([Priority.CHECK]):
            return False

        requests = tables.take_markers(Priority.REQUEST, _LIVE_BATCH_SIZE)
        if len(requests) == _LIVE_BATCH_SIZE:
            tables.request_check()
        elif requests:
            tables.mark(Priority.CHECK, ROW, [json.dumps(CheckPosition())])
        return bool(requests)

    def _continue_check(self, tables: Tables, size: int, error: Exception | None) -> bool:
        markers = tables.take_markers(Priority.CHECK, 1)
        for *_, stored in markers:
            position = self._check_page(tables, size, error, position=CheckPosition(*json.loads(stored)))
            if position is not None:
                tables.mark(Priority.CHECK, ROW, [json.dumps(position)])
        return bool(markers)

    def _check_page(
        self,
        tables: Tables,
        size: int,
        error: Exception | None,
        *,
        position: CheckPosition,
        force: bool = False,
        dry_run: bool = False,
    ) -> CheckPosition | None:
        """Compare the next rows with the ledger. Return the next position, or None at the end."""
        publication = self.publication
        ledger = Ledger(self.database, publication, tables)
        if position.in_ledger:
            page = tables.read_keys(position.after, size)
            published = [publication.parse_key(text) for text in page]
            existing = set(publication.find_keys(tables.connection, published))
            keys = [key for key in published if key not in existing]
        else:
            after = None if position.after is None else publication.parse_key(position.after)
            page = keys = publication.read_keys(tables.connection, after, size)
            self.counts["compared"] += len(keys)

        if error is None:
            differences = ledger.compare(keys, forced=set(keys) if force else ())
        else:
            differences = Differences(failures=dict.fromkeys(map(str, keys), error))

        source = FORCED_ROW if force else ROW
        self._record_failure(None if dry_run else tables, Priority.CHECK, source, differences.failures)
        self.counts.update(changed=len(differences.changes), deleted=len(differences.deletions))
        if not dry_run:
            ledger.apply(differences)

        if len(page) == size:
            return position._replace(after=str(page[-1]))
        if not position.in_ledger:
            return CheckPosition(in_ledger=True)

        if not dry_run:
            tables.finish_check()
        return None


def _wait_for_migration(attempt: Callable[[], T]) -> T:
    deadline = time.monotonic() + _MAX_LOCKED_SECONDS
    while True:
        try:
            return attempt()
        except MigrationLockedError:
            if time.monotonic() > deadline:
                raise
        time.sleep(LOCKED_PAUSE_SECONDS)
