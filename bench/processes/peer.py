"""A child process that runs the writer, relay or worker of one library in ``bench.peers`` or ``bench.handlers``."""

from __future__ import annotations

import asyncio
import gc
import importlib
import time
from types import ModuleType

from bench.handlers import Worker
from bench.processes.child import ChildConfig, parent_requests, reply


def main(config: ChildConfig) -> None:
    """Run a worker (``worker``), a relay (``settings``) or the writer. Other keys: module, database, queue."""
    library = importlib.import_module(config["module"])
    run = asyncio.run
    if config["is_peer"]:
        import uvloop

        run = uvloop.run

    if "worker" in config:
        reply("started")
        library.run_worker(Worker(*config["worker"]))
    elif "settings" in config:
        # `pillarbox relay` runs the garbage collector less often, so every relay in the comparison does.
        gc.freeze()
        gc.set_threshold(50_000)
        reply("started")
        run(library.relay(config["database"], config["broker"], config["queue"], config["settings"]))
    else:
        run(write_on_request(library, config))


async def write_on_request(library: ModuleType, config: ChildConfig) -> None:
    """Create the tables, and then write the events that the parent requests.

    A request is (first number, count, events per transaction, seconds between transactions). The reply has the
    monotonic times at which each transaction began and at which its commit returned.
    """
    await library.install(config["database"])
    write = await library.open_writer(config["database"], config["queue"])
    reply("ready")
    for first, count, per_transaction, interval in parent_requests():
        numbers = range(first, first + count)
        times = []
        start = time.monotonic()
        for index, offset in enumerate(range(0, count, per_transaction)):
            await asyncio.sleep(max(0.0, start + index * interval - time.monotonic()))
            began = time.monotonic()
            await write(numbers[offset : offset + per_transaction])
            times.append((began, time.monotonic()))

        await asyncio.sleep(0.05)  # Keep the reply from competing for the CPU with the last event.
        reply(times)
