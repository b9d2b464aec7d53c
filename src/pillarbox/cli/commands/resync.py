"""`pillarbox resync` and `unpublish`: check and repair published rows, and remove a publication."""

from __future__ import annotations

import threading
import time
from contextlib import ExitStack
from typing import TYPE_CHECKING, Annotated, Final

import typer

from pillarbox.cli.command import OUTBOX_OPTIONS, CommandContext, Result, command, confirm, reject_options
from pillarbox.cli.exit_codes import ExitCode
from pillarbox.cli.options import Yes, option
from pillarbox.cli.outboxes import is_consuming_service, run_on_outboxes
from pillarbox.cli.output import print_lines
from pillarbox.errors import ConfigError
from pillarbox.support.text.wording import counted

if TYPE_CHECKING:
    from pillarbox.core.rows.builder import Builder
    from pillarbox.support.config import Config

_SECONDS_BETWEEN_LINES: Final = 2
_COUNTS: Final = ("compared", "changed", "deleted", "failed")


@command(*OUTBOX_OPTIONS)
def resync(
    context: CommandContext,
    name: Annotated[
        str | None, typer.Argument(metavar="NAME", help="A publication, such as shop.product (default: all).")
    ] = None,
    dry_run: Annotated[
        bool, option("--dry-run", "Only count the differences, and exit with 1 if there are any.")
    ] = False,
    force: Annotated[bool, option("--all", "Also publish unchanged rows, for example for a new consumer.")] = False,
    follow: Annotated[
        bool, option("--follow", "Keep building events as a relay does, until stopped. Use this with Debezium.")
    ] = False,
) -> Result:
    """Publish the rows that differ from their last events.

    This finds changed rows and deletions that no trigger has seen. It needs your code, so use --app or manage.py. It
    works in paced batches while the application runs, and is safe to interrupt and to repeat. Relays do the same after
    each migration and once a day. The exit code is 1 if a row's event cannot be built.
    """
    if follow:
        reject_options({"NAME": name, "--dry-run": dry_run, "--all": force}, "cannot be used with --follow")

    outboxes = context.settings_by_outbox().values()
    found = [(config, context.create_builders(config)) for config in outboxes]
    names = sorted({builder.name for _, builders in found for builder in builders})
    if not names or name not in (None, *names):
        raise ConfigError(
            f"There is no publication named {name!r}." if names else "No published model was found.",
            fix=f"Choose from {', '.join(names)}." if names else "Call publish(), and use --app or manage.py.",
        )

    if follow:
        _follow(found)
        return Result({}, None)

    def resync_outbox(config: Config) -> Result:
        builders = [builder for builder in context.create_builders(config) if name in (None, builder.name)]
        for builder in builders:
            _check(builder, force=force, dry_run=dry_run, show_progress=not context.json)

        counts = {builder.name: {kind: builder.counts[kind] for kind in _COUNTS} for builder in builders}
        negative = _COUNTS[1:] if dry_run else ("failed",)
        has_failed = any(builder.counts[kind] for builder in builders for kind in negative)
        lines = [_summarize(builder, dry_run=dry_run) for builder in builders]
        data = {"dry_run": dry_run, "publications": counts}
        return Result(data, lambda: lines, ExitCode.FAILED if has_failed else ExitCode.OK)

    return run_on_outboxes(context, resync_outbox)


def _check(builder: Builder, *, force: bool, dry_run: bool, show_progress: bool) -> None:
    from pillarbox.core.rows.background import PAUSE_FACTOR
    from pillarbox.core.rows.installation import require_triggers

    started_at = printed_at = time.monotonic()
    try:
        require_triggers(builder)
        for _ in builder.check(force=force, dry_run=dry_run):
            time.sleep(PAUSE_FACTOR * (time.monotonic() - started_at))
            started_at = time.monotonic()
            if show_progress and started_at - printed_at >= _SECONDS_BETWEEN_LINES:
                printed_at = started_at
                print_lines([_summarize(builder, dry_run=dry_run)], stderr=True)
    finally:
        builder.database.disconnect()


def _summarize(builder: Builder, *, dry_run: bool) -> str:
    counts = builder.counts
    differences = f"{counted(counts['changed'], 'row')} and {counted(counts['deleted'], 'deletion')}"
    line = f"{builder.name}: compared {counted(counts['compared'], 'row')}"
    line += f", and {'would publish' if dry_run else 'published'} {differences}."
    if builder.last_failure is not None:
        line += f" {counted(counts['failed'], 'row')} failed, such as {builder.last_failure[0]}."
    return line


def _follow(outboxes: list[tuple[Config, list[Builder]]]) -> None:
    from pillarbox.cli.signals import run_until_signaled
    from pillarbox.wiring.relays import create_row_builder, new_relay_id

    stopping = threading.Event()

    def work() -> None:
        with ExitStack() as stack:
            for config, builders in outboxes:
                if row_builder := create_row_builder(config, new_relay_id(), builders):
                    stack.enter_context(row_builder.running())
            stopping.wait()

    run_until_signaled(work, stopping.set, outboxes[0][0].relay.shutdown_timeout)


@command(*OUTBOX_OPTIONS)
def unpublish(
    context: CommandContext,
    name: Annotated[str, typer.Argument(metavar="NAME", help="The publication, such as shop.product.")],
    yes: Yes = False,
) -> Result:
    """Remove a published model's triggers and ledger.

    First deploy the code without its declaration. Changes that have no event yet are discarded, and the copies are left
    as they are.
    """
    from pillarbox.core.rows.installation import remove_publication
    from pillarbox.db.migrations.install import MIGRATION_TIMEOUTS
    from pillarbox.db.naming import naming_of
    from pillarbox.wiring.databases import open_checked_engine

    if any(
        builder.name == name
        for each in context.settings_by_outbox().values()
        for builder in context.create_builders(each)
    ):
        raise ConfigError(f"The application still publishes {name}.", fix="Remove its declaration, and deploy that.")
    if not yes:
        confirm(context, f"Stop recording the changes of {name}?", "this discards its markers; pass --yes to confirm")

    def remove(config: Config) -> Result:
        if is_consuming_service(config, context.configured_outboxes()):
            return Result({"name": name}, lambda: "This database has only an inbox.", ExitCode.FAILED, empty=True)

        with open_checked_engine(config, timeouts=MIGRATION_TIMEOUTS) as engine:
            count = remove_publication(engine.begin, naming_of(engine), name)

        if count is None:
            return Result({"name": name}, None, ExitCode.FAILED, f"There is no publication named {name!r}.", empty=True)
        return Result({"name": name, "triggers": count}, lambda: f"Removed {name} and its {counted(count, 'trigger')}.")

    return run_on_outboxes(context, remove)
