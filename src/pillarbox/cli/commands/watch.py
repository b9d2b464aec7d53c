"""`pillarbox watch`: the outbox's figures and findings for Prometheus, whether or not a relay lives."""

from __future__ import annotations

import threading
from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Annotated

from pillarbox.cli.command import ONE_OUTBOX, Given, command
from pillarbox.cli.options import LOG, Inboxes, option
from pillarbox.logs import get_logger

if TYPE_CHECKING:
    from pillarbox.telemetry.backlog import BacklogCache, BacklogReading
    from pillarbox.telemetry.snapshot import Snapshot

log = get_logger("pillarbox.watch")


@command(*ONE_OUTBOX, *LOG)
def watch(
    given: Given,
    http: Annotated[str, option("--http HOST:PORT", "Where to serve /metrics, /ready and /health.")] = "127.0.0.1:9465",
    inbox: Inboxes = None,
) -> None:
    """Serve the outbox's figures and findings as metrics, also while no relay lives. It only reads."""
    from pillarbox.cli.signals import run_until_signalled
    from pillarbox.config import of_outbox
    from pillarbox.relay_factory import look_at
    from pillarbox.telemetry.backlog import BacklogCache
    from pillarbox.telemetry.server import ListenAddress, serving

    config = given.load().config
    names = [given.outbox] if given.outbox else [] if given.database else [*config.outboxes]
    outboxes = {name: of_outbox(config, name) for name in names} or {"default": config}
    looks = {name: partial(look_at, one, inbox or ()) for name, one in outboxes.items()}
    for look in looks.values():
        look()  # raises what no waiting can cure
    watcher = _Watcher({name: BacklogCache(look) for name, look in looks.items()})
    with serving(ListenAddress.parse(http), watcher):
        run_until_signalled(watcher.run, watcher.stop.set, 5.0)


class _Watcher:
    """Keeps the looks fresh between scrapes, and logs when a cause comes and goes."""

    def __init__(self, caches: Mapping[str, BacklogCache]) -> None:
        self._caches = caches
        self.stop = threading.Event()

    def snapshots(self) -> Sequence[Snapshot]:
        return ()

    def backlogs(self, *, wait: bool = True) -> Mapping[str, BacklogReading]:
        return {name: cache.latest(wait=wait) for name, cache in self._caches.items()}

    def run(self) -> None:
        before: dict[tuple[str, str], str] = {}
        while not self.stop.wait(0.5):
            now = {(name, one.cause): one.title for name, seen in self.backlogs().items() for one in seen.findings}
            for key in now.keys() - before.keys():
                log.warning("outbox %s: %s: %s", *key, now[key])
            for key in before.keys() - now.keys():
                log.info("outbox %s: %s is over", *key)
            before = now
