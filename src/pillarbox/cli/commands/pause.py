"""`pillarbox pause` and `resume`: stop and continue a consumer's handlers in all of its processes."""

from __future__ import annotations

import shlex
import time
from collections.abc import Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Annotated, Final

import typer

from pillarbox.cli.command import OUTBOX_OPTIONS, CommandContext, Result, command
from pillarbox.cli.exit_codes import ExitCode
from pillarbox.cli.options import By, Inboxes, Reason, option, positive_seconds
from pillarbox.cli.output import print_lines, wrap
from pillarbox.errors import ConfigError, DatabaseUnavailableError
from pillarbox.support.text.wording import adapt_commands, age

if TYPE_CHECKING:
    from pillarbox.core.inbox.heartbeats import Heartbeat
    from pillarbox.ops.queries.paused_consumers import PausedConsumer
    from pillarbox.ops.queries.systems import InboxAccess, Systems

_CHECK_SECONDS: Final = 0.25

ConsumerName = Annotated[str, typer.Argument(metavar="CONSUMER", help="A consumer that `status` shows.")]


@command(*OUTBOX_OPTIONS)
def pause(
    context: CommandContext,
    name: ConsumerName,
    reason: Reason,
    inbox: Inboxes = None,
    by: By = "",
    timeout: Annotated[
        float, option("--timeout SECONDS", "How long to wait for the processes.", callback=positive_seconds)
    ] = 60,
) -> Result:
    """Stop a consumer's handlers in all of its processes.

    Running handlers finish, and no other handler starts until `resume`, even after a restart. The processes stay ready
    and connected. `pillarbox runbook consumer-paused` lists the limits of a long pause.

    The exit code is 0 when every process has confirmed that it runs no handler. It is 1 if a process has not confirmed
    before the timeout, and 7 if a process has stopped responding in the last five minutes. The pause stays in both
    cases, and you can repeat the command to wait again.
    """
    from pillarbox.core.inbox import pauses
    from pillarbox.ops.search.wiring import open_systems

    with open_systems(context.settings_by_outbox(), inbox or ()) as systems:
        inboxes = _find_inboxes(systems, name)
        for database in inboxes:
            database.transactions.write(partial(pauses.begin, consumer=name, by=by, reason=reason))
        _require_all_databases(systems, f"{name!r} is paused in the other databases, but handlers may still run.")

        if not context.json:
            print_lines([f"The pause is stored. Waiting up to {timeout:g} s for the processes."], stderr=True)

        paused = _wait_for_processes(inboxes, name, timeout)

    if paused is None:
        message = f"Someone has resumed {name} in the meantime. The dashboard's audit log shows who."
        return Result({"name": name, "paused": False}, lambda: message, ExitCode.FAILED)

    data = {
        "name": name,
        "paused": True,
        "since": paused.oldest.since,
        "by": paused.oldest.by,
        "reason": paused.oldest.reason,
        "processes": len(paused.processes),
        "unconfirmed": [beat.instance for beat in paused.unconfirmed],
    }
    return Result(data, lambda: list(_render_pause(name, paused)), _choose_exit_code(paused))


@command(*OUTBOX_OPTIONS)
def resume(
    context: CommandContext,
    name: ConsumerName,
    reason: Annotated[str, option("--reason TEXT", "The reason, for the audit log.")] = "",
    inbox: Inboxes = None,
    by: By = "",
) -> Result:
    """Continue a consumer after `pause`.

    This does not end a pause that the application has started with `Consumer.pause()`. The exit code is 1 if the
    consumer was not paused.
    """
    from pillarbox.core.inbox import pauses
    from pillarbox.ops.search.wiring import open_systems

    with open_systems(context.settings_by_outbox(), inbox or ()) as systems:
        end_pause = partial(pauses.end, consumer=name, by=by, reason=reason)
        ended = [database.transactions.write(end_pause) for database in _find_inboxes(systems, name)]
        _require_all_databases(systems, f"{name!r} is resumed in the other databases.")

    if not any(ended):
        return Result({"name": name, "resumed": False}, lambda: f"{name} was not paused.", ExitCode.FAILED)

    return Result({"name": name, "resumed": True}, lambda: f"{name} is resumed. Its processes notice within seconds.")


def _find_inboxes(systems: Systems, name: str) -> list[InboxAccess]:
    """Return the databases in which the consumer has run or is paused. Raise an error if there is none."""
    from pillarbox.core.inbox import heartbeats
    from pillarbox.ops.queries.paused_consumers import read_pauses

    inboxes = []
    all_names = set[str]()
    for database in systems.inboxes:
        names = {beat.consumer for beat in database.transactions.read(heartbeats.read)}
        names |= {entry.consumer for entry in database.transactions.read(read_pauses)}
        all_names |= names
        if name in names:
            inboxes.append(database)

    if inboxes:
        return inboxes

    _require_all_databases(systems, f"The other databases have no consumer {name!r}, so nothing was changed.")
    fix = "If the consumer has its own database, add --inbox URL. Code that uses Inbox or @once cannot be paused."
    if all_names:
        fix = f"Choose from {', '.join(sorted(all_names))}. {fix}"

    raise ConfigError(f"There is no consumer {name!r}.", fix=fix)


def _require_all_databases(systems: Systems, outcome: str) -> None:
    """Raise an error if a database did not respond, because the consumer may also have processes there."""
    if not systems.unavailable:
        return

    problems = " ".join(f"Outbox {gap.system}: {gap.reason}" for gap in systems.unavailable)
    raise DatabaseUnavailableError(
        f"{problems} {outcome}",
        fix="Repeat the command when all databases respond, or select the consumer's database with --outbox NAME.",
    )


def _wait_for_processes(inboxes: Sequence[InboxAccess], name: str, timeout: float) -> PausedConsumer | None:
    """Wait until each process has confirmed the pause or has stopped responding. Return None if the pause has ended."""
    deadline = time.monotonic() + timeout
    while True:
        paused = _read_paused(inboxes, name)
        if paused is None or not _expects_confirmation(paused) or time.monotonic() >= deadline:
            return paused
        time.sleep(_CHECK_SECONDS)


def _read_paused(inboxes: Sequence[InboxAccess], name: str) -> PausedConsumer | None:
    from pillarbox.core.inbox import heartbeats
    from pillarbox.ops.queries.paused_consumers import group_pauses, read_pauses

    by_database = {}
    beats = {}  # By instance, because two URLs can lead to the same database.
    for database in inboxes:
        by_database[database.name] = database.transactions.read(read_pauses)
        for beat in database.transactions.read(partial(heartbeats.read, database=database.name, consumer=name)):
            beats[beat.instance] = beat

    return group_pauses(by_database, list(beats.values())).get(name)


def _expects_confirmation(paused: PausedConsumer) -> bool:
    from pillarbox.ops.queries.consumer_health import is_running

    return any(is_running(beat) for beat in paused.unconfirmed)


def _choose_exit_code(paused: PausedConsumer) -> ExitCode:
    if _expects_confirmation(paused):
        return ExitCode.FAILED
    return ExitCode.WARNED if paused.unconfirmed else ExitCode.OK


def _render_pause(name: str, paused: PausedConsumer) -> Iterator[str]:
    from pillarbox.ops.queries.paused_consumers import COSTLY_LIMITS

    if paused.unconfirmed:
        yield from wrap(f"{name} is paused, but handlers may still run. These processes have not confirmed the pause:")
        for beat in paused.unconfirmed:
            yield from wrap(f"{beat.instance} {_describe_unconfirmed(beat)}", "  - ")
        yield "Repeat the command to wait again."
    elif paused.processes:
        yield from wrap(f"{name} is paused. Every process has confirmed that its handlers have stopped.")
    else:
        yield from wrap(f"{name} is paused. No process has a recent heartbeat, and a new process starts paused.")

    oldest = paused.oldest
    yield f"  since   {oldest.since:%F %T} UTC"
    yield from wrap(f"{oldest.by}: {oldest.reason}", "  why     ")
    for limit in COSTLY_LIMITS:
        yield from wrap(adapt_commands(limit), "  limit   ")

    yield f"  resume  {adapt_commands(shlex.join(['pillarbox', 'resume', name]))}"
    yield f"  more    {adapt_commands('pillarbox runbook consumer-paused')}"


def _describe_unconfirmed(beat: Heartbeat) -> str:
    from pillarbox.ops.queries.consumer_health import is_running

    if not is_running(beat):
        return f"has sent no heartbeat for {age(beat.age)}. Make sure that it has ended, because it may only be frozen."
    if beat.report.handling:
        return f"has been handling {beat.report.handling} for {age(beat.report.handling_seconds)}."
    return f"sent its last heartbeat {age(beat.age)} ago."
