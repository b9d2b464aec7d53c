"""`pillarbox web`: the page, for who can read this terminal."""

from __future__ import annotations

import json
import threading
from typing import Annotated, Any, cast

from pillarbox.cli.command import ONE_OUTBOX, Given, command
from pillarbox.cli.options import LOG, By, Inboxes, option, positive_seconds

Several = list[str] | None


@command(*ONE_OUTBOX, "broker", *LOG)
def web(
    given: Given,
    http: Annotated[str, option("--http HOST:PORT", "Where to listen, on this machine.")] = "127.0.0.1:9470",
    inbox: Inboxes = None,
    metrics: Annotated[Several, option("--metrics URL", "A consumer's /metrics; repeat it for more.")] = None,
    viewer: Annotated[bool, option("--viewer", "Only look: offer no actions.")] = False,
    payloads: Annotated[str, option("--payloads WHO", "Who sees them: nobody, operators, everybody.")] = "operators",
    mask: Annotated[Several, option("--mask NAME", "Hide fields with this in their name, too; repeatable.")] = None,
    trace_url: Annotated[str | None, option("--trace-url URL", "Where traces are shown, with {trace_id}.")] = None,
    session: Annotated[
        float, option("--session SECONDS", "How long a browser stays logged in.", callback=positive_seconds)
    ] = 28_800,
    by: By = "",
) -> None:
    """Serve the page: what is wrong, since when, why, and what to do. Prints an address that works once."""
    from pillarbox.cli.signals import run_until_signalled
    from pillarbox.dashboard import DashboardOptions, User
    from pillarbox.dashboard.standalone import serving
    from pillarbox.telemetry.server import ListenAddress

    def announce(url: str) -> None:
        print(json.dumps({"url": url}) if given.json else f"This address lets one browser in: {url}", flush=True)

    def wait() -> None:
        stop.wait()

    name, stop = given.outbox or "Pillarbox", threading.Event()
    options = DashboardOptions(name, inbox or (), metrics or (), mask or (), cast("Any", payloads), trace_url)
    user = User(by, "viewer" if viewer else "operator")
    with serving(given.settings(), options, user, ListenAddress.parse(http), announce, session):
        run_until_signalled(wait, stop.set, 5.0)
