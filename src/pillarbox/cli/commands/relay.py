"""`pillarbox relay`: publish committed events to the broker."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import nullcontext
from typing import Annotated, Any

from pillarbox.cli.command import OUTBOX_OPTIONS, CommandContext, Result, command
from pillarbox.cli.exit_codes import ExitCode
from pillarbox.cli.options import LOG_OPTIONS, RELAY_OPTIONS, option
from pillarbox.cli.until_empty import OUTAGE_TIMEOUT, Interval, Timeout, check_options, stop_after
from pillarbox.support.text.wording import counted


@command(*OUTBOX_OPTIONS, "broker", "tasks", *RELAY_OPTIONS, "http", *LOG_OPTIONS)
def relay(
    context: CommandContext,
    until_empty: Annotated[
        bool,
        option("--until-empty", "Stop when no events are ready. Exit with 1 if events remain or were dead-lettered."),
    ] = False,
    timeout: Timeout = None,
    interval: Interval = None,
) -> Result:
    """Publish committed events to the broker.

    While the broker is unavailable, events wait in the outbox, and the outage does not count as an attempt. Start more
    relays for more throughput. On SIGTERM or Ctrl-C, the relay finishes or releases the batch in flight and exits.
    """
    check_options(until_empty, timeout, interval)
    outboxes = context.settings_by_outbox()
    config = next(iter(outboxes.values()))  # The [relay] settings are the same for all outboxes.

    from pillarbox.cli.relay_group import RelayGroup, plan_relays
    from pillarbox.cli.signals import run_until_signaled
    from pillarbox.ops.telemetry.server import monitoring_routes, serve
    from pillarbox.support.config.loading import imports_user_code
    from pillarbox.support.listen_address import ListenAddress
    from pillarbox.support.process.memory_limit import tuned_memory_management

    address = ListenAddress.parse(config.http) if config.http else None
    relays = RelayGroup(plan_relays(outboxes, context.create_builders))
    outage_timeout = OUTAGE_TIMEOUT if until_empty and timeout is None else None
    http_server = serve(address, monitoring_routes(relays)) if address else nullcontext()
    runs_user_code = context.application is not None or any(map(imports_user_code, outboxes.values()))
    memory_tuning = nullcontext() if runs_user_code else tuned_memory_management()

    with memory_tuning, http_server, stop_after(timeout, relays.stop) as timed_out:

        def work() -> None:
            relays.run(until_empty=until_empty, outage_timeout=outage_timeout)
            if until_empty and not timed_out.is_set():
                relays.prune()
                timed_out.clear()  # A timeout during pruning is no failure, because the next run continues it.

        run_until_signaled(work, relays.stop, config.relay.shutdown_timeout)

    report = relays.report(count_remaining=until_empty)
    if timed_out.is_set():
        return Result(report, None, ExitCode.UNAVAILABLE, _explain_not_empty(report))
    if interval:
        relays.record_interval(interval)

    missing_broker = relays.explain_missing_broker() if until_empty and report["remaining"] else ""
    if missing_broker:
        return Result(report, None, ExitCode.UNAVAILABLE, f"Not empty: {missing_broker}.")
    if unbuilt := relays.explain_unbuilt():
        return Result(report, None, ExitCode.FAILED, f"Not empty: {unbuilt}.")
    if until_empty and (report["remaining"] or report.get("dead")):
        return Result(report, None, ExitCode.FAILED, _explain_not_empty(report))

    return Result(report, None)


def _explain_not_empty(report: Mapping[str, Any]) -> str:
    reasons = []
    if remaining := report["remaining"]:
        reasons.append(f"{counted(remaining, 'event is', 'events are')} left, see `pillarbox status`")
    if dead := report.get("dead"):
        reasons.append(f"{counted(dead, 'new dead letter')}, see `pillarbox failures list`")
    return f"Not empty: {'; '.join(reasons) or 'the relay timed out, see its log'}."
