"""Whether a commit waits for a replica."""

from __future__ import annotations

from pillarbox.db import modes
from pillarbox.doctor.check import Seen, check, hidden, passed, warned
from pillarbox.doctor.database import Database
from pillarbox.doctor.installation import Installation
from pillarbox.doctor.sql import rows, settings
from pillarbox.i18n import gettext


@check(
    "X-2",
    title=gettext("Commits survive a failover"),
    why=gettext("A replica that takes over without the last commits turns their events into ghosts."),
)
def replicas(at: Installation) -> Seen:
    at.outbox.needs_a_server()
    names, waits, application_names, has_wildcard = at.outbox.watch(settings.replication)
    if has_wildcard:
        yield warned(
            "synchronous_standby_names contains *, so a logical replication client such as Debezium can acknowledge"
            " commits in place of a standby",
            _name_standbys(at.outbox, application_names),
        )
    elif not names:
        yield passed("no replica is connected that could take over with less")
    elif waits:
        yield passed(f"commits wait for a replica: {', '.join(names[:5])}")
    elif at.outbox.kind == "mysql" and len(names) == 1 and at.outbox.read(rows.mode) != modes.POLLING:
        yield hidden(f"the log has one reader, {names[0]}: likely the one that sends events, and no replica")
    else:
        yield warned(
            f"commits wait for no reader of the log: {', '.join(names[:5])}", _synchronous(at.outbox, application_names)
        )


def _name_standbys(database: Database, application_names: tuple[str, ...]) -> str:
    """Never ``*``: it also matches logical replication clients, which cannot take over in a failover."""
    quoted = ['"' + name.replace('"', '""').replace("'", "''") + '"' for name in application_names if name.strip("*")]
    if not quoted:
        return "-- Set application_name in each standby's primary_conninfo; list them in synchronous_standby_names."
    return database.setting("synchronous_standby_names", f"'ANY 1 ({', '.join(quoted)})'")


def _synchronous(database: Database, application_names: tuple[str, ...]) -> str:
    if database.kind == "postgresql":
        fix = _name_standbys(database, application_names)
        return f"{fix} -- with synchronous_commit = on; commits then stop while no replica is there"
    side = "source" if database.server.server == "MySQL" and database.server.version >= (8, 0, 26) else "master"
    return f"{database.setting(f'rpl_semi_sync_{side}_enabled', 'ON')} -- with the semisync plugin on both sides"
