"""A real outbox database, a writer that locks its keys, and relay processes that tests can freeze and kill."""

from __future__ import annotations

import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from tests.support.cli.processes import Started, environment
from tests.support.rounds.harnesses import SqlHarness
from tests.support.store.harness import event

KEYS = ("k0", "k1", "k2", "k3", "k4", "k5")


class PartitionOwner(NamedTuple):
    """A row of pillarbox_partition."""

    number: int
    owner: str
    token: int


class RelayHarness:
    """Runs writers and relay processes against one database. All events are addressed to ``destination``."""

    def __init__(self, url: str, destination: str, folder: Path) -> None:
        self.url = url
        self.database = SqlHarness(url)
        self.destination = destination
        self.folder = folder

    def rows(self, sql: str) -> list[tuple[Any, ...]]:
        """Return the rows of a query."""
        with self.database.engine.connect() as connection:
            return [tuple(row) for row in connection.exec_driver_sql(sql)]

    def execute(self, sql: str) -> None:
        """Execute a statement and commit it."""
        with self.database.engine.begin() as connection:
            connection.exec_driver_sql(sql)

    def scalar(self, sql: str) -> Any:
        """Return the single value of a query."""
        ((value,),) = self.rows(sql)
        return value

    def add(self, *keys: str, payload: bytes = b"{}") -> None:
        """Commit one event for each key in a single transaction, holding the keys' locks."""
        with self.database.writing() as writing:
            writing.lock(sorted({key for key in keys if key in KEYS}))
            writing.add([event(key=key, payload=payload, destination=self.destination) for key in keys], ())

    def partitions(self) -> list[PartitionOwner]:
        """Return the owner and fencing token of every partition."""
        return [
            PartitionOwner(*row)
            for row in self.rows("SELECT partition_no, owner, token FROM pillarbox_partition ORDER BY 1")
        ]

    def owned_by(self, name: str) -> int:
        """Return the number of partitions that a relay owns."""
        return sum(partition.owner == name for partition in self.partitions())

    def sent(self) -> int:
        """Return the number of receipts."""
        return int(self.scalar("SELECT COUNT(*) FROM pillarbox_receipt"))

    def waiting(self) -> int:
        """Return the number of events that still have to be published."""
        return int(
            self.scalar(
                "SELECT (SELECT COUNT(*) FROM pillarbox_ready)"
                " + (SELECT COUNT(*) FROM pillarbox_parked WHERE state NOT IN ('DEAD', 'DISCARDED'))"
            )
        )

    def close(self) -> None:
        """Close the database connections."""
        self.database.close()

    @contextmanager
    def relay(
        self, name: str, broker: str, *, lease: float, timeout: float, env: dict[str, str] | None = None
    ) -> Iterator[Started]:
        """Run ``pillarbox relay`` as a process. It prints a JSON report when it exits."""
        command = [sys.executable, "-m", "pillarbox", "relay", "--database", self.url, "--broker", broker, "--json"]
        command += ["--relay-id", name, "--lease", str(lease), "--broker-timeout", str(timeout)]
        out, err = (self.folder / f"{name}-{time.monotonic_ns()}.{suffix}" for suffix in ("out", "err"))
        with out.open("wb") as out_file, err.open("wb") as err_file:
            process = subprocess.Popen(command, cwd=self.folder, env=environment(env), stdout=out_file, stderr=err_file)
            try:
                yield Started(process, out, err)
            finally:
                process.send_signal(signal.SIGCONT)
                process.kill()
                process.wait(10)

    @contextmanager
    def load(self, pause: float = 0.01) -> Iterator[Load]:
        """Add events on a background thread until the block ends."""
        load = Load(self, pause)
        try:
            yield load
        finally:
            load.stop()


class Load:
    """A writer that locks the aggregates of its events, as an application does."""

    def __init__(self, harness: RelayHarness, pause: float) -> None:
        self.written = 0
        self.lost = 0
        self._harness = harness
        self._pause = pause
        self._random = Random(7)
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Stop writing, after the current transaction has finished."""
        self._stop.set()
        self._thread.join(60)

    def _run(self) -> None:
        while not self._stop.wait(self._pause):
            keys = self._random.choices(KEYS, k=self._random.randint(1, 4))
            try:
                self._harness.add(*keys, *(f"x{self._random.randrange(1000)}" for _ in range(2)))
            except Exception:  # noqa: BLE001 - a fault was injected; the tables show whether it committed
                self.lost += 1
                continue
            self.written += len(keys) + 2
