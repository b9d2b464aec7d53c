"""`pillarbox consume package.module:consumer`: run a consumer until told to stop."""

from __future__ import annotations

import logging
import os
import sys
import threading
import time
from collections.abc import Set as AbstractSet
from contextlib import nullcontext
from dataclasses import asdict
from typing import Annotated, Final

import typer

from pillarbox.cli.command import Given, command
from pillarbox.cli.exit_codes import ExitCode
from pillarbox.cli.options import LOG, option
from pillarbox.cli.output import print_json
from pillarbox.logs import get_logger

log = get_logger("pillarbox.consumer")

_WAIT_FOR_THREADS: Final = 5.0
"""Seconds for threads that handlers started and left, once everything is acknowledged."""


@command(*LOG)
def consume(
    given: Given,
    consumer: Annotated[
        str | None,
        typer.Argument(
            metavar="MODULE:CONSUMER",
            help="Where the Consumer is, as package.module:attribute; under --app or manage.py, its name.",
        ),
    ] = None,
    http: Annotated[str | None, option("--http HOST:PORT", "Answer /health, /ready and /metrics there.")] = None,
) -> None:
    """Apply events once. Database, broker, sources and drain time are the Consumer's own arguments, in your code.

    SIGTERM or Ctrl-C: the handler that runs is finished, what is done is acknowledged, then it ends.
    """
    from pillarbox.cli.loading import load_consumer
    from pillarbox.consumer.endpoints import serving
    from pillarbox.consumer.lifecycle import DrainInterrupted
    from pillarbox.telemetry.server import ListenAddress

    given.load()
    address = None if http is None else ListenAddress.parse(http)
    found = load_consumer(consumer, given.application)
    log.info("consumer %s: reading %s", found.name, ", ".join(found.sources))
    interrupted = False
    before = set(threading.enumerate())
    try:
        with serving(address, found) if address else nullcontext():
            found.run()
    except DrainInterrupted:
        interrupted = True
        log.error("consumer %s: a handler was not done in time; it is rolled back, its event comes again", found.name)
    counts = asdict(found.stats)
    log.info(
        "consumer %s ended: %s", found.name, ", ".join(f"{k} {n}" for k, n in counts.items() if n) or "nothing came"
    )
    if given.json:
        print_json({"consumer": found.name, **counts})
    code = ExitCode.FAILED if interrupted else ExitCode.OK
    _leave_threads_behind(before, code)
    if code is not ExitCode.OK:
        raise typer.Exit(code)


def _leave_threads_behind(before: AbstractSet[threading.Thread], code: ExitCode) -> None:
    """End the process here when a thread of a handler would keep it alive: a stop has its time, and this is over."""
    until = time.monotonic() + _WAIT_FOR_THREADS
    ours = [thread for thread in threading.enumerate() if not thread.daemon and thread not in before]
    for thread in ours:
        thread.join(max(0.0, until - time.monotonic()))
    running = [thread.name for thread in ours if thread.is_alive()]
    if running:
        log.warning("threads that handlers started still run and are left: %s", ", ".join(running))
        logging.shutdown()
        sys.stdout.flush()
        os._exit(code)
