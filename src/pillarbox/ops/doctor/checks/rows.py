"""The check of published rows and their triggers."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from sqlalchemy import Connection

from pillarbox.core.rows.builder import Builder
from pillarbox.core.rows.installation import find_missing_triggers, list_obsolete_triggers
from pillarbox.db.dialects import quote_name
from pillarbox.db.migrations.triggers import name_prefix
from pillarbox.db.naming import naming_of
from pillarbox.db.raw_sql import execute
from pillarbox.errors import StatementRejectedError
from pillarbox.ops.doctor.checks import check, failed, list_findings, passed, unknown, warned
from pillarbox.ops.doctor.context import CheckContext, NotApplicableError
from pillarbox.ops.doctor.report import Evidence
from pillarbox.ops.doctor.sql import server
from pillarbox.support.text.i18n import gettext
from pillarbox.support.text.wording import counted


@check(
    title=gettext("Published rows get their events"),
    why=gettext("Without its triggers and a relay that has your code, a copy of your rows becomes outdated."),
)
def published_rows(context: CheckContext) -> Iterator[Evidence]:
    """Report what `pillarbox status` finds about published models, and compare their triggers with the declarations.

    That comparison needs `--app` or `manage.py`. On MySQL, also check the triggers' definers.
    """
    status = context.read_status("publications")
    for builder in context.builders:
        yield from context.outbox.query(partial(_check_triggers, builder))

    if not status.facts.publications:
        if not context.builders:
            raise NotApplicableError("no model is published")
        return

    findings = list_findings(status, "triggers-missing", "rows-waiting", "rows-failing")
    for finding in findings:
        report = failed if finding.severity == "critical" else warned
        yield report(finding.title, "pillarbox status")
    if not findings:
        yield passed(f"a process builds {', '.join(each.name for each in status.facts.publications)}")

    if context.outbox.dialect == "mysql":
        yield from context.outbox.query(_check_definers, privilege="SELECT ON mysql.*")


def _check_triggers(builder: Builder, connection: Connection) -> list[Evidence]:
    install = "Run `manage.py migrate`, or `pillarbox --app MODULE:NAME init`."
    if error := find_missing_triggers(builder, connection):
        return [failed(error.message, install)]
    if obsolete := list_obsolete_triggers(builder, connection):
        return [failed(f"{builder.name} has {counted(len(obsolete), 'outdated trigger')}", install)]
    return [passed(f"{builder.name} lacks no trigger on an existing table")]


def _check_definers(connection: Connection) -> list[Evidence]:
    """A trigger runs as its definer. If that user is dropped, each write to the table fails."""
    sql = """
        SELECT DISTINCT definer, trigger_schema, definer = CURRENT_USER() FROM information_schema.triggers
        WHERE event_object_schema = DATABASE() AND LOCATE(?, trigger_name) = 1
    """
    evidence = []
    for definer, database, is_current in execute(connection, sql, name_prefix(naming_of(connection))).all():
        account = server.account_name(connection, definer)
        grant = f"GRANT SELECT, INSERT, TRIGGER ON {quote_name(connection, database)}.* TO {account};"
        uses_roles = is_current and not getattr(connection.dialect, "is_mariadb", False)
        try:
            privileges = server.read_privileges(connection, None if uses_roles else definer, ["pillarbox_marker"])
        except StatementRejectedError:
            text = f"the triggers' definer {account} does not exist, so writes to their tables fail"
            evidence.append(failed(text, f"CREATE USER {account} ACCOUNT LOCK; {grant}"))
            continue

        if {"INSERT", "TRIGGER"} <= privileges.by_table["pillarbox_marker"]:
            evidence.append(passed(f"the triggers' definer {account} can run them"))
        else:
            evidence.append(warned(f"the triggers' definer {account} may lack a privilege that they need", grant))

    return evidence or [unknown("this user sees no triggers", "Run the doctor as the user who migrates the database.")]
