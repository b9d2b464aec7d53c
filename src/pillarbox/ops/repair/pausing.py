"""Pause and resume a consumer in all databases that its processes use."""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial
from typing import Final

from pillarbox.core.inbox.sql import heartbeats, pauses
from pillarbox.errors import ConfigError, DatabaseUnavailableError
from pillarbox.ops.sql.consumer_health import is_running
from pillarbox.ops.sql.paused_consumers import PausedConsumer, group_pauses, read_pauses
from pillarbox.ops.sql.systems import InboxAccess, Systems

_CHECK_SECONDS: Final = 0.25


def pause(systems: Systems, name: str, *, by: str, reason: str) -> list[InboxAccess]:
    """Store a pause of the consumer, and return its databases. This does not wait for its processes.

    Raises:
        ConfigError: No database has this consumer (PB-001).
        DatabaseUnavailableError: A database did not respond. The pause is stored in the others.
    """
    inboxes = find_inboxes(systems, name)
    for database in inboxes:
        database.transactions.write(partial(pauses.begin, consumer=name, by=by, reason=reason))

    _require_all_databases(systems, f"{name!r} is paused in the other databases, but handlers may still run.")
    return inboxes


def resume(systems: Systems, name: str, *, by: str, reason: str) -> bool:
    """End the consumer's pause. Return False if it was not paused. The errors are those of `pause`."""
    end_pause = partial(pauses.end, consumer=name, by=by, reason=reason)
    ended = [database.transactions.write(end_pause) for database in find_inboxes(systems, name)]

    _require_all_databases(systems, f"{name!r} is resumed in the other databases.")
    return any(ended)


def find_inboxes(systems: Systems, name: str) -> list[InboxAccess]:
    """Return the databases in which the consumer has run or is paused. Raise an error if there is none."""
    inboxes = []
    all_names = set[str]()
    for database in systems.inboxes:
        names = {beat.consumer for beat in database.transactions.read(heartbeats.read)}
        names |= {entry.consumer for entry in database.transactions.read(read_pauses)}
        all_names |= names
        if name in names:
            inboxes.append(database)

    if inboxes:
        return inboxes

    _require_all_databases(systems, f"The other databases have no consumer {name!r}, so nothing was changed.")
    fix = "If the consumer has its own database, add --inbox URL. Code that uses Inbox or @once cannot be paused."
    if all_names:
        fix = f"Choose from {', '.join(sorted(all_names))}. {fix}"

    raise ConfigError(f"There is no consumer {name!r}.", fix=fix)


def _require_all_databases(systems: Systems, outcome: str) -> None:
    """Raise an error if a database did not respond, because the consumer may also have processes there."""
    if not systems.unavailable:
        return

    problems = " ".join(f"Outbox {gap.system}: {gap.reason}" for gap in systems.unavailable)
    raise DatabaseUnavailableError(
        f"{problems} {outcome}",
        fix="Repeat the command when all databases respond, or select the consumer's database with --outbox NAME.",
    )


def wait_for_processes(inboxes: Sequence[InboxAccess], name: str, timeout: float) -> PausedConsumer | None:
    """Wait until each process has confirmed the pause or has stopped responding. Return None if the pause has ended."""
    deadline = time.monotonic() + timeout
    while True:
        paused = _read_paused(inboxes, name)
        if paused is None or not expects_confirmation(paused) or time.monotonic() >= deadline:
            return paused
        time.sleep(_CHECK_SECONDS)


def _read_paused(inboxes: Sequence[InboxAccess], name: str) -> PausedConsumer | None:
    by_database = {}
    beats = {}  # By instance, because two URLs can lead to the same database.
    for database in inboxes:
        by_database[database.name] = database.transactions.read(read_pauses)
        for beat in database.transactions.read(partial(heartbeats.read, database=database.name, consumer=name)):
            beats[beat.instance] = beat

    return group_pauses(by_database, list(beats.values())).get(name)


def expects_confirmation(paused: PausedConsumer) -> bool:
    """Return whether a process that still responds has not confirmed the pause."""
    return any(is_running(beat) for beat in paused.unconfirmed)
