"""Carry the records of handlers over to another consumer or name, in all databases that the old consumer uses."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import partial

from sqlalchemy import Connection

from pillarbox.brokers.database.sql import maintenance
from pillarbox.core.inbox.sql import heartbeats
from pillarbox.core.inbox.sql.handler_moves import HandlerMove, Selection, plan_move
from pillarbox.core.inbox.sql.operator_actions import Operator
from pillarbox.db.connections.credentials import Database
from pillarbox.db.inspection import has_table
from pillarbox.db.schema import inbox_event
from pillarbox.db.sql.audit_log import OpenAuditEntry
from pillarbox.errors import ConfigError, DatabaseUnavailableError, HandlerMovedError
from pillarbox.ops.search.wiring import open_systems
from pillarbox.ops.sql.consumer_health import is_running
from pillarbox.ops.sql.systems import InboxAccess
from pillarbox.support.config import Config
from pillarbox.wiring.brokers import list_database_brokers


@dataclass(slots=True)
class Moved:
    """What was carried over. Since ``missing_since``, the old consumer has finished events without a handler."""

    inbox_records: int = 0
    parked_events: int = 0
    missing_since: datetime | None = None
    paused: bool = False


def move_handlers(
    outboxes: Mapping[str, Config],
    inboxes: Sequence[Database],
    old: str,
    new: str,
    selection: Selection,
    *,
    by: Operator,
    with_records: bool,
    caught_up: bool,
) -> Moved:
    """Move the handlers in one transaction for each database, after checking all of them.

    Raises:
        ConfigError: A name is unknown, a consumer runs, or a handler would still repeat or skip events (PB-001).
        DatabaseUnavailableError: A database did not respond.
    """
    result = Moved()
    plan = partial(plan_move, old=old, new=new, selection=selection)

    def check(connection: Connection, move: HandlerMove) -> None:
        if with_records:
            _require_stopped(connection, move)
            move.check(connection, caught_up=caught_up)

    def apply(connection: Connection) -> tuple[int, int]:
        counts = (0, 0)
        move = plan(connection)
        if move is None:  # One database can be listed under two names.
            return counts

        check(connection, move)
        if with_records:
            counts = move.apply(connection)
            result.paused |= move.copy_pause(connection)
        else:
            move.record_without_events(connection)

        subject = f"{old} to {new}{'' if with_records else ', without records'}: {', '.join(move.new_names)}"
        OpenAuditEntry("move-handlers", subject, by.name, by.reason).record_in_inbox(connection, sum(counts))
        return counts

    with open_systems(outboxes, inboxes) as systems:
        if systems.unavailable:
            problems = " ".join(f"Outbox {gap.system}: {gap.reason}" for gap in systems.unavailable)
            raise DatabaseUnavailableError(problems, fix="Repeat the command when all databases respond.")

        installed = filter(_has_inbox, systems.inboxes)
        moves = [(database, move) for database in installed if (move := database.transactions.read(plan))]
        if not moves:
            raise ConfigError(
                f"There is no consumer {old!r}, or its handlers have already moved.",
                fix="If the consumer has its own database, add --inbox URL.",
            )

        for database, move in moves:
            database.transactions.read(partial(check, move=move))

        for database, _ in moves:
            records, parked = database.transactions.write(apply)
            result.inbox_records += records
            result.parked_events += parked

    if with_records and old != new:
        result.missing_since = min(filter(None, (move.missing_since for _, move in moves)), default=None)
        if result.missing_since is None:
            _copy_offsets(outboxes, old, new, [move for _, move in moves])
    return result


def _has_inbox(database: InboxAccess) -> bool:
    """Return False for a configured database that has only an outbox. A database from ``--inbox`` must have one."""
    return not database.optional or database.transactions.read(partial(has_table, name=inbox_event.name))


def _require_stopped(connection: Connection, move: HandlerMove) -> None:
    for name in (move.old, move.new):
        for beat in heartbeats.read(connection, consumer=name):
            was_refused = HandlerMovedError.code in beat.report.problem
            if is_running(beat) and not was_refused:
                raise ConfigError(
                    f"The consumer {name!r} is still running, in {beat.instance}.",
                    fix="Stop it first. After a crash, wait 20 s.",
                )


def _copy_offsets(outboxes: Mapping[str, Config], old: str, new: str, moves: Sequence[HandlerMove]) -> None:
    """Let the new consumer continue at the old one's position in each database broker."""
    sources = {source for move in moves for source in move.sources}
    is_renamed = not any(move.remaining for move in moves)
    brokers = {broker.key: broker for config in outboxes.values() for broker in list_database_brokers(config)}
    for broker in brokers.values():
        maintenance.copy_offsets(broker.location, old, new, sources, is_renamed=is_renamed)
