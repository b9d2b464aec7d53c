"""The `pillarbox doctor` check of replication: whether an event can be published before a replica has its commit."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from pillarbox.db import modes
from pillarbox.db.sql.outbox_state import read_mode
from pillarbox.ops.doctor.checks import check, passed, unknown, warned
from pillarbox.ops.doctor.context import CheckContext, CheckedDatabase
from pillarbox.ops.doctor.report import Evidence
from pillarbox.ops.doctor.sql import server
from pillarbox.support.text.i18n import gettext

_MAX_EXAMPLES: Final = 5
_NO_REPLICA: Final = "no replica is connected, so the server seems to have none to fail over to"
_PRICE: Final = "commits then block while no replica is connected"
_READ_BY_DEBEZIUM: Final = "Debezium reads a commit from the log before a replica has confirmed it"

_NOT_WAITING: Final = ("local", "off", "false", "no", "0")  # values of PostgreSQL's synchronous_commit

_MIN_SEMISYNC_TIMEOUT_MS: Final = 3_600_000  # An hour is enough for a failover, or for an operator to react.
_MAX_SEMISYNC_TIMEOUT_MS: Final = 2**32 - 1  # MySQL's highest value, which is 49 days.


@check(
    title=gettext("Commits survive a failover"),
    why=gettext("If a replica is promoted without the latest commits, their events become ghost messages."),
)
def replicas(context: CheckContext) -> Iterator[Evidence]:
    """Verify that no commit becomes visible before a replica has it, even after the link to the replica has broken.

    Semi-synchronous replication needs the wait point `AFTER_SYNC` and a timeout of at least an hour, and it must keep
    waiting without a replica. The check cannot see a disconnected asynchronous replica that has no replication slot.
    Galera and Group Replication are not checked.
    """
    outbox = context.outbox
    outbox.skip_on_sqlite()

    if outbox.dialect == "postgresql":
        yield from _check_postgres(outbox)
    else:
        yield from _check_mysql(outbox)


def _uses_debezium(database: CheckedDatabase) -> bool:
    return not database.is_inbox_only and database.query_tables(read_mode) != modes.POLLING


# PostgreSQL


def _check_postgres(database: CheckedDatabase) -> Iterator[Evidence]:
    standbys, inactive_slots, settings = database.query_sessions(server.read_postgres_replication)
    described = ", ".join(f"{name} ({state})" for name, state in standbys[:_MAX_EXAMPLES])
    names_fix = _standby_names_fix(database, {name for name, _state in standbys})
    synchronous_names = settings["synchronous_standby_names"]

    if "*" in synchronous_names and settings["wal_level"] == "logical":
        yield warned(
            "synchronous_standby_names contains *, so a logical replication client such as Debezium can acknowledge"
            " commits in place of a standby",
            names_fix,
        )
    elif any(state in ("sync", "quorum") for _name, state in standbys):
        risks = list(_find_postgres_risks(database, settings))
        yield from risks or [passed(f"commits wait for a replica: {described}")]
    elif standbys:
        yield warned(f"commits do not wait for any replica: {described}", f"{names_fix} -- {_PRICE}")
    elif inactive_slots or synchronous_names:
        expected = synchronous_names or ", ".join(inactive_slots[:_MAX_EXAMPLES])
        yield warned(
            f"no standby is connected, although the server expects one: {expected}",
            "-- Reconnect the standby, and do not promote it before it has caught up.",
        )
    else:
        yield passed(_NO_REPLICA)


def _find_postgres_risks(database: CheckedDatabase, settings: Mapping[str, str]) -> Iterator[Evidence]:
    """Yield the ways in which an event can be published before a synchronous standby has it."""
    overrides = database.query(server.synchronous_commit_overrides)
    not_waiting = {scope: value for scope, value in overrides if value in _NOT_WAITING}
    for scope, value in not_waiting.items():
        text = f"synchronous_commit = {value} for {scope}, so its commits do not wait for a replica"
        yield warned(text, f"ALTER {scope} RESET synchronous_commit;")

    # The doctor's own session may have one of those overrides.
    if settings["synchronous_commit"] in _NOT_WAITING and not not_waiting:
        text = f"synchronous_commit = {settings['synchronous_commit']}, so commits do not wait for a replica"
        yield warned(text, database.setting_statement("synchronous_commit", "on"))

    if not settings.get("synchronized_standby_slots") and _uses_debezium(database):
        fix = "-- List the standbys' slots in synchronized_standby_slots (PostgreSQL 17), or publish with relays."
        yield warned(_READ_BY_DEBEZIUM, fix)


def _standby_names_fix(database: CheckedDatabase, names: set[str]) -> str:
    """Return a fix that names each standby. `*` also matches logical replication clients, which cannot be promoted."""
    quoted = ['"' + name.replace('"', '""').replace("'", "''") + '"' for name in sorted(names) if name.strip("*")]
    if not quoted:
        return "-- Set application_name in each standby's primary_conninfo; list them in synchronous_standby_names."
    return database.setting_statement("synchronous_standby_names", f"'ANY 1 ({', '.join(quoted)})'")


# MySQL and MariaDB


def _check_mysql(database: CheckedDatabase) -> Iterator[Evidence]:
    readers, semisync, is_waiting, is_cluster = database.query_sessions(server.read_mysql_replication)
    described = ", ".join(readers[:_MAX_EXAMPLES])
    is_enabled = "ON" in (semisync.get("rpl_semi_sync_source_enabled"), semisync.get("rpl_semi_sync_master_enabled"))

    if is_enabled:
        risks = list(_find_semisync_risks(database, semisync))
        if not (is_waiting and readers):
            text = "semi-synchronous replication is enabled, but no replica confirms the commits"
            risks.append(warned(text, "-- Reconnect the replica, and enable semi-synchronous replication on it."))
        yield from risks or [passed(f"commits wait for a replica: {described}")]
    elif is_cluster:
        yield unknown("the server is a node of Galera or Group Replication, whose replication is not checked")
    elif not readers:
        yield passed(_NO_REPLICA)
    elif len(readers) == 1 and _uses_debezium(database):
        yield unknown(f"the binary log has one reader, {described}, which is probably the Debezium connector")
    else:
        yield warned(
            f"commits do not wait for any replica: {described}",
            f"-- Set up semi-synchronous replication as in docs/operations/poolers-and-failover.md; {_PRICE}.",
        )


def _find_semisync_risks(database: CheckedDatabase, semisync: Mapping[str, str]) -> Iterator[Evidence]:
    """Yield the ways in which an event can be published before a semi-synchronous replica has it.

    The settings' names contain "source" and "replica" from MySQL 8.0.26, and otherwise "master" and "slave".
    """
    for name, value in semisync.items():
        if name.endswith("_wait_point") and value != "AFTER_SYNC":
            text = f"{name} = {value}, so a relay can read a commit before a replica has it"
            yield warned(text, database.setting_statement(name, "AFTER_SYNC"))

        if name.endswith(("_source_timeout", "_master_timeout")) and int(value) < _MIN_SEMISYNC_TIMEOUT_MS:
            text = f"{name} = {value}, so commits stop waiting for a replica after {int(value) / 1000:g} s"
            yield warned(text, f"{database.setting_statement(name, _MAX_SEMISYNC_TIMEOUT_MS)} -- {_PRICE}")

        if name.endswith(("_wait_no_replica", "_wait_no_slave")) and value != "ON":
            text = f"{name} = {value}, so commits stop waiting when the replica disconnects"
            yield warned(text, f"{database.setting_statement(name, 'ON')} -- {_PRICE}")

    if _uses_debezium(database):
        yield warned(_READ_BY_DEBEZIUM, "-- Publish with relays, or run `pillarbox reconcile` after each failover.")
