"""Run a command on all selected outboxes, and combine the results.

A command supplies a function that works on one outbox. If only one outbox is selected, that function is called directly
and its result or error is passed on unchanged.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final, TypeVar

from pillarbox.cli.command import CommandContext, Result, confirm
from pillarbox.cli.exit_codes import ExitCode, error_to_json, exit_code, render_error
from pillarbox.cli.output import print_lines
from pillarbox.errors import FailureNotFoundError, PillarboxError
from pillarbox.support.process.concurrency import map_concurrently

if TYPE_CHECKING:
    from pillarbox.db.connections.credentials import Database
    from pillarbox.ops.repair.wiring import FailureDatabases
    from pillarbox.support.config import Config

P = TypeVar("P")
T = TypeVar("T")

# An outbox that could not be used at all is worse than an outbox with a negative result.
_CODES_WORST_FIRST: Final = (
    ExitCode.CONFIG,
    ExitCode.REFUSED,
    ExitCode.TABLES,
    ExitCode.UNAVAILABLE,
    ExitCode.USAGE,
    ExitCode.FAILED,
    ExitCode.WARNED,
    ExitCode.OK,
)


def select_failures(context: CommandContext, consumer: str | None) -> dict[str, FailureDatabases]:
    """Return the selected outboxes, with the inboxes from `--inbox` and those of the application's consumers."""
    from pillarbox.ops.repair.wiring import assign_inboxes
    from pillarbox.support.config import Config
    from pillarbox.support.config.models import DEFAULT_OUTBOX

    outboxes = context.settings_by_outbox()
    inboxes = list_separate_inboxes(context, consumer)

    # With several outboxes, other processes of the application may run the same consumer in the other databases.
    knows_all_inboxes = context.values["inbox"] or (inboxes and len(outboxes) == 1)
    if consumer is not None and knows_all_inboxes:  # The outbox is not needed, and may be unavailable.
        outboxes = {DEFAULT_OUTBOX: Config()}

    return assign_inboxes(outboxes, inboxes)


def list_separate_inboxes(context: CommandContext, consumer: str | None) -> list[Database]:
    """Return the databases from `--inbox`, and those of the application's consumers unless an outbox is selected."""
    inboxes = list(context.values["inbox"] or ())
    if context.application and context.database is None and context.outbox is None:
        for name, defined in context.application.consumers().items():
            if consumer in (None, name):
                inboxes.append(defined._runtime.database_for_probe())

    return inboxes


def map_failures(
    databases: Mapping[str, FailureDatabases], work: Callable[[FailureDatabases], T]
) -> dict[str, T | PillarboxError]:
    """Like `map_outboxes`. Omit the outboxes that lack the selected event or consumer, unless all of them lack it."""
    outcomes = _map_responding(databases, lambda selected: selected.config, work)
    relevant = {name: outcome for name, outcome in outcomes.items() if not isinstance(outcome, FailureNotFoundError)}
    return relevant or outcomes


def run_on_outboxes(context: CommandContext, work: Callable[[Config], Result]) -> Result:
    """Call `work` for each selected outbox, and return the combined result."""
    return combine(map_outboxes(context.settings_by_outbox(), work))


def map_outboxes(outboxes: Mapping[str, Config], work: Callable[[Config], T]) -> dict[str, T | PillarboxError]:
    """Call `work` for each outbox whose database responds. Return each outbox's result or error."""
    return _map_responding(outboxes, lambda config: config, work)


def _map_responding(
    outboxes: Mapping[str, P], get_config: Callable[[P], Config], work: Callable[[P], T]
) -> dict[str, T | PillarboxError]:
    from pillarbox.wiring.databases import check_database_responds

    def check_and_work(outbox: P) -> T:
        check_database_responds(get_config(outbox))
        return work(outbox)

    if len(outboxes) == 1:
        return {name: work(outbox) for name, outbox in outboxes.items()}

    return map_concurrently(check_and_work, outboxes)


def is_consuming_service(config: Config, configured: Mapping[str, Config]) -> bool:
    """Return True for one of several databases that has only an inbox. A single such database is the wrong one."""
    from pillarbox.db.inspection import is_inbox_only
    from pillarbox.wiring.databases import open_installation

    if len(configured) == 1:
        return False
    with open_installation(config) as transactions:
        return transactions.read(is_inbox_only)


def without_errors(outcomes: Mapping[str, T | PillarboxError]) -> dict[str, T]:
    return {name: outcome for name, outcome in outcomes.items() if not isinstance(outcome, PillarboxError)}


def map_results(outcomes: Mapping[str, P | PillarboxError], convert: Callable[[P], T]) -> dict[str, T | PillarboxError]:
    """Convert each outbox's result, and keep the errors."""
    return {name: each if isinstance(each, PillarboxError) else convert(each) for name, each in outcomes.items()}


def confirm_once(
    context: CommandContext, counts: Mapping[str, int | PillarboxError], question: str, usage_error: str
) -> None:
    """Show how many items would change in each outbox and which outboxes are left out, and then call `confirm`."""
    if len(counts) > 1 and not context.json:
        lines = []
        for name, count in counts.items():
            if isinstance(count, PillarboxError):
                lines.append(f"{name}: left out: {count}")
            elif count:
                lines.append(f"{name}: {count:,}")
        print_lines(lines, stderr=True)

    confirm(context, question, usage_error)


def apply_plans(plans: Mapping[str, P | PillarboxError], apply: Callable[[P], Result]) -> Result:
    """Finish a command that has two steps: call `apply` with each result of `map_outboxes`, and combine the results."""
    if len(plans) == 1:  # The error of a single outbox is raised, not collected.
        return combine(map_results(plans, apply))

    results = map_concurrently(apply, without_errors(plans))
    return combine({name: plan if isinstance(plan, PillarboxError) else results[name] for name, plan in plans.items()})


def combine(outcomes: Mapping[str, Result | PillarboxError]) -> Result:
    """List the outboxes worst first, and use the exit code of the worst. Outboxes that rank the same keep their order.

    An empty result counts as a success if another outbox has a result that is not empty.
    """
    results = {name: _to_result(outcome) for name, outcome in outcomes.items()}
    if len(results) == 1:
        (only_result,) = results.values()
        return only_result

    if not all(result.empty for result in results.values()):
        results |= {name: result._replace(code=ExitCode.OK) for name, result in results.items() if result.empty}

    def rank(item: tuple[str, Result]) -> tuple[int, bool]:
        _name, result = item
        return _CODES_WORST_FIRST.index(result.code), result.empty

    results = dict(sorted(results.items(), key=rank))

    entries = []
    notes: list[str] = []
    for name, result in results.items():
        entry: dict[str, object] = {"outbox": name, "exit_code": result.code, "result": None, "error": None}
        if isinstance(outcomes[name], PillarboxError):
            entry["error"] = result.data
        else:
            entry["result"] = result.data
        entries.append(entry)
        notes += [line for line in _as_list(result.note) if line]

    worst = next(iter(results.values()))
    unique_notes = list(dict.fromkeys(notes))
    return Result({"outboxes": entries}, lambda: _render_sections(results), worst.code, unique_notes)


def _to_result(outcome: Result | PillarboxError) -> Result:
    if not isinstance(outcome, PillarboxError):
        return outcome
    return Result(error_to_json(outcome), lambda: render_error(outcome), exit_code(outcome))


def _render_sections(results: Mapping[str, Result]) -> list[object]:
    """Render one section for each outbox. Outboxes with identical text share a section."""
    sections: dict[tuple[object, ...], list[str]] = {}
    for name, result in results.items():
        output = tuple(_as_list(result.render_text()))
        sections.setdefault(output, []).append(name)

    parts: list[object] = []
    for output, names in sections.items():
        if parts:
            parts.append("")
        parts += [f"== {', '.join(names)} ==", *output]

    return parts


def _as_list(value: T | list[T]) -> list[T]:
    return value if isinstance(value, list) else [value]
