"""`pillarbox doctor`: the checklist of an outbox in production, with evidence from the servers."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from pillarbox.cli.command import OUTBOX_OPTIONS, CommandContext, Result, command
from pillarbox.cli.exit_codes import ExitCode, exit_code
from pillarbox.cli.options import option, positive_seconds
from pillarbox.cli.output import console

if TYPE_CHECKING:
    from pillarbox.doctor import Report

Several = list[str] | None


@command(*OUTBOX_OPTIONS, "broker")
def doctor(
    context: CommandContext,
    only: Annotated[Several, option("--only CHECK", "Only this check, by name or number; may be given again.")] = None,
    inbox: Annotated[str | None, option("--inbox URL", "The consumers' database, if not the outbox's.")] = None,
    inbox_days: Annotated[
        int, option("--inbox-days N", "How long you keep the inbox's marks.", min=1, max=36_600)
    ] = 30,
    destination: Annotated[Several, option("--destination NAME", "Instead of those of the newest events.")] = None,
    table: Annotated[Several, option("--table TYPE=TABLE", "PostgreSQL: the table of an aggregate type.")] = None,
    binlog_from: Annotated[str | None, option("--binlog-from FILE:POSITION", "MySQL: read its log from here.")] = None,
    role: Annotated[Several, option("--role ROLE=USER", "The user who is writer, relay, consumer or reader.")] = None,
    prometheus: Annotated[str | None, option("--prometheus URL", "Where to look for metrics and alerts.")] = None,
    lab_report: Annotated[Path | None, option("--lab-report DIR", "The folder of your last `lab run`.")] = None,
    slow: Annotated[
        float, option("--slow SECONDS", "Too long for a transaction, or a wait.", callback=positive_seconds)
    ] = 5.0,
    deadline: Annotated[
        float, option("--timeout SECONDS", "Ask no server after this time.", callback=positive_seconds)
    ] = 60.0,
) -> Result:
    """Check that the setup is ready for production.

    Exit 1 when a check fails; else 4, 5 or 6 when a server did not answer; else 7 when a check warns.
    """
    from pillarbox.cli.doctor_view import for_people
    from pillarbox.doctor import Options, examine

    options = Options(
        only=only or (),
        inbox=inbox,
        inbox_keep=inbox_days * 86_400,
        destinations=destination or (),
        tables=_pairs(table, "--table"),
        binlog_from=binlog_from,
        roles=_pairs(role, "--role"),
        prometheus=prometheus,
        lab_report=lab_report,
        slow=slow,
        deadline=deadline,
    )
    report = examine(context.settings(), options)
    if not context.json:
        console().print(for_people(report), soft_wrap=True)  # a command that Rich has wrapped cannot be pasted
    return Result(_plain(report), None, _exit_code(report))


def _pairs(given: Several, name: str) -> dict[str, str]:
    found: dict[str, str] = {}
    for one in given or ():
        key, _, value = one.partition("=")
        if not key or not value or key in found:
            raise typer.BadParameter(f"{one!r}: write NAME=VALUE, and each name once", param_hint=name)
        found[key] = value
    return found


def _exit_code(report: Report) -> ExitCode:
    from pillarbox.doctor import Verdict

    if report.having(Verdict.FAIL):
        return ExitCode.FAILED
    if report.unanswered:
        return exit_code(report.unanswered[0])
    return ExitCode.WARNED if report.having(Verdict.WARN) else ExitCode.OK


def _plain(report: Report) -> dict[str, object]:
    errors = [{"code": one.code, "message": one.message, "fix": one.how_to_fix} for one in report.unanswered]
    return asdict(report) | {"unanswered": errors}
