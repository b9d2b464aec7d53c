"""What is wrong with a connector, from what Connect and the database say. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from pillarbox.cdc.debezium.connect import State
from pillarbox.cdc.debezium.sql import LogKept, Offset, Skipped
from pillarbox.db import modes
from pillarbox.wording import counted

FAR_BEHIND: Final = 2**30
"""Bytes of log."""

OVERDUE: Final = 10.0
"""Seconds after which `cdc check` expects an event to be in Kafka."""

_REGISTER: Final = "Run `pillarbox cdc register`."
_SNAPSHOT: Final = "Run `pillarbox cdc register --snapshot`: it sends every event without a receipt, some again."
_SKIP_CAUSES: Final = (
    "Debezium skips events of a MySQL or MariaDB session whose binlog_format is not ROW or whose sql_log_bin is 0, and"
    " events that were written while a PostgreSQL publication lacked the table or had a row filter."
)
_FIXES: Final = {
    "no longer available on the server": _SNAPSHOT,
    "history topic is missing": _SNAPSHOT,
    "same server_uuid/server_id": "Another replica has its id: register it with --set database.server.id=NUMBER.",
    "RecordTooLargeException": f"One event stops all others: raise its topic's max.message.bytes. {_REGISTER}",
}
"""By what the stack trace of a failed task says."""


@dataclass(frozen=True, slots=True)
class Status:
    """``state`` is None for a connector that Connect does not know.

    ``unsettled``: about so many events have no receipt. ``changed`` has what settings should be that are not.
    ``unfit``: what the database server lacks. ``skipped``: the events that the last settlement did not find in Kafka.
    """

    name: str
    mode: str
    state: State | None
    offset: Offset | None
    log: LogKept
    unsettled: int
    changed: Mapping[str, str]
    needs_relay: bool
    unfit: str
    skipped: Skipped | None = None
    counts_as_standby: bool = False


@dataclass(frozen=True, slots=True)
class Problem:
    """``fatal``: the connector does not send, or what it sends cannot be trusted."""

    cause: str
    message: str
    fix: str
    fatal: bool = True


SYNCHRONOUS_STANDBY: Final = Problem(
    "synchronous-standby",
    "PostgreSQL's synchronous_standby_names matches Debezium's connection (* matches every replication client)."
    " Commits would wait for Debezium or be acknowledged by it alone, and a failover would lose them.",
    "List the standbys by their application_name, for example 'ANY 1 (standby_a, standby_b)', and reload the server.",
)


def problems(status: Status) -> list[Problem]:
    """The fatal ones first, and among them causes before their effects."""
    skipped = [events_skipped(status.skipped)] if status.skipped and status.mode == modes.CDC else []
    return sorted((*_of_database(status), *_of_connector(status), *skipped), key=lambda one: not one.fatal)


def events_skipped(skipped: Skipped) -> Problem:
    """Describe events that the connector has passed without publishing them."""
    return Problem(
        "events-skipped",
        f"The connector has passed {counted(skipped.events, 'event')} that Kafka does not have (rows {skipped.first_id}"
        f" to {skipped.last_id}). They stay PENDING and are not pruned. {_SKIP_CAUSES}",
        "Remove the cause (`pillarbox runbook cdc-skipped`). Then run `pillarbox cdc register --snapshot` to publish"
        " the events, and `pillarbox cdc settle`.",
    )


def events_overdue(event_ids: Sequence[str]) -> Problem:
    """Describe events that should be in Kafka by now. The connector may only be slow, so this is a warning."""
    return Problem(
        "events-overdue",
        f"Kafka does not have at least {counted(len(event_ids), 'event')} written more than {OVERDUE:g} s ago, for"
        f" example {event_ids[0]}. The connector is behind, or it has skipped them. {_SKIP_CAUSES}",
        "Run `pillarbox cdc settle`. It waits for the connector and reports the events that were skipped.",
        fatal=False,
    )


def _of_database(status: Status) -> Iterator[Problem]:
    if status.unfit:
        yield Problem("server-unfit", status.unfit, f"Correct that. {_SNAPSHOT}")
    if status.counts_as_standby:
        yield SYNCHRONOUS_STANDBY
    if status.log.lost:
        yield Problem("position-lost", status.log.lost, _SNAPSHOT)
    if (behind := status.log.behind or 0) > FAR_BEHIND:
        fix = "See that it runs and catches up before the disk is full or the log expires."
        yield Problem("far-behind", f"The connector still needs {behind / 2**30:.1f} GiB of log.", fix, fatal=False)
    if status.needs_relay:
        message = "Some events are parked, replayed or have a second destination: Debezium will not send those."
        yield Problem("needs-relay", message, "Let a relay send them: `pillarbox cdc remove`.", fatal=False)


def _of_connector(status: Status) -> Iterator[Problem]:
    state = status.state
    if state is None:
        yield Problem("not-registered", f"Connect has no connector {status.name}.", _REGISTER)
        return
    if state.failure:
        known = (fix for sign, fix in _FIXES.items() if sign in state.failure)
        yield Problem("task-failed", state.failure, next(known, f"Remove the cause. {_REGISTER}"))
    elif state.task != "RUNNING":
        message = f"The connector is {state.connector}, its task {state.task or 'missing'}."
        yield Problem("not-running", message, _REGISTER)
    elif status.log.read is False:
        fix = "That is normal during a snapshot; otherwise the worker's log says why."
        yield Problem("not-reading", "The task is RUNNING, but nobody reads its slot.", fix, fatal=False)
    if status.changed:
        wanted = "; ".join(f"{key} should be {value[:80]}" for key, value in status.changed.items())
        yield Problem("settings-changed", f"Records may differ or be missing: {wanted}.", _SNAPSHOT)
    if status.mode != modes.CDC:
        message = f"The outbox is in mode {status.mode!r}: a relay and the connector would both send each event."
        yield Problem("two-senders", message, "Run `pillarbox cdc register` or `pillarbox cdc remove`.")
