"""`pillarbox dashboard` and `pillarbox metrics`: HTTP servers for monitoring an outbox."""

from __future__ import annotations

import json
import threading
from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, cast

from pillarbox.cli.command import OUTBOX_OPTIONS, CommandContext, command
from pillarbox.cli.options import LOG_OPTIONS, By, Inboxes, option, positive_seconds
from pillarbox.support.process.concurrency import map_concurrently, require_all
from pillarbox.support.text.logs import get_logger

if TYPE_CHECKING:
    from pillarbox.ops.telemetry.backlog import BacklogCache, BacklogReading
    from pillarbox.ops.telemetry.metrics import RelaySnapshot

log = get_logger("pillarbox.telemetry")


@command(*OUTBOX_OPTIONS, "broker", *LOG_OPTIONS)
def dashboard(
    context: CommandContext,
    http: Annotated[str, option("--http HOST:PORT", "Loopback address to listen on.")] = "127.0.0.1:9470",
    inbox: Inboxes = None,
    read_only: Annotated[bool, option("--read-only", "Disable all actions, such as replaying dead letters.")] = False,
    payloads: Annotated[
        str, option("--payloads WHO", "Who can see payloads: nobody, operators or everybody.")
    ] = "operators",
    mask: Annotated[
        list[str] | None, option("--mask NAME", "Also hide payload fields whose name contains this text. Repeatable.")
    ] = None,
    trace_url: Annotated[
        str | None, option("--trace-url URL", "Trace viewer URL with a {trace_id} placeholder.")
    ] = None,
    session_timeout: Annotated[
        float, option("--session-timeout SECONDS", "How long a browser stays logged in.", callback=positive_seconds)
    ] = 28_800,
    by: By = "",
) -> None:
    """Serve the web dashboard.

    The command prints a login URL that can be used once.
    """
    from pillarbox.cli.signals import run_until_signaled
    from pillarbox.ops.dashboard import DashboardOptions, User
    from pillarbox.ops.dashboard.standalone import serving
    from pillarbox.support.listen_address import ListenAddress

    def print_login_url(url: str) -> None:
        if context.json:
            print(json.dumps({"url": url}), flush=True)
        else:
            print(f"Open this one-time login URL: {url}", flush=True)

    title = context.outbox or "Pillarbox"
    stopping = threading.Event()
    options = DashboardOptions(
        name=title, inboxes=inbox or (), mask=mask or (), payloads=cast("Any", payloads), trace_url=trace_url
    )
    user = User(by, "viewer" if read_only else "operator")

    with serving(
        context.settings_by_outbox(),
        options,
        user,
        ListenAddress.parse(http),
        announce=print_login_url,
        session_seconds=session_timeout,
        configured=context.configured_outboxes(),
    ):
        run_until_signaled(stopping.wait, stopping.set, timeout=5.0)


@command(*OUTBOX_OPTIONS, "broker", *LOG_OPTIONS)
def metrics(
    context: CommandContext,
    http: Annotated[
        str, option("--http HOST:PORT", "Serve /metrics, /ready and /health on this address.")
    ] = "127.0.0.1:9465",
    inbox: Inboxes = None,
) -> None:
    """Export outbox metrics for Prometheus.

    The metrics describe the backlog, the consumers' lag and any detected problems. They are available even while no
    relay is running. The command only reads from the database and the broker.
    """
    from pillarbox.cli.signals import run_until_signaled
    from pillarbox.ops.status.wiring import collect_backlog
    from pillarbox.ops.telemetry.backlog import BacklogCache
    from pillarbox.ops.telemetry.server import monitoring_routes, serve
    from pillarbox.support.listen_address import ListenAddress

    outboxes = context.settings_by_outbox()
    queries = {name: partial(collect_backlog, settings, inbox or ()) for name, settings in outboxes.items()}
    # Run each query once now, so that a permanent error, such as a wrong setting, stops the command.
    require_all(map_concurrently(lambda query: query(), queries))

    exporter = _Exporter({name: BacklogCache(query) for name, query in queries.items()})
    with serve(ListenAddress.parse(http), monitoring_routes(exporter)):
        run_until_signaled(exporter.run, exporter.stopping.set, timeout=5.0)


class _Exporter:
    """Refreshes the backlog metrics between scrapes. Logs when a finding appears or disappears."""

    def __init__(self, caches: Mapping[str, BacklogCache]) -> None:
        self._caches = caches
        self.stopping = threading.Event()

    def snapshots(self) -> Sequence[RelaySnapshot]:
        """Return an empty sequence, because this process does not run a relay."""
        return ()

    def backlogs(self, *, wait: bool = True) -> Mapping[str, BacklogReading]:
        return {name: cache.latest(wait=wait) for name, cache in self._caches.items()}

    def run(self) -> None:
        previous_titles: dict[tuple[str, str], str] = {}  # (outbox name, the finding's cause) -> the finding's title
        while not self.stopping.wait(0.5):
            current_titles = {
                (outbox, finding.cause): finding.title
                for outbox, reading in self.backlogs().items()
                for finding in reading.findings
            }

            for outbox, cause in current_titles.keys() - previous_titles.keys():
                log.warning("outbox %s: %s: %s", outbox, cause, current_titles[outbox, cause])
            for outbox, cause in previous_titles.keys() - current_titles.keys():
                log.info("outbox %s: %s is resolved", outbox, cause)

            previous_titles = current_titles
