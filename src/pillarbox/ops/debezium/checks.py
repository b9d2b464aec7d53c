"""Diagnose a Debezium connector from the status that Kafka Connect and the database report. This does no I/O.

Debezium does not record what it has published. `pillarbox debezium confirm` does that: it finds the events in Kafka,
and marks them as published in the outbox.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from pillarbox.ops.debezium.connect import ConnectorState
from pillarbox.ops.debezium.databases import ConnectorLog, Offset, parse_offset
from pillarbox.ops.debezium.sql.receipts import SkippedEvents
from pillarbox.support.text.wording import counted

_FAR_BEHIND_BYTES: Final = 2**30

OVERDUE_SECONDS: Final = 10.0
"""Seconds after which `debezium check` expects an event to be in Kafka."""

_REGISTER_FIX: Final = "Run `pillarbox debezium register`."
_SNAPSHOT_FIX: Final = (
    "Run `pillarbox debezium register --snapshot`. It publishes every event without a receipt, which may cause"
    " duplicates."
)
_SKIP_CAUSES: Final = (
    "Debezium skips events of a MySQL or MariaDB session whose binlog_format is not ROW or whose sql_log_bin is 0, and"
    " events that were written while a PostgreSQL publication lacked the table or had a row filter. On MySQL and"
    " MariaDB, it can also alter events after a change to the event table that it could not parse."
)
_GLOBAL_LOCK_FIX: Final = (
    "The snapshot did not get the global read lock. Check that the user has the RELOAD privilege, and run `pillarbox"
    " debezium register` while no long query is running. Amazon RDS and Aurora forbid that lock. With MySQL there, set"
    " gtid_mode=ON and add `--set snapshot.locking.mode=none` (not tested on AWS). With MariaDB there, use a relay."
)
_FIXES_BY_ERROR_TEXT: Final = {
    # Without the global lock, Debezium tries to lock only the event table. Either that fails too, or the snapshot's
    # query does, because it reads other tables.
    "LOCK TABLES": _GLOBAL_LOCK_FIX,
    "Lock wait timeout exceeded": _GLOBAL_LOCK_FIX,
    "RELOAD": _GLOBAL_LOCK_FIX,
    "no longer available on the server": _SNAPSHOT_FIX,
    "history topic is missing": _SNAPSHOT_FIX,
    # Debezium has skipped a statement that changed the event table.
    "internal schema size": _SNAPSHOT_FIX,
    "whose schema isn't known": _SNAPSHOT_FIX,
    "same server_uuid/server_id": "Another replica has the same ID. Register with --set database.server.id=NUMBER.",
    "RecordTooLargeException": f"A large event blocks all others. Raise its topic's max.message.bytes. {_REGISTER_FIX}",
    # Java omits this exception's message once it has occurred a few times.
    "NullPointerException": (
        "Read the worker's log. On MySQL and MariaDB, Debezium fails like this at a column that it cannot read: one in"
        " a changed definition of the event table, or a COMPRESSED one in any table. In that case, change the column"
        " and run `pillarbox debezium register --snapshot`, or use a relay."
    ),
}

_MAX_QUOTED_LENGTH: Final = 80  # how many characters of a value an error message shows


@dataclass(frozen=True, slots=True)
class ConnectorStatus:
    """The status of a connector and its outbox.

    Attributes:
        name: The connector's name.
        is_publisher: Whether the outbox is switched to Debezium, so that relays are idle.
        state: The connector's state, or None if it does not exist in Kafka Connect.
        offset: The connector's stored offset, or None if it has none yet.
        log: The database server's view of the connector's position in the transaction log.
        unconfirmed_seconds: The age of the oldest event that has no receipt, or None if there is none.
        changed_settings: The required settings that someone has changed, each with the value that it should have.
        needs_relay: Whether some events are parked, are tasks or have a second destination, which needs a relay.
        misconfiguration: Why the database server's log cannot be read. Empty if it can.
        skipped: The events that the last `pillarbox debezium confirm` did not find in Kafka.
        counts_as_standby: Whether PostgreSQL may treat the connector as a synchronous standby, and wait for it.
    """

    name: str
    is_publisher: bool
    state: ConnectorState | None
    offset: Offset | None
    log: ConnectorLog
    unconfirmed_seconds: float | None
    changed_settings: Mapping[str, str]
    needs_relay: bool
    misconfiguration: str
    skipped: SkippedEvents | None = None
    counts_as_standby: bool = False


@dataclass(frozen=True, slots=True)
class Problem:
    """A problem with a connector.

    ``cause`` is a short identifier, such as "task-failed". ``fatal`` means that the connector publishes nothing or that
    its output may be wrong.
    """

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


def find_problems(status: ConnectorStatus) -> list[Problem]:
    """Return all problems. Fatal problems come first, and causes come before their effects."""
    problems = [*_find_database_problems(status), *_find_connector_problems(status)]
    if status.skipped and status.is_publisher:
        problems.append(describe_skipped(status.skipped))

    return sorted(problems, key=lambda problem: not problem.fatal)


def should_restart(status: ConnectorStatus) -> bool:
    """Return True if the connector has failed, and can safely continue from its offset.

    A restart must not override an operator, or hide another problem. For example, it would replace a lost replication
    slot. Without an offset, it would take a snapshot, which can block all writes on the server.

    Debezium 3.6 retries no error of MySQL (``internal.custom.retriable.exception`` covers only short outages), and
    Kafka Connect restarts no task. So ``confirm`` does it once in each run, and its schedule limits the rate.
    """
    if status.state is None or status.state.connector in ("PAUSED", "STOPPED"):
        return False
    if parse_offset(status.offset) is None:
        return False

    problems = find_problems(replace(status, skipped=None))  # Later events must be published despite skipped ones.
    return [problem.cause for problem in problems if problem.fatal] == ["task-failed"]


def describe_failure(failure: str) -> Problem:
    """Describe a failed task. ``failure`` is the text of its exceptions."""
    fixes = (fix for text, fix in _FIXES_BY_ERROR_TEXT.items() if text in failure)
    return Problem("task-failed", failure, next(fixes, f"Remove the cause. {_REGISTER_FIX}"))


def describe_skipped(skipped: SkippedEvents) -> Problem:
    """Describe events that the connector has moved past in the log without publishing them."""
    return Problem(
        "events-skipped",
        f"The connector has passed at least {counted(skipped.events, 'event')} that Kafka does not have (rows"
        f" {skipped.first_id} to {skipped.last_id}). They stay PENDING and are not pruned. {_SKIP_CAUSES}",
        "Remove the cause (`pillarbox runbook debezium-skipped`). Then run `pillarbox debezium register --snapshot`"
        " to publish the events, and `pillarbox debezium confirm`.",
    )


def describe_overdue(event_ids: Sequence[str]) -> Problem:
    """Describe events that should be in Kafka by now. The connector may only be slow, so this is a warning."""
    return Problem(
        "events-overdue",
        f"Kafka does not have at least {counted(len(event_ids), 'event')} written more than {OVERDUE_SECONDS:g} s"
        f" ago, for example {event_ids[0]}. The connector is behind, or it has skipped them. {_SKIP_CAUSES}",
        "Run `pillarbox debezium confirm`. It waits for the connector and reports the events that were skipped.",
        fatal=False,
    )


def _find_database_problems(status: ConnectorStatus) -> Iterator[Problem]:
    if status.misconfiguration:
        yield Problem("server-misconfigured", status.misconfiguration, f"Correct the configuration. {_SNAPSHOT_FIX}")
    if status.counts_as_standby:
        yield SYNCHRONOUS_STANDBY
    if status.log.lost:
        yield Problem("position-lost", status.log.lost, _SNAPSHOT_FIX)

    behind = status.log.unread_bytes or 0
    if behind > _FAR_BEHIND_BYTES:
        fix = "Make sure that the connector is running and catches up before the disk is full or the log expires."
        yield Problem("far-behind", f"The connector still needs {behind / 2**30:.1f} GiB of log.", fix, fatal=False)

    if status.needs_relay:
        message = "Tasks, and events that are scheduled, were requeued or have a second destination, need a relay."
        yield Problem(
            "needs-relay", message, "Run `pillarbox debezium remove`, so that a relay publishes them.", fatal=False
        )


def _find_connector_problems(status: ConnectorStatus) -> Iterator[Problem]:
    state = status.state
    if state is None:
        yield Problem("not-registered", f"Kafka Connect has no connector named {status.name}.", _REGISTER_FIX)
        return

    if state.failure:
        yield describe_failure(state.failure)
    elif state.task != "RUNNING":
        message = f"The connector is {state.connector}, and its task is {state.task or 'missing'}."
        yield Problem("not-running", message, _REGISTER_FIX)
    elif status.log.is_slot_active is False:
        fix = "This is normal during a snapshot. Otherwise, check the worker's log."
        yield Problem("not-reading", "The task is RUNNING, but its replication slot is not in use.", fix, fatal=False)

    if status.changed_settings:
        differences = "; ".join(
            f"{key} should be {value[:_MAX_QUOTED_LENGTH]}" for key, value in status.changed_settings.items()
        )
        yield Problem("settings-changed", f"Records may differ or be missing: {differences}.", _SNAPSHOT_FIX)

    if not status.is_publisher:
        message = "The outbox is not switched to Debezium, so both a relay and the connector would publish each event."
        yield Problem("two-publishers", message, "Run `pillarbox debezium register` or `pillarbox debezium remove`.")
