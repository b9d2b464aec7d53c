"""`pillarbox relay`: bring committed events to the broker until told to stop."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any

import typer

from pillarbox.cli.command import ONE_OUTBOX, Given, Result, command
from pillarbox.cli.exit_codes import ExitCode
from pillarbox.cli.options import LOG, RELAY, option, positive_seconds
from pillarbox.cli.output import counted


@command(*ONE_OUTBOX, "broker", *RELAY, *LOG)
def relay(
    given: Given,
    until_empty: Annotated[
        bool, option("--until-empty", "End when nothing is ready; exit 1 if something is left or died.")
    ] = False,
    timeout: Annotated[
        float | None,
        option(
            "--timeout SECONDS",
            "With --until-empty: give up then, exit 4 (default: after 60 s without the broker).",
            callback=positive_seconds,
        ),
    ] = None,
) -> Result:
    """Publish committed events. SIGTERM or Ctrl-C: the batch in flight is finished or given back, then it ends.

    A broker that is away is waited for; nothing is charged to the events. Start more relays to go faster.
    """
    if timeout is not None and not until_empty:
        raise typer.BadParameter("only together with --until-empty", param_hint="--timeout")
    config = given.load().config
    if given.outbox is not None:
        from pillarbox.config import alone

        config = alone(config, given.outbox)
    from pillarbox.cli.relays.group import RelayGroup, run_group
    from pillarbox.cli.relays.plan import RelayTask, planned_relays
    from pillarbox.telemetry.server import ListenAddress

    task = RelayTask(config, until_empty, timeout, database_given=given.database is not None)
    address = ListenAddress.parse(config.relay.http) if config.relay.http else None
    if config.relay.processes > 1:
        from pillarbox.cli.relays.supervisor import run_processes

        code, report = run_processes(task, address)
    else:
        code, report = run_group(RelayGroup(planned_relays(task)), task, address)
    note = not_empty(report) if until_empty and code is not ExitCode.OK else ""
    return Result(report, None, code, note)


def not_empty(report: Mapping[str, Any]) -> str:
    """Why a relay that was to run until all is sent ended with something left, from its counters.

    >>> not_empty({"left": 1, "dead": 2})
    'Not empty: 1 event is left, see `pillarbox status`; 2 events died, see `pillarbox dead list`.'
    """
    parts = []
    if left := report.get("left", 0):
        parts.append(f"{counted(left, 'event is', 'events are')} left, see `pillarbox status`")
    if dead := report.get("dead", 0):
        parts.append(f"{counted(dead, 'event')} died, see `pillarbox dead list`")
    return f"Not empty: {'; '.join(parts) or 'a relay did not end well, see its log'}."
