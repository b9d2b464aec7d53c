"""Run one strategy of the demo: start its processes, kill them at fault points, and count the results.

A *strategy* is a way to publish events. Each process has a *role*: the shop writes orders, the relay publishes their
events, and the stock service applies them. A *fault point* is a named step at which a process can be killed.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Final

from sqlalchemy import Connection, Engine, func, select
from sqlalchemy.exc import DBAPIError

from pillarbox.db.connections.execution_options import BEGIN_OPTION
from pillarbox.ops.sql.facts import count_deliveries
from pillarbox_lab.demo import services
from pillarbox_lab.demo.options import DemoOptions, Strategy
from pillarbox_lab.demo.servers import DemoBroker, create_demo_engine, demo_broker
from pillarbox_lab.demo.services import PlacedOrder, ShopTables, StockReservation, StockTables
from pillarbox_lab.errors import DemoFailedError
from pillarbox_lab.processes import Launcher, Process, modules_to_preload
from pillarbox_lab.processes.child import Task
from pillarbox_lab.sandboxes import database_sandbox
from pillarbox_lab.verdict import Tally, tally_outcomes

_IDLE_TIMEOUT: Final = 40.0
"""Seconds without progress after which the remaining events count as lost."""

_STRATEGY_TIMEOUT: Final = 900.0
"""Seconds after which a strategy fails, even if it still makes progress."""

KillPlan = Mapping[str, Sequence[tuple[str, int]]]
"""When to kill the processes of each role: one ``(fault point, visit number)`` per process, in the order they start.

A process *visits* a fault point each time it gets there. ``("relay.before-publish", 2)`` kills it on its second visit.
"""


@dataclass(frozen=True, slots=True)
class Progress:
    """The counts shown during a run. `waiting` and `sent` count outbox events, and are None without an outbox."""

    strategy: Strategy
    orders: int
    waiting: int | None
    sent: int | None
    applied: int
    kills: dict[str, int]


@dataclass(frozen=True, slots=True)
class Environment:
    """The databases, the broker and the process launcher of one run. `task` is the processes' configuration."""

    shop: Engine
    stock: Engine
    broker: DemoBroker
    launcher: Launcher
    task: Task


@contextmanager
def demo_environment(options: DemoOptions) -> Iterator[Environment]:
    """Create everything that one run needs. On exit, kill the processes and remove the databases and topic."""
    with ExitStack() as stack:
        databases = stack.enter_context(database_sandbox(options.database, "demo"))
        broker = stack.enter_context(demo_broker(options.broker))

        shop = create_demo_engine(databases.shop_url)
        stock = create_demo_engine(databases.consumers_url)
        stack.callback(shop.dispose)
        stack.callback(stock.dispose)
        ShopTables.metadata.create_all(shop)
        StockTables.metadata.create_all(stock)

        launcher = stack.enter_context(
            Launcher(services.__name__, modules_to_preload(options.database, options.broker))
        )
        task = {
            "orders": options.orders,
            "failing": options.failing,
            "seed": options.seed,
            "shop_url": databases.shop_url,
            "stock_url": databases.consumers_url,
            "broker_url": broker.url,
            "destination": list(broker.destination),
            "consumer": broker.consumer,
            "source": broker.source,
            "source_options": broker.source_options,
        }
        yield Environment(shop, stock, broker, launcher, task)


def run_strategy(
    strategy: Strategy, options: DemoOptions, show: Callable[[Progress], None], faults: KillPlan | None = None
) -> tuple[Tally, dict[str, int]]:
    """Run one strategy until no more events can arrive.

    Args:
        strategy: How the shop publishes its events.
        options: The demo's options.
        show: Receives the progress about 20 times a second.
        faults: The kill plan. By default, each role is killed ``options.kills`` times at its most vulnerable points.

    Returns:
        The results, and how many times each role was killed.

    Raises:
        DemoFailedError: A process exited unexpectedly, or the run timed out (PB-060).
    """
    with demo_environment(options) as environment:
        run = _Run(strategy, environment, faults or _plan_kills(strategy, options))
        run.supervise(show)
        run.stop()
        return run.count_results(), run.kills()


def _plan_kills(strategy: Strategy, options: DemoOptions) -> KillPlan:
    """Spread the kills over the run, so that work remains after the last one."""
    rng = random.Random(options.seed)
    orders_between_kills = max(2, options.orders // (options.kills + 2))

    def kills_at(*points: str, orders_per_visit: int = 1) -> list[tuple[str, int]]:
        # A relay reaches its points once per batch of orders, so it must be killed after fewer visits.
        visits = max(1, orders_between_kills // orders_per_visit)
        return [(points[kill % len(points)], rng.randint(max(1, visits // 2), visits)) for kill in range(options.kills)]

    if strategy == "outbox":
        return {
            "shop": kills_at("shop.before-commit", "shop.after-commit"),
            "relay": kills_at("relay.after-confirm", "relay.before-publish", orders_per_visit=50),
            "stock": kills_at("consumer.after-commit"),
        }

    return {
        "shop": kills_at("shop.before-commit" if strategy == "inside" else "shop.after-commit"),
        "stock": kills_at("consumer.after-commit"),
    }


class _Run:
    """The processes of one strategy. A process that is killed as planned is replaced by a new one."""

    def __init__(self, strategy: Strategy, environment: Environment, kill_plan: KillPlan) -> None:
        self._strategy = strategy
        self._environment = environment
        self._kill_plan = kill_plan
        self._log = environment.launcher.log_path_for("demo")
        # All processes started so far, by role. The last process in each list is the role's current one.
        self._processes: dict[str, list[Process]] = {role: [] for role in kill_plan}

    def supervise(self, show: Callable[[Progress], None]) -> None:
        """Start the processes, and return when every event that can arrive has been applied."""
        for role in self._processes:
            self._start(role)

        deadline = time.monotonic() + _STRATEGY_TIMEOUT
        last_progress = None
        changed_at = time.monotonic()
        expected_events = None
        while True:
            self._replace_killed_processes()
            shop_finished = self._has_finished("shop")
            progress = self._read_progress()
            show(progress)
            if progress != last_progress:
                last_progress = progress
                changed_at = time.monotonic()

            if shop_finished:
                if expected_events is None:
                    expected_events = progress.orders if self._strategy == "outbox" else self._count_published()

                idle_seconds = time.monotonic() - changed_at
                if idle_seconds > _IDLE_TIMEOUT or (
                    idle_seconds > 0.5 and not progress.waiting and progress.applied >= expected_events
                ):
                    return

            if time.monotonic() > deadline:
                raise self._failure(f"The demo did not finish within {_STRATEGY_TIMEOUT:.0f} s: {progress}.")
            time.sleep(0.05)

    def stop(self) -> None:
        current = [processes[-1] for processes in self._processes.values()]
        for process in current:
            process.request_stop()
        for process in current:
            process.wait_or_kill(10)

    def kills(self) -> dict[str, int]:
        return {role: len(processes) - 1 for role, processes in self._processes.items()}

    def count_results(self) -> Tally:
        with _connect_for_reading(self._environment.shop) as connection:
            orders = list(connection.scalars(select(PlacedOrder.event_id)))
            events = sum(count_deliveries(connection).values())
        with _connect_for_reading(self._environment.stock) as connection:
            applied = list(connection.scalars(select(StockReservation.event_id)))
        deliveries = self._count_visits("stock", "consumer.received")
        return tally_outcomes(orders, events, self._environment.broker.published_ids(), applied, deliveries)

    def _start(self, role: str) -> None:
        started = self._processes[role]
        planned_kills = self._kill_plan[role]
        kill_at = planned_kills[len(started)] if len(started) < len(planned_kills) else None
        orders_started = self._count_visits("shop", "shop.order-started")
        task = {**self._environment.task, "strategy": self._strategy, "orders_started": orders_started}
        launcher = self._environment.launcher
        started.append(launcher.start(role, task, log=self._log, report_points=role == "stock", kill_at=kill_at))

    def _replace_killed_processes(self) -> None:
        for role, processes in self._processes.items():
            process = processes[-1]
            if not process.has_exited or (role == "shop" and self._has_finished(role)):
                continue
            if process.exit_reason != "signal 9" or len(processes) > len(self._kill_plan[role]):
                raise self._failure(f"The {role} process exited unexpectedly: {process.exit_reason}.")
            self._start(role)

    def _has_finished(self, role: str) -> bool:
        return self._processes[role][-1].exit_reason == "status 0"

    def _count_visits(self, role: str, point: str) -> int:
        return sum(process.count(point) for process in self._processes[role])

    def _count_published(self) -> int:
        return len(set(self._environment.broker.published_ids()))

    def _read_progress(self) -> Progress:
        waiting = sent = None
        try:
            with _connect_for_reading(self._environment.shop) as connection:
                orders = connection.scalar(select(func.count()).select_from(PlacedOrder)) or 0
                if self._strategy == "outbox":
                    counts = count_deliveries(connection)
                    sent = counts.get("SENT", 0)
                    waiting = sum(counts.values()) - sent - counts.get("DEAD", 0)

            with _connect_for_reading(self._environment.stock) as connection:
                applied = connection.scalar(select(func.count(StockReservation.event_id.distinct()))) or 0
        except DBAPIError as error:
            raise DemoFailedError(f"The demo's database is unavailable: {error.orig!r}.") from error

        return Progress(self._strategy, orders, waiting, sent, applied, self.kills())

    def _failure(self, message: str) -> DemoFailedError:
        log = self._log.read_text(errors="replace")[-2000:] if self._log.exists() else "(empty)"
        return DemoFailedError(f"{message} Log: {log}")


def _connect_for_reading(engine: Engine) -> Connection:
    # On SQLite, a reader must not wait for the write lock, which a stalled process may hold.
    return engine.connect().execution_options(**{BEGIN_OPTION: "DEFERRED"})
