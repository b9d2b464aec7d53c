"""One reconciliation from its start, or from where it was ended, to its report and its file."""

from __future__ import annotations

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
from pillarbox.db.inspection import check_schema
from pillarbox.errors import ConfigError, InvalidFileError
from pillarbox.ops.discrepancies import Discrepancy, Kind
from pillarbox.ops.find import moment_of
from pillarbox.ops.places import Gap, Places, asking
from pillarbox.ops.reconcile.collect import Collector, Scope
from pillarbox.ops.reconcile.judge import Excuse, Judged, Known, judge, judge_stranger
from pillarbox.ops.reconcile.survey import Survey
from pillarbox.ops.sql import events
from pillarbox.ops.sql.ledger import Ledger, Sighting, open_ledger

_EXAMPLES: Final = 3
_LOOKED_UP: Final = 500


@dataclass(frozen=True, slots=True)
class Report:
    """``read``: rows by place. ``found``: discrepancies by kind, with ``examples``; the file has all of them.
    ``excused``: what is missing somewhere for a good reason. Times are the outbox database's."""

    since: datetime
    until: datetime
    read: Mapping[str, int]
    found: Mapping[Kind, int]
    excused: Mapping[Excuse, int]
    examples: tuple[Discrepancy, ...]
    gaps: tuple[Gap, ...]

    @property
    def complete(self) -> bool:
        """Each place that was asked has answered."""
        return not any(gap.failed for gap in self.gaps)

    @property
    def balanced(self) -> bool:
        """Complete, and nothing is wrong. A duplicate on the wire is what "at least once" allows."""
        return self.complete and self.found.keys() <= {Kind.DUPLICATE}


def reconcile(
    places: Places,
    scope: Scope,
    out: Path | None = None,
    *,
    resume: bool = False,
    examples: int = _EXAMPLES,
    told: Callable[[int], None] = lambda rows: None,
) -> Report:
    """Account for the events of the first outbox; the others are asked before something is called a ghost. Only reads.

    ``out`` gets a line for each discrepancy. Beside it stands ``<out>.work`` until all places have answered, from which
    ``resume`` goes on. Raises DatabaseUnavailableError (PB-004) for that outbox, ConfigError (PB-001), InvalidFileError (PB-078).
    """
    with _files(out) as (final, work, part):
        if resume and not work.exists():
            raise InvalidFileError(f"There is nothing to resume: {work} does not exist.", fix="Leave --resume out.")
        places.outboxes[0].tables.read(check_schema)
        with open_ledger(work) as ledger:
            since, until, ids = _period(places, scope, ledger, resume=resume)
            survey = Survey(places, scope, ledger, Collector(ledger, places.outboxes[0].tables, since, told))
            known, read = survey.read(ids, until.timestamp()), Counter[str]()
            with part.open("wb") as file:
                tally = _tally(_judged(ledger, known, places, read, survey.gaps), file, examples)
            part.replace(final)
        report = Report(since, until, dict(read), *tally, tuple(survey.gaps))
        if report.complete:
            work.unlink()
        return report


@contextmanager
def _files(out: Path | None) -> Iterator[tuple[Path, Path, Path]]:
    if out is not None and out.exists() and not out.is_file():
        raise InvalidFileError(f"{out} is not a regular file.")
    try:
        with TemporaryDirectory(prefix="pillarbox-") if out is None else nullcontext("") as folder:
            final = out or Path(folder, "reconcile")
            yield final, Path(f"{final}.work"), Path(f"{final}.part")
    except OSError as error:
        raise InvalidFileError(
            f"{error.filename or out or 'The result'} cannot be written: {error.strerror}."
        ) from error


def _period(places: Places, scope: Scope, ledger: Ledger, *, resume: bool) -> tuple[datetime, datetime, range]:
    """Fixed at the start: "an hour ago" does not move with a resume."""
    outbox = places.outboxes[0]
    question = repr((scope, outbox.name, [one.name for one in places.inboxes], places.consumers))
    if not resume or ledger.note("period") is None:
        since, until = moment_of(outbox.tables, scope.since), outbox.tables.read(clock.read)
        if since > until:
            raise ConfigError(f"{since} is in the future: the database's time is {until}.", fix="Times are in UTC.")
        ids = outbox.tables.read(lambda connection: events.ids_between(connection, since))
        ledger.clear()
        ledger.add("period", [question, since.timestamp(), until.timestamp(), ids.start, ids.stop])
    asked, first, last, start, stop = ledger.note("period")
    if asked != question:
        raise InvalidFileError(
            "The run to be resumed had other options.", fix="Give the same options, or leave --resume out."
        )
    return datetime.fromtimestamp(first, UTC), datetime.fromtimestamp(last, UTC), range(start, stop)


def _judged(ledger: Ledger, known: Known, places: Places, read: Counter[str], gaps: list[Gap]) -> Judged:
    strangers: list[Sequence[Sighting]] = []
    for seen in ledger.by_event():
        ours = read["outbox"]
        for one in seen:
            read[one.place] += 1
        if read["outbox"] > ours:
            yield from judge(seen, known)
            continue
        strangers.append(seen)
        if len(strangers) == _LOOKED_UP:
            yield from _strangers(strangers, known, places, gaps)
            strangers = []
    yield from _strangers(strangers, known, places, gaps)


def _strangers(strangers: Sequence[Sequence[Sighting]], known: Known, places: Places, gaps: list[Gap]) -> Judged:
    """Most are older or younger than the period, or were committed late. None is a ghost unless each outbox says so."""
    left, place = {seen[0].event_id: seen for seen in strangers}, "the search for ghosts"
    if left and not any(gap.place == place for gap in gaps):
        with asking(place, gaps):
            for outbox in places.outboxes:
                for one in outbox.tables.read(partial(events.named, event_ids=[*left])) if left else ():
                    left.pop(one.event_id, None)
            for seen in left.values():
                yield from judge_stranger(seen, known)


def _tally(
    judged: Judged, file: BinaryIO, most: int
) -> tuple[dict[Kind, int], dict[Excuse, int], tuple[Discrepancy, ...]]:
    found, excused, examples = Counter[Kind](), Counter[Excuse](), list[Discrepancy]()
    for one in judged:
        if isinstance(one, Excuse):
            excused[one] += 1
            continue
        file.write(one.line())
        found[one.kind] += 1
        if found[one.kind] <= most:
            examples.append(one)
    return {kind: found[kind] for kind in Kind if kind in found}, dict(excused), tuple(examples)
