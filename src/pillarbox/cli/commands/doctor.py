"""`pillarbox doctor`: run the production readiness checks and print their report."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from pillarbox.cli.command import OUTBOX_OPTIONS, CommandContext, Result, command
from pillarbox.cli.exit_codes import ExitCode, error_to_json, exit_code
from pillarbox.cli.options import option, positive_seconds
from pillarbox.cli.outboxes import combine, map_outboxes, map_results, without_errors
from pillarbox.cli.output import console, wrap
from pillarbox.support.text.commands import adapt_commands
from pillarbox.support.text.masking import printable

if TYPE_CHECKING:
    from rich.text import Text

    from pillarbox.ops.doctor import Evidence, Report
    from pillarbox.ops.doctor import Result as CheckResult

RepeatedValues = list[str] | None  # The values of an option that can be given several times.

# The keys are the values of `Verdict`, from worst to best.
_VERDICT_STYLES: Final = {
    "fail": "bold red",
    "warn": "bold yellow",
    "unknown": "cyan",
    "pass": "green",
    "built_in": "green",
}
_PROBLEM_VERDICTS: Final = ("fail", "warn")
_SUCCESS_VERDICTS: Final = ("pass", "built_in")
_LABEL_WIDTH: Final = len("not checked  ")


@command(*OUTBOX_OPTIONS, "broker", "tasks")
def doctor(
    context: CommandContext,
    show_all: Annotated[bool, option("--all", "Print every check, not only the problems.")] = False,
    only: Annotated[RepeatedValues, option("--only CHECK", "Run and print only this check. Repeatable.")] = None,
    inbox: Annotated[str | None, option("--inbox URL", "The consumers' database (default: the outbox's).")] = None,
    inbox_days: Annotated[
        int, option("--inbox-days N", "How many days you keep inbox records.", min=1, max=36_600)
    ] = 30,
    destination: Annotated[
        RepeatedValues,
        option("--destination NAME", "A topic or exchange to check (default: those of the newest events)."),
    ] = None,
    table: Annotated[
        RepeatedValues, option("--table TYPE=TABLE", "PostgreSQL: the table of an aggregate type.")
    ] = None,
    binlog_from: Annotated[
        str | None, option("--binlog-from FILE:POSITION", "MySQL: read the binary log from this position.")
    ] = None,
    role: Annotated[
        RepeatedValues, option("--role ROLE=USER", "A user of the role writer, relay, consumer, reader or operator.")
    ] = None,
    prometheus: Annotated[str | None, option("--prometheus URL", "Check this server for metrics and alerts.")] = None,
    lab_report: Annotated[Path | None, option("--lab-report DIR", "The directory of your last `lab run`.")] = None,
    slow_threshold: Annotated[
        float,
        option("--slow-threshold SECONDS", "Warn about transactions older than this.", callback=positive_seconds),
    ] = 5.0,
    timeout: Annotated[
        float, option("--timeout SECONDS", "Stop sending requests after this long.", callback=positive_seconds)
    ] = 60.0,
) -> Result:
    """Check that the setup is ready for production.

    The checks only read from the servers, and each problem is shown with its fix. The exit code is 1 if a check fails;
    otherwise 4, 5 or 6 if a server could not be read; otherwise 7 if there is a warning.
    """
    from pillarbox.ops.doctor import Options, examine

    options = Options(
        only=only or (),
        inbox=inbox,
        inbox_retention=inbox_days * 86_400,
        destinations=destination or (),
        tables=_parse_pairs(table, "--table"),
        binlog_from=binlog_from,
        roles=_parse_pairs(role, "--role"),
        prometheus=prometheus,
        lab_report=lab_report,
        slow_threshold=slow_threshold,
        timeout=timeout,
    )

    outboxes = context.settings_by_outbox()
    reports = map_outboxes(outboxes, lambda config: examine(config, options, builders=context.create_builders(config)))

    show_all = show_all or bool(only)
    results = map_results(reports, lambda report: _to_result(report, show_all))
    if len(outboxes) > 1:
        return combine(results)

    (report,) = without_errors(reports).values()
    if not context.json:
        # The prose is already wrapped. Rich must not wrap the suggested commands, so that they can be copied.
        console().print(*_render_report(report, show_all), sep="\n", soft_wrap=True)

    return combine(results)._replace(render=None)


def _to_result(report: Report, show_all: bool) -> Result:
    data = asdict(report) | {"errors": list(map(error_to_json, report.errors))}
    return Result(data, lambda: [line.plain for line in _render_report(report, show_all)], _exit_code(report))


def _parse_pairs(values: RepeatedValues, option_name: str) -> dict[str, str]:
    pairs: dict[str, str] = {}
    for pair in values or ():
        name, _, value = pair.partition("=")
        if not name or not value or name in pairs:
            raise typer.BadParameter(f"{pair!r}: expected NAME=VALUE, with each name only once", param_hint=option_name)
        pairs[name] = value
    return pairs


def _exit_code(report: Report) -> ExitCode:
    verdicts = {result.verdict for result in report.results}
    if "fail" in verdicts:
        return ExitCode.FAILED
    if report.errors:
        return exit_code(report.errors[0])
    return ExitCode.WARNED if "warn" in verdicts else ExitCode.OK


def _render_report(report: Report, show_all: bool) -> Iterator[Text]:
    """Render the worst results last, so that they are still on the screen when the command ends."""
    from rich.text import Text

    from pillarbox.ops.doctor import Verdict

    if show_all:
        yield from _render_scope(report)

    # An error that affects several checks is printed only once, after all results.
    errors = {f"[{error.code}] {error.message}": error for error in report.errors}
    for verdict in reversed(Verdict):
        for result in report.with_verdict(verdict):
            evidence = [item for item in result.evidence if item.text not in errors]
            if not show_all:
                evidence = [item for item in evidence if item.verdict in _PROBLEM_VERDICTS]

            # The evidence is sorted worst first. If no remaining item has the result's verdict, then the verdict came
            # from one of `errors`, and the result is listed under that error instead.
            if evidence and evidence[0].verdict is verdict:
                yield from _render_result(result, evidence)
                if verdict not in _SUCCESS_VERDICTS:
                    yield Text()

    for text, error in errors.items():
        affected = []
        for result in report.results:
            if any(item.text == text for item in result.evidence):
                affected.append(result.name)

        yield from _labeled_prose("ERROR", text, "bold red")
        yield from _labeled_prose("not checked", ", ".join(affected))
        yield from _labeled_prose("fix", adapt_commands(error.fix))
        yield Text()

    totals = []
    for verdict in Verdict:
        count = len(report.with_verdict(verdict))
        style = _VERDICT_STYLES[verdict] if count else ""
        totals.append(Text(f"{count} {_label(verdict)}", style))

    ending = f" ({report.seconds:.1f} s)."
    if errors:
        ending += " The report is partial."
    yield Text(", ").join(totals).append(ending)

    if not show_all:
        yield Text("Add --all to see every check, and what the unknown ones need.", "dim")


def _render_scope(report: Report) -> Iterator[Text]:
    from rich.text import Text

    yield from _labeled_prose("database", report.database)
    yield from _labeled_prose("broker", report.broker or "-")
    for reason in dict.fromkeys(skipped.reason for skipped in report.skipped):
        names = ", ".join(skipped.name for skipped in report.skipped if skipped.reason == reason)
        yield from _labeled_prose("skipped", f"{names}: {reason}")
    yield Text()


def _render_result(result: CheckResult, evidence: list[Evidence]) -> Iterator[Text]:
    from rich.text import Text

    verdict = result.verdict
    label = verdict.upper() if verdict in _PROBLEM_VERDICTS else _label(verdict)
    for line in _labeled_prose(label, f"{result.name}: {result.title}", _VERDICT_STYLES[verdict]):
        line.stylize("bold", _LABEL_WIDTH)
        yield line

    for item in evidence:
        is_problem = item.verdict in _PROBLEM_VERDICTS
        if verdict in _SUCCESS_VERDICTS:
            yield from map(Text, wrap(printable(item.text), " " * (_LABEL_WIDTH + 2)))
        elif is_problem:
            yield from _labeled_prose("found", item.text)
        elif item.verdict in _SUCCESS_VERDICTS:
            yield from _labeled_prose("ok", item.text)
        else:
            yield from _labeled_prose("not checked", item.text)

        label = "fix" if is_problem else "to check"
        for fix in item.fix.splitlines():
            if fix[:1].isupper() and fix.endswith("."):  # A sentence. Other fixes are commands or SQL.
                yield from _labeled_prose(label, adapt_commands(fix))
            else:
                yield _labeled_line(label, adapt_commands(fix))
            label = ""  # Only the first line has a label.

    if verdict in _PROBLEM_VERDICTS:
        yield from _labeled_prose("why", result.why)


def _label(verdict: str) -> str:
    return verdict.replace("_", " ")


def _labeled_line(label: str, text: str, style: str = "dim") -> Text:
    from rich.text import Text

    return Text.assemble((f"{label}  ".rjust(_LABEL_WIDTH), style), printable(text))


def _labeled_prose(label: str, prose: str, style: str = "dim") -> Iterator[Text]:
    for line in wrap(prose, " " * _LABEL_WIDTH):
        yield _labeled_line(label, line[_LABEL_WIDTH:], style)
        label = ""  # Only the first line has a label.
