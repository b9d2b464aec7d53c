"""Waking relays after a commit, and those that a web worker runs itself (``RUN_RELAY``)."""

from __future__ import annotations

import asyncio
import atexit
import os
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from typing import Any, Final, NamedTuple

from django.db import Error, connections

from pillarbox.application import under_tests, wants_relay
from pillarbox.db.listen_notify import CHANNEL, listening
from pillarbox.django import conf, engines
from pillarbox.errors import PillarboxError
from pillarbox.logs import get_logger
from pillarbox.relay import Relay
from pillarbox.relay_factory import build_relay

log = get_logger("pillarbox.django")

Asgi = Callable[[Any, Any, Any], Awaitable[None]]


class _Worker(NamedTuple):
    relays: dict[str, Relay]
    running: ExitStack


_by_process: Final[dict[int, _Worker]] = {}


def wake(alias: str) -> None:
    """Events were committed: tell this process's relay, and on PostgreSQL those that listen. Others poll."""
    worker = _by_process.get(os.getpid())
    if worker is not None and alias in worker.relays:
        worker.relays[alias].wake()
    if conf.current().values["RELAY"].get("listen") and connections[alias].vendor == "postgresql":
        try:
            with connections[alias].cursor() as cursor:
                cursor.execute(f"NOTIFY {CHANNEL}")
        except Error as error:  # the commit stands
            log.warning("the relay was not woken, and finds the events by polling: %s", error)


def start(**_: Any) -> None:
    """At the first request: that is after any fork, and never in ``migrate`` or a shell."""
    worker = _Worker({}, ExitStack())
    if _by_process.setdefault(os.getpid(), worker) is not worker:
        return
    try:
        if wants_relay(None, default=conf.current().values["RUN_RELAY"] and not under_tests()):
            for alias in conf.current().databases:
                worker.relays[alias] = _start(alias, worker.running)
            atexit.register(stop)
    except Exception:  # wrong settings: each request says so, rather than the first one alone
        stop()
        raise


def _start(alias: str, running: ExitStack) -> Relay:
    from pillarbox.cli.pruning import BackgroundPruner
    from pillarbox.config import load

    config = load({"database": engines.name_of(alias)}, os.environ, application=engines.command_settings()).config
    relay = running.enter_context(build_relay(config))
    if config.relay.listen and connections[alias].vendor == "postgresql":
        running.enter_context(listening(engines.standalone_engine(alias), relay.wake))
    running.enter_context(BackgroundPruner(config).running())
    return running.enter_context(relay.started())


def stop() -> None:
    """Let the relays of this process hand their partitions over."""
    if worker := _by_process.pop(os.getpid(), None):
        worker.running.close()


def with_lifespan(application: Asgi) -> Asgi:
    """For ``RUN_RELAY`` under ASGI: ``application = with_lifespan(get_asgi_application())``.

    Django has no lifespan, and uvicorn ends without ``atexit``: the relay's partitions would wait for their lease.
    """

    async def serve(scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] != "lifespan":
            await application(scope, receive, send)
            return
        for step in (start, stop):
            asked = await receive()
            try:
                await asyncio.to_thread(step)
            except PillarboxError as error:  # raised, it would only mean that there is no lifespan
                await send({"type": f"{asked['type']}.failed", "message": str(error)})
                return
            await send({"type": f"{asked['type']}.complete"})

    return serve
