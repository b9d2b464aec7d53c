"""Finds an event that kills its consumer's process, and sets it aside.

A consumer counts its starts. After several in a row it notes events before their transaction and removes the notes
after it, for a few seconds from where a predecessor left off. A note that is still there tells of a death.

Processes die for other reasons, too. An event is guilty only if consumers live without it and die with it: so a suspect
runs alone, after a quiet spell that is longer than its last victim can have lasted. A death in that spell clears it.
"""

from __future__ import annotations

import os
import secrets
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, TypeVar

from sqlalchemy import Connection
from sqlalchemy.exc import SQLAlchemyError

from pillarbox.consumer.attempts import key_of, note_set_aside, of_this_delivery
from pillarbox.consumer.decisions import Postponed, SetAside, Untouched, reason_of
from pillarbox.consumer.inbox_connection import InboxConnection
from pillarbox.consumer.processor import Process
from pillarbox.consumer.scheduler import Job
from pillarbox.consumer.work_queue import Settled
from pillarbox.errors import PillarboxError
from pillarbox.inbox.effects.idempotency import OURS, idempotency_key
from pillarbox.inbox.sql import deaths
from pillarbox.inbox.sql.deaths import Note
from pillarbox.inbox.sql.effects import EffectKey
from pillarbox.logs import get_logger

_log = get_logger("pillarbox.consumer")

RESTARTS: Final = 3
IN_A_ROW_SECONDS: Final = 900.0  # between two starts; Kubernetes waits for up to 300
WATCH_SECONDS: Final = 3.0  # long enough to acknowledge what stands before the culprit: then it comes first
ALONE_AFTER: Final = 2  # deaths with an event in hand
QUIET_AFTER: Final = 3
GUILTY_AFTER: Final = 6
PATIENCE_SECONDS: Final = 10.0  # how long a suspect and the other workers wait for one another
REASON: Final = f"crash-loop: {GUILTY_AFTER - ALONE_AFTER} consumers died while they handled this event alone"

_LATER: Final = Postponed(0.1)
_INTERPRETER: Final = secrets.token_hex(8)  # in a container each process has the same pid

T = TypeVar("T")


def quiet_for(note: Note) -> float:
    """Seconds for which a consumer has to live, doing nothing, before it tries this suspect.

    >>> quiet_for(Note(times=2, age=5.0)), quiet_for(Note(times=3, age=5.0))
    (0.0, 15.0)
    """
    return min(max(3 * note.age, 2.0), 120.0) if note.times >= QUIET_AFTER else 0.0


def keeps_restarting(consumer: str, inbox: InboxConnection) -> bool:
    """Count this process's start; True when there were several just before it."""
    step, process = f"{OURS}starts", f"{_INTERPRETER}{os.getpid()}"
    key = EffectKey(idempotency_key(consumer, "", step), consumer, "", step)

    def count(connection: Connection) -> int:
        last = deaths.read(connection, [key])[key]
        starts = last.times + (last.writer != process) if last.age < IN_A_ROW_SECONDS else 1
        deaths.write(connection, {key: starts}, process)
        return starts

    return _if_possible(consumer, inbox, count, 0) > RESTARTS


@dataclass(frozen=True, slots=True)
class _Trial:
    job: Job
    deaths: int
    begins: float


class CrashGuard:
    """Stands between the workers of a consumer that keeps restarting and their work. Nobody blocks in it."""

    def __init__(self, consumer: str, process: Process, monotonic: Callable[[], float]) -> None:
        self._consumer = consumer
        self._process = process
        self._now = monotonic
        self._lock = threading.Lock()
        self._watch_until: float | None = None
        self._trial: _Trial | None = None
        self._working = 0

    def process(self, jobs: Sequence[Job], inbox: InboxConnection) -> list[Settled]:
        """As :meth:`.Processor.process`; while a suspect is on trial, all else is postponed."""
        with self._lock:
            now, trial = self._now(), self._trial
            if self._watch_until is None or trial or any(j.incoming.redelivered or j.incoming.resumed for j in jobs):
                self._watch_until = now + WATCH_SECONDS
            if trial and now > trial.begins + PATIENCE_SECONDS:  # a handler hangs, or the broker took the suspect back
                trial = self._trial = None
            if trial and (trial.job is not jobs[0] or now < trial.begins or self._working):
                return [(job, _LATER) for job in jobs]
            watching = now < self._watch_until
            self._working += 1
        try:
            if trial:
                return self._noted(jobs, {self._key(trial.job): trial.deaths}, inbox)
            return self._watched(jobs, inbox) if watching else self._process(jobs, inbox)
        finally:
            with self._lock:
                self._working -= 1
                if self._trial is trial:
                    self._trial = None

    def _watched(self, jobs: Sequence[Job], inbox: InboxConnection) -> list[Settled]:
        keys = {job: self._key(job) for job in jobs}
        notes = _if_possible(self._consumer, inbox, lambda connection: deaths.read(connection, keys.values()), None)
        if notes is None:
            return self._process(jobs, inbox)
        suspects = [job for job in jobs if notes[keys[job]].times >= ALONE_AFTER]
        if not suspects:
            return self._noted(jobs, {key: note.times for key, note in notes.items()}, inbox)
        for job in suspects:
            job.alone = True
        if len(jobs) > 1:
            return [(job, Untouched()) for job in jobs]
        return [(jobs[0], self._accuse(jobs[0], notes[keys[jobs[0]]], inbox))]

    def _accuse(self, job: Job, note: Note, inbox: InboxConnection) -> SetAside | Postponed:
        if note.times >= GUILTY_AFTER:
            step = SetAside(REASON, note.times)
            note_set_aside(inbox, self._consumer, job, step)
            return step
        quiet = quiet_for(note)
        with self._lock:
            if self._trial:
                return _LATER
            self._trial = _Trial(job, note.times, self._now() + quiet)
        if quiet:
            text = "consumer %s: %d processes died with %s in hand; it is tried alone after %.0f s of doing nothing"
            _log.warning(text, self._consumer, note.times, job.incoming, quiet)
            self._write({self._key(job): 0}, inbox)  # only a process that survives the spell remembers
        return Postponed(quiet)

    def _noted(self, jobs: Sequence[Job], died: Mapping[EffectKey, int], inbox: InboxConnection) -> list[Settled]:
        self._write({key: times + 1 for key, times in died.items()}, inbox)
        try:
            return self._process(jobs, inbox)
        finally:
            self._write(dict.fromkeys(died, 0), inbox)

    def _write(self, times: Mapping[EffectKey, int], inbox: InboxConnection) -> None:
        _if_possible(self._consumer, inbox, lambda connection: deaths.write(connection, times), None)

    def _key(self, job: Job) -> EffectKey:
        return key_of(self._consumer, job, of_this_delivery(f"{OURS}deaths", job))


def _if_possible(consumer: str, inbox: InboxConnection, work: Callable[[Connection], T], otherwise: T) -> T:
    """Events do not depend on it, and their own transactions tell of a database that is away."""
    try:
        return inbox.write(work)
    except (SQLAlchemyError, OSError, PillarboxError) as error:
        _log.info("consumer %s: a crash would not be counted now: %s", consumer, reason_of(error))
        return otherwise
