"""One run of the demo: each way in its own world, with real processes that are killed while they work."""

from __future__ import annotations

import json
import os
import random
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from sqlalchemy import Connection, Engine, func, select
from sqlalchemy.exc import DBAPIError

from pillarbox.db.engines import BEGIN_OPTION
from pillarbox.db.migrations.install import install
from pillarbox.ops.sql.inspect import overview
from pillarbox_lab.demo.options import DemoOptions, Way
from pillarbox_lab.demo.servers import World, engine_for, new_world
from pillarbox_lab.demo.services import TASK_VARIABLE, Movement, PlacedOrder, ShopTables, StockTables
from pillarbox_lab.errors import DemoFailedError
from pillarbox_lab.verdict import Tally, tally

_KILLED: Final = (-9, 9)  # the latter on Windows


class Service:
    """One role, run again and again: killed at each of the ``points`` in turn, and then left alone.

    ``relay.after-claim:2`` is the second passage of that point.
    """

    def __init__(self, role: str, task: Mapping[str, Any], points: Sequence[str], log: Path) -> None:
        self.role = role
        self.kills = 0
        self._environment = {TASK_VARIABLE: json.dumps(task)}
        self._points = list(points)
        self._log = log
        self._dies = False
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start it, with the next fault if one is left."""
        self._dies = bool(self._points)
        fault = ["pillarbox.testing.faults", "--kill-at", self._points.pop(0), "-m"] if self._dies else []
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-m", *fault, "pillarbox_lab.demo.services", self.role],
                env=os.environ | self._environment,
                stdin=subprocess.PIPE,  # never written to: it ends with this process
                stdout=log,
                stderr=log,
            )

    @property
    def status(self) -> int | None:
        """The exit status, None while it runs."""
        return self._process.poll() if self._process else None

    def start_again_if_killed(self) -> None:
        """When it has died at its point, the next run begins."""
        if self._dies and self.status in _KILLED:
            self.kills += 1
            self.start()

    def kill(self) -> None:
        """SIGKILL, wherever it is."""
        if self._process is not None:
            self._process.kill()
            self._process.wait(10)

    def ask_to_end(self) -> None:
        """SIGTERM, without waiting."""
        if self._process is not None and self._process.poll() is None:
            self._process.terminate()

    def wait(self) -> None:
        """Its end, by SIGKILL after ten seconds."""
        if self._process is not None:
            try:
                self._process.wait(10)
            except subprocess.TimeoutExpired:
                self._process.kill()
                self._process.wait(10)


RELAY = {"lease": 3.0, "broker_deadline": 1.4, "batch": 25}
"""A short lease, so that a killed relay's events return while one watches; small batches, so that kills hit within."""

PATIENCE = 40.0
"""Seconds without any change after which a way is taken to be at its end: a busy machine starts a process slowly."""

DEADLINE = 900.0
"""Seconds for one way, however slow the machine: as long as something moves, it is not given up sooner."""


@dataclass(frozen=True, slots=True)
class Glance:
    """What the live view shows."""

    way: Way
    orders: int
    waiting: int | None
    sent: int | None
    applied: int
    kills: dict[str, int]


Faults = Mapping[str, Sequence[str]]
"""For each role, at which points its runs are killed, one after the other."""


def run_way(
    way: Way, options: DemoOptions, show: Callable[[Glance], None], faults: Faults | None = None
) -> tuple[Tally, dict[str, int]]:
    """Run one way to its end and compare what there is; returns that and how often each process was killed.

    ``faults`` default to ``options.kills`` for each role, at the points where this way is most delicate.
    """
    with new_world(options) as world, _engines(world) as (shop, stock):
        ShopTables.metadata.create_all(shop)
        StockTables.metadata.create_all(stock)
        if way == "outbox":
            install(shop, parts=("outbox",))
            install(stock, parts=("inbox",))
        task = _task(way, options, world)
        points = faults or _faults(way, options)
        services = {role: Service(role, task, points[role], world.folder / "log") for role in points}
        try:
            _drive(way, world, shop, stock, services, show)
        finally:
            for service in services.values():
                service.ask_to_end()
            for service in services.values():
                service.wait()
        found = _tally(way, world, shop, stock)
        return found, {role: service.kills for role, service in services.items()}


@contextmanager
def _engines(world: World) -> Iterator[tuple[Engine, Engine]]:
    shop, stock = engine_for(world.shop_url), engine_for(world.stock_url)
    try:
        yield shop, stock
    finally:
        shop.dispose()
        stock.dispose()


def _task(way: Way, options: DemoOptions, world: World) -> dict[str, Any]:
    return {
        "way": way,
        "orders": options.orders,
        "failing": options.failing,
        "seed": options.seed,
        "progress": str(world.folder / "progress"),
        "deliveries": str(world.folder / "deliveries"),
        "shop_url": world.shop_url,
        "stock_url": world.stock_url,
        "broker_url": world.broker_url,
        "destination": list(world.destination),
        "consumer": world.consumer,
        "source": world.source,
        "reading": world.reading,
        "relay": RELAY,
    }


def _faults(way: Way, options: DemoOptions) -> Faults:
    """Which points are hit, each early enough that the work goes on afterwards."""
    chance = random.Random(options.seed)
    gap = max(2, options.orders // (options.kills + 2) if options.kills else 0)

    def at(*points: str, unit: int = 1) -> list[str]:
        most = max(1, gap // unit)
        return [f"{points[n % len(points)]}:{chance.randint(max(1, most // 2), most)}" for n in range(options.kills)]

    if way == "outbox":
        return {
            "shop": at("shop.before-commit", "shop.after-commit"),
            "relay": at("relay.after-confirm", "relay.after-claim", unit=50),
            "stock": at("consumer.after-commit"),
        }
    return {
        "shop": at("shop.before-commit" if way == "inside" else "shop.after-commit"),
        "stock": at("consumer.after-commit"),
    }


def _drive(
    way: Way, world: World, shop: Engine, stock: Engine, services: dict[str, Service], show: Callable[[Glance], None]
) -> None:
    for service in services.values():
        service.start()
    end = time.monotonic() + DEADLINE
    quiet_since, before = time.monotonic(), None
    told: int | None = None  # events in the broker, once the shop has closed: what a naive consumer has to work off
    while True:
        for service in services.values():
            service.start_again_if_killed()
            _check_alive(service, world)
        glance = _look(way, shop, stock, services)
        show(glance)
        if glance != before:
            quiet_since, before = time.monotonic(), glance
        if services["shop"].status == 0:
            if told is None and way != "outbox":
                told = len(set(world.published_ids()))
            if _at_rest(glance, told, time.monotonic() - quiet_since):
                return
        if time.monotonic() > end:
            raise DemoFailedError(
                f"The {way} way did not finish in {DEADLINE:.0f} s: {glance}. Log: {_tail(world.folder / 'log')}"
            )
        time.sleep(0.05)


def _at_rest(glance: Glance, told: int | None, quiet: float) -> bool:
    """Everything that can arrive has arrived and nothing moves; or nothing has moved for so long that it never will."""
    if quiet > PATIENCE:
        return True
    to_apply = glance.orders if told is None else told
    return quiet > 0.5 and not glance.waiting and glance.applied >= to_apply


def _check_alive(service: Service, world: World) -> None:
    status = service.status
    if status is not None and not (service.role == "shop" and status == 0):
        raise DemoFailedError(
            f"The {service.role} process ended with status {status}. Log: {_tail(world.folder / 'log')}"
        )


def _look(way: Way, shop: Engine, stock: Engine, services: dict[str, Service]) -> Glance:
    waiting = sent = None
    try:
        with _reading(shop) as connection:
            orders = connection.scalar(select(func.count()).select_from(PlacedOrder)) or 0
            if way == "outbox":
                counts = overview(connection).counts
                sent = counts.get("SENT", 0)
                waiting = sum(counts.values()) - sent - counts.get("DEAD", 0)
        with _reading(stock) as connection:
            applied = connection.scalar(select(func.count(Movement.event_id.distinct()))) or 0
    except DBAPIError as error:
        raise DemoFailedError(f"The demo's own database stopped answering: {error.orig!r}.") from error
    return Glance(way, orders, waiting, sent, applied, {role: service.kills for role, service in services.items()})


def _reading(engine: Engine) -> Connection:
    # On SQLite a reader must not wait for the write lock that a stalled process holds.
    return engine.connect().execution_options(**{BEGIN_OPTION: "DEFERRED"})


def _tally(way: Way, world: World, shop: Engine, stock: Engine) -> Tally:
    with _reading(shop) as connection:
        orders = list(connection.scalars(select(PlacedOrder.event_id)))
        events = sum(overview(connection).counts.values()) if way == "outbox" else 0
    with _reading(stock) as connection:
        applied = list(connection.scalars(select(Movement.event_id)))
    deliveries = (world.folder / "deliveries").stat().st_size
    return tally(orders, events, world.published_ids(), applied, deliveries)


def _tail(log: Path) -> str:
    return log.read_text(errors="replace")[-2000:] if log.exists() else "(empty)"
