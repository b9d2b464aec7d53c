"""Findings about the database: outages, missing migrations, locks and lost commits."""

from __future__ import annotations

import math
from collections.abc import Iterator
from datetime import timedelta
from typing import Final

from pillarbox.errors import AccessDeniedError, SchemaMismatchError, StatementRejectedError, TablesMissingError
from pillarbox.ops.sql.consumer_health import GRACE_SECONDS
from pillarbox.ops.sql.findings import Finding, Severity
from pillarbox.ops.sql.snapshot import Facts
from pillarbox.ops.status.diagnose.consumers import CRITICAL_SECONDS
from pillarbox.support.text.commands import shell_quote
from pillarbox.support.text.i18n import gettext

_ESSENTIAL_PARTS: Final = ("relays", "partitions", "backlog", "holds", "dead letters", "destinations")
"""Without one of these parts of the outbox, a status can miss a stopped relay, a stopped consumer or a failure."""

_END_SESSION: Final = gettext(
    "Ask the session's owner to commit or roll back."
    " Or terminate the session in an SQL client, which rolls back its transaction."
)


def diagnose_database_error(error: Exception | str) -> Finding:
    """Return the finding for a database that could not be read at all."""
    if isinstance(error, AccessDeniedError):
        cause = "access-denied"
        title = gettext("The database denied access")
        advice = gettext("Correct the password or the privileges. Relays that use the same user are also affected.")
    else:
        cause = "database-unavailable"
        title = gettext("The outbox cannot be read")
        advice = gettext("Restore the database service, or correct the URL. The relays will resume automatically.")
        if isinstance(error, StatementRejectedError):
            advice = gettext("The database rejected a statement. Fix the problem named in its error message.")

    return Finding(
        cause=cause,
        severity="critical",
        title=title,
        advice=advice,
        commands=["pillarbox config show"],
        evidence=[str(error)],
    )


def check_copies(facts: Facts) -> Iterator[Finding]:
    """Report each database that relays and consumers refuse, because it may be a copy."""
    for database, reason in facts.copies.items():
        options = "" if database == facts.database else f" --database {shell_quote(facts.urls.get(database, database))}"
        yield Finding(
            cause="copied-database",
            severity="critical",
            title=gettext("The database may be a copy"),
            advice=gettext(
                "Relays and consumers wait. On a test system, run the first command."
                " After a move or a failover, stop the old database, and run the second."
            ),
            commands=[
                f"pillarbox discard-unfinished --reason TEXT --confirm DATABASE{options}",
                f"pillarbox accept-database --reason TEXT{options}",
            ],
            evidence=[reason],
            subject=database,
        )


def check_revisions(facts: Facts) -> Iterator[Finding]:
    """Report the tables that this release's relays and consumers refuse until they are migrated."""
    if not facts.outdated_tables:
        return

    commands = []
    for tables in facts.outdated_tables:
        command = tables.command
        if tables.database != facts.database:
            url = facts.urls.get(tables.database, tables.database)  # A broker's database is named by its URL.
            command += f" --database {shell_quote(url)}"
        commands.append(command)

    yield Finding(
        cause="tables-outdated",
        severity="critical",
        title=gettext("The tables are older than this release"),
        advice=gettext(
            "Relays and consumers of this release wait until you migrate the tables."
            " If Django or Alembic manages the tables, migrate with that tool."
        ),
        commands=commands,
        evidence=[tables.description for tables in facts.outdated_tables],
    )


def check_read_errors(facts: Facts) -> Iterator[Finding]:
    """Report that some facts could not be read, so the other findings may be incomplete."""
    if not facts.read_errors:
        return

    errors = list(dict.fromkeys(f"[{error.code}] {error.message}" for error in facts.read_errors.values()))
    advice = gettext("There may be problems that are not shown here.")
    command = "pillarbox doctor"
    if any(isinstance(error, TablesMissingError | SchemaMismatchError) for error in facts.read_errors.values()):
        advice = gettext("There may be problems that are not shown here. The tables are older than this release.")
        command = "pillarbox init"

    title = gettext("Could not read: {parts}", parts=", ".join(facts.read_errors))
    severity: Severity = "critical" if facts.has_failed_inbox or _has_failed_outbox(facts) else "warning"
    yield Finding(
        cause="partial-view", severity=severity, title=title, advice=advice, commands=[command], evidence=errors[:3]
    )


def _has_failed_outbox(facts: Facts) -> bool:
    """Return True if an essential part of the outbox could not be read, although the user's role should cover it."""
    # The grants of the roles "writer" and "consumer" cover neither of these two parts. All other roles cover both.
    if all(isinstance(facts.read_errors.get(part), AccessDeniedError) for part in ("relays", "partitions")):
        return False
    return any(part in facts.read_errors for part in _ESSENTIAL_PARTS)


def check_locks(facts: Facts) -> Iterator[Finding]:
    """Report each session that blocks the outbox, with its last statement."""
    for lock in facts.locks or ():
        if lock.session is None:
            title = gettext("An outbox table is locked")
            advice = gettext("This user cannot see which session holds the lock. Look it up in an SQL client.")
            evidence = lock.statement
        else:
            title = gettext("Session {id} ({user}) holds a lock on the outbox", id=lock.session, user=lock.user)
            advice = _END_SESSION
            evidence = f"its last statement: {lock.statement or 'not shown by this server'}"

        yield Finding(
            cause="lock",
            severity="critical",
            title=title,
            advice=advice,
            commands=[lock.kill_statement],
            evidence=[evidence],
            since=facts.now - timedelta(seconds=lock.seconds),
            events=facts.count("READY") or None,
            subject=str(lock.session or ""),
        )


def check_handler_locks(facts: Facts) -> Iterator[Finding]:
    """Report each session that has kept handlers waiting for a lock, such as the session of a frozen consumer."""
    beats = [beat for consumer in facts.consumers for beat in consumer.running]
    for database, locks in facts.handler_blockers.items():
        # The server may hide the age of another user's transaction, so the handlers' waiting time counts too.
        handlers = (beat.report.time_limited for beat in beats if beat.database == database)
        waited = max((handler.seconds for handler in handlers if handler), default=0.0)
        for lock in locks or ():
            seconds = max(lock.seconds, waited)
            if seconds > GRACE_SECONDS:
                yield Finding(
                    cause="handler-stuck",
                    severity="critical" if seconds > CRITICAL_SECONDS else "warning",
                    title=gettext(
                        "Session {id} ({user}) holds a lock that handlers need", id=lock.session, user=lock.user
                    ),
                    advice=_END_SESSION,
                    commands=[lock.kill_statement],
                    evidence=[f"its last statement in {database}: {lock.statement or 'not shown by this server'}"],
                    since=facts.now - timedelta(seconds=lock.seconds),
                    subject=str(lock.session),
                )


def check_rewind(facts: Facts) -> Iterator[Finding]:
    """Report that the database was rewound, which means that a restore or failover lost committed transactions.

    The tables do not show whether the lost events have been handled, so an operator must mark this finding as resolved.
    """
    incidents = facts.open_incidents("database-rewound")
    if not incidents:
        return

    # `first_id` to `last_id` are the row IDs of the lost events. If that range is empty, only receipts (the records
    # that events were published) were lost.
    losses = [incident for incident in incidents if incident.first_id <= incident.last_id]
    first_id = min((loss.first_id for loss in losses), default=1)
    last_id = max((loss.last_id for loss in losses), default=0)
    if losses:
        title = gettext("The database was rewound: rows {first:,} to {last:,} are lost", first=first_id, last=last_id)
        advice = gettext(
            "Consumers may have received events whose business data no longer exists."
            " List those events, redo or undo each one, then close this finding."
        )
    else:
        title = gettext("The database was rewound: receipts are lost")
        advice = gettext(
            "Some events are published again, and inboxes drop the duplicates."
            " Check that nothing else was lost, then close this finding."
        )

    yield Finding(
        cause="database-rewound",
        severity="critical" if losses else "warning",
        title=title,
        advice=advice,
        commands=[
            f"pillarbox reconcile --since {count_rewound_minutes(facts)}m",
            "pillarbox ack database-rewound --resolved --reason TEXT",
        ],
        evidence=[f"relay {incident.reported_by} {incident.detail}" for incident in incidents[:3]],
        since=min(incident.reported_at for incident in incidents),
        events=last_id - first_id + 1 or None,
    )


def count_rewound_minutes(facts: Facts) -> int:
    """Return how many minutes into the past the open rewinds may have affected events, with a margin."""
    # `affected_since` is the time of the newest event that survived. It is None if no event survived.
    affected_since = min(
        incident.affected_since or incident.reported_at - timedelta(days=1)
        for incident in facts.open_incidents("database-rewound")
    )
    return math.ceil(facts.age(affected_since) / 60) + 5
