"""Compare the outbox, the business tables, the broker and the inboxes by event ID for a period of time.

`collect` reads every system into a scratch file. `classify` then checks whether the systems agree about each event.
A ghost message is an event that a broker or a consumer has, but that is not in any outbox.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import BinaryIO, Final

from pillarbox.db import clock
from pillarbox.db.inspection import check_schema, is_inbox_only
from pillarbox.db.sql import events
from pillarbox.errors import ConfigError, DatabaseUnavailableError, InvalidFileError
from pillarbox.ops.search.find import resolve_time
from pillarbox.ops.search.reconcile.classify import (
    BenignReason,
    Expectations,
    Results,
    classify_event,
    classify_unknown_event,
)
from pillarbox.ops.search.reconcile.collect import Collector, Scope
from pillarbox.ops.search.reconcile.discrepancies import Discrepancy, DiscrepancyKind
from pillarbox.ops.search.reconcile.sql.scratch import Observation, ScratchStore, open_scratch_store
from pillarbox.ops.sql.systems import Gap, OutboxAccess, Systems, record_failure

__all__ = ["Report", "Scope", "reconcile"]

_PRIVATE_MODE: Final = 0o600  # The files contain handlers' errors, which can quote payloads.
_LOOKUP_BATCH_SIZE: Final = 500
_GHOST_LOOKUP: Final = "the search for ghosts"


@dataclass(frozen=True, slots=True)
class Report:
    """The result of a reconciliation. `since` and `until` use the clock of the first outbox's database.

    Attributes:
        read: The number of rows read from each system.
        found: The number of discrepancies of each kind.
        benign: The number of events that are missing from a system for a legitimate reason, by reason.
        examples: The first few discrepancies of each kind. The output file contains all of them.
        gaps: The systems that could not be checked, each with the reason.
        consumers: The consumers whose inboxes were compared with the events.
        unchecked: The published events for which it is unknown whether a consumer needs them, each with the reason.
        unknown_consumers: The consumers that the user named, but that are in none of the inboxes that were read.
    """

    since: datetime
    until: datetime
    read: Mapping[str, int]
    found: Mapping[DiscrepancyKind, int]
    benign: Mapping[BenignReason, int]
    examples: tuple[Discrepancy, ...]
    gaps: tuple[Gap, ...]
    consumers: tuple[str, ...]
    unchecked: tuple[Gap, ...]
    unknown_consumers: tuple[str, ...]

    @property
    def complete(self) -> bool:
        """True if every system that was queried has responded."""
        return not any(gap.failed for gap in self.gaps)

    @property
    def balanced(self) -> bool:
        """True if nothing is wrong, at least one consumer was checked, and no event was left unchecked."""
        return self.found_nothing and bool(self.consumers) and not self.unchecked

    @property
    def found_nothing(self) -> bool:
        """True if the run is complete and found nothing wrong. Duplicates in the broker do not count as wrong."""
        return self.complete and self.found.keys() <= {DiscrepancyKind.DUPLICATE}


def reconcile(
    systems: Systems,
    scope: Scope,
    out: Path | None = None,
    *,
    resume: bool = False,
    examples: int = 3,
    on_progress: Callable[[int], None] = lambda rows: None,
) -> Report:
    """Check the events of the outboxes in `scope` against all other systems, without changing any of them.

    The other outboxes are queried only to check whether an unknown event belongs to one of them.

    Args:
        out: The file that receives one line for each discrepancy. The scratch file `<out>.work` is kept until every
            system has responded. Only the current user can read these files.
        resume: Continue from that scratch file.
        examples: The number of examples of each kind to include in the report.
        on_progress: Receives the number of rows read so far.

    Raises:
        DatabaseUnavailableError: No outbox in `scope` is available, or one fails while it is read (PB-004).
        ConfigError: The period starts in the future (PB-001).
        InvalidFileError: A file cannot be written, or the run cannot be resumed (PB-078).
    """
    outboxes = [outbox for outbox in systems.outboxes if outbox.name in scope.outboxes or not scope.outboxes]
    if not outboxes:
        raise DatabaseUnavailableError(" ".join(f"{gap.system}: {gap.reason}" for gap in systems.unavailable))

    with _prepare_output_paths(out) as (output_path, scratch_path, partial_path):
        if resume and not scratch_path.exists():
            raise InvalidFileError(f"There is nothing to resume: {scratch_path} does not exist.", fix="Omit --resume.")

        outboxes[0].transactions.read(check_schema)
        scratch_path.touch(_PRIVATE_MODE)  # SQLite gives its journal the same mode.
        with open_scratch_store(scratch_path) as store:
            since, until, row_ids = _determine_period(systems, outboxes, scope, store, resume=resume)
            collector = Collector(
                systems=systems, outboxes=outboxes, scope=scope, store=store, since=since, on_progress=on_progress
            )
            rows_read = Counter[str]()
            expected = collector.collect(row_ids, until.timestamp())

            with _create_private_file(partial_path) as file:
                results = _classify_all(store, expected, systems, rows_read, collector.gaps)
                discrepancy_counts, benign, first_examples = _write_results(results, file, examples)
            partial_path.replace(output_path)

        checked = [
            name
            for name, state in expected.consumers.items()
            if state.routes or not (rows_read["outbox"] or name in expected.unrelated_consumers)
        ]
        report = Report(
            since=since,
            until=until,
            read=dict(rows_read),
            found=discrepancy_counts,
            benign=benign,
            examples=first_examples,
            gaps=tuple(collector.gaps),
            consumers=tuple(checked),
            unchecked=tuple(collector.unchecked),
            unknown_consumers=tuple(collector.unknown_consumers),
        )

        if report.complete:
            scratch_path.unlink()
        return report


@contextmanager
def _prepare_output_paths(out: Path | None) -> Iterator[tuple[Path, Path, Path]]:
    """Yield the paths of the output file, the scratch file, and the output while it is still being written."""
    if out is not None and out.exists() and not out.is_file():
        raise InvalidFileError(f"{out} is not a regular file.")

    try:
        directory_context = TemporaryDirectory(prefix="pillarbox-") if out is None else nullcontext("")
        with directory_context as directory:
            path = out or Path(directory, "reconcile")
            yield path, Path(f"{path}.work"), Path(f"{path}.part")
    except OSError as error:
        name = error.filename or out or "The result"
        raise InvalidFileError(f"{name} cannot be written: {error.strerror}.") from error


def _create_private_file(path: Path) -> BinaryIO:
    """Open a new file that only the current user can read. Overwriting an old one would keep its mode."""
    path.unlink(missing_ok=True)
    return open(path, "xb", opener=partial(os.open, mode=_PRIVATE_MODE))


def _determine_period(
    systems: Systems, outboxes: Sequence[OutboxAccess], scope: Scope, store: ScratchStore, *, resume: bool
) -> tuple[datetime, datetime, dict[str, range]]:
    """Return the start time, the end time and each outbox's event row IDs. Store them for a resumed run to reuse."""
    first = outboxes[0].transactions
    names = [outbox.name for outbox in systems.outboxes]
    options = repr((scope, [inbox.name for inbox in systems.inboxes], systems.consumers))
    # Outboxes must be read before the broker. So if different outboxes are available now, the run starts again.
    if not resume or store.read_checkpoint("outboxes") != names:
        since = resolve_time(first, scope.since)
        until = first.read(clock.read)
        if since > until:
            raise ConfigError(f"{since} is in the future: the database's time is {until}.", fix="Times are in UTC.")

        ranges = {
            outbox.name: outbox.transactions.read(partial(events.row_ids_between, since=since)) for outbox in outboxes
        }
        store.clear()
        bounds = {name: [row_ids.start, row_ids.stop] for name, row_ids in ranges.items()}
        store.save("period", [options, since.timestamp(), until.timestamp(), bounds])
        store.save("outboxes", names)

    stored_options, start_time, end_time, bounds = store.read_checkpoint("period")
    if stored_options != options:
        raise InvalidFileError("The interrupted run had other options.", fix="Use the same options, or omit --resume.")

    ranges = {name: range(*row_ids) for name, row_ids in bounds.items()}
    return datetime.fromtimestamp(start_time, UTC), datetime.fromtimestamp(end_time, UTC), ranges


def _classify_all(
    store: ScratchStore, expected: Expectations, systems: Systems, rows_read: Counter[str], gaps: list[Gap]
) -> Results:
    unknown_events: dict[str, Sequence[Observation]] = {}
    for observations in store.by_event():
        outbox_rows_before = rows_read["outbox"]
        for observation in observations:
            rows_read[observation.system] += 1

        if rows_read["outbox"] > outbox_rows_before:  # The outbox has this event.
            yield from classify_event(observations, expected)
            continue

        unknown_events[observations[0].event_id] = observations
        if len(unknown_events) == _LOOKUP_BATCH_SIZE:
            yield from _classify_unknown(unknown_events, expected, systems, gaps)
            unknown_events = {}

    yield from _classify_unknown(unknown_events, expected, systems, gaps)


def _classify_unknown(
    unknown: dict[str, Sequence[Observation]], expected: Expectations, systems: Systems, gaps: list[Gap]
) -> Results:
    """Look up event IDs that only other systems reported, and classify those that are not in any outbox.

    Most of these events are in the outbox, but were not read because they are outside the period or committed late.
    """
    if not unknown or any(gap.system == _GHOST_LOOKUP for gap in gaps):  # Do not repeat a lookup that failed.
        return

    if systems.unavailable:  # The events may be in an outbox that cannot be searched.
        gaps.append(Gap(_GHOST_LOOKUP, "it needs all outboxes", failed=True))
        return

    with record_failure(_GHOST_LOOKUP, gaps):
        for outbox in systems.outboxes:
            if not unknown:
                break
            if outbox.transactions.read(is_inbox_only):
                continue

            for event in outbox.transactions.read(partial(events.get_by_event_ids, event_ids=list(unknown))):
                unknown.pop(event.event_id, None)

        for observations in unknown.values():
            yield from classify_unknown_event(observations, expected)


def _write_results(
    results: Results, file: BinaryIO, max_examples: int
) -> tuple[dict[DiscrepancyKind, int], dict[BenignReason, int], tuple[Discrepancy, ...]]:
    counts = Counter[DiscrepancyKind]()
    benign = Counter[BenignReason]()
    examples = list[Discrepancy]()
    for result in results:
        if isinstance(result, BenignReason):
            benign[result] += 1
            continue

        file.write(result.to_json_line())
        counts[result.kind] += 1
        if counts[result.kind] <= max_examples:
            examples.append(result)

    discrepancy_counts = {kind: counts[kind] for kind in DiscrepancyKind if kind in counts}
    return discrepancy_counts, dict(benign), tuple(examples)
