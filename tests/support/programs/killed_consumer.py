"""The consumer process for the crash tests. It writes a row per event and kills itself at a named fault point."""

from __future__ import annotations

import subprocess
import sys
import textwrap
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

EVENTS: Final = 60
POINTS: Final = ["consumer.received", "consumer.after-handler", "consumer.after-commit", "consumer.after-ack"]
MODES: Final = ["workers=1", "workers=3", "batch=10", "batch=5, workers=2"]

_SCRIPT = """
    import os, signal, sys
    from sqlalchemy import text
    from sqlalchemy.orm import Session
    from sqlalchemy.ext.asyncio import AsyncSession
    from pillarbox import Consumer, ConsumerSettings, Received
    from pillarbox.support import faultpoints

    point, times = sys.argv[1], int(sys.argv[2])
    passages = 0

    def kill(name):
        global passages
        passages += name == point
        if passages == times:
            os.kill(os.getpid(), signal.SIGKILL)

    faultpoints.attach(kill)
    consumer = Consumer(
        {name!r}, database={database!r}, broker={broker!r}, sources=[{source!r}], broker_options={options!r},
        settings=ConsumerSettings({mode}, prefetch=20),
    )
    insert = text("INSERT INTO conformance_effect (event_id, note) VALUES (:id, '')")

    if consumer.asynchronous:
        @consumer.on("thing.happened")
        async def reserve(event: Received, session: AsyncSession) -> None:
            await session.execute(insert, {{"id": event.id}})
    else:
        @consumer.on("thing.happened")
        def handle(event: Received, session: Session) -> None:
            session.execute(insert, {{"id": event.id}})

    left = int(sys.argv[3])
    if left < 0:
        consumer.run()
    else:
        with consumer.start() as running:
            running.wait_until(lambda: consumer.stats.applied + consumer.stats.duplicates >= left, 60)
    print(consumer.stats.duplicates)
"""


@dataclass(frozen=True)
class ConsumerScript:
    """Runs the consumer script in ``folder``.

    ``mode`` holds arguments for `ConsumerSettings` as source code, and ``options`` holds the broker options.
    """

    folder: Path
    database: str
    broker: str
    source: str
    mode: str
    name: str = "stock"
    options: Mapping[str, Any] = field(default_factory=dict)

    def run_until_killed_at(self, point: str) -> None:
        """Run the consumer until it is killed at ``point``, early enough that many events remain."""
        times = {"consumer.received": 33, "consumer.after-ack": 1}.get(point, 3)
        with self._started(point, times) as victim:
            assert victim.wait(60) == -9, f"the consumer never reached {point}"

    def start_successor(self, remaining: int | None) -> subprocess.Popen[str]:
        """Start another consumer with the same name. It exits after ``remaining`` messages, or on SIGTERM if None."""
        return self._started("nowhere", 1, -1 if remaining is None else remaining)

    def _started(self, point: str, times: int, remaining: int = -1) -> subprocess.Popen[str]:
        script = _SCRIPT.format(
            name=self.name,
            database=self.database,
            broker=self.broker,
            source=self.source,
            mode=self.mode,
            options=dict(self.options),
        )
        (self.folder / "stock.py").write_text(textwrap.dedent(script))
        command = [sys.executable, "stock.py", point, str(times), str(remaining)]
        return subprocess.Popen(command, cwd=self.folder, stdout=subprocess.PIPE, text=True)


def duplicates_of(successor: subprocess.Popen[str]) -> int:
    """Wait for the consumer to exit and return the number of duplicates that it skipped."""
    output, _ = successor.communicate(timeout=90)
    assert successor.returncode == 0
    return int(output)
