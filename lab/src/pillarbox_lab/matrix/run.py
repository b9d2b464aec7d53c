"""A whole run: the matrix of what is asked for, its cells side by side, and what was done when it is ended early."""

from __future__ import annotations

import shlex
import signal
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from importlib.util import find_spec
from typing import Final

from pillarbox.errors import MissingDependencyError
from pillarbox.masking import mask_whole_url
from pillarbox.relay_factory import dialect_name
from pillarbox_lab.clients import broker_name, client_module
from pillarbox_lab.consumers import WAYS
from pillarbox_lab.matrix.cell import ServersSeen, run_cell
from pillarbox_lab.matrix.running_cell import Cancelled
from pillarbox_lab.matrix.schedule import LabOptions
from pillarbox_lab.model import CellKey, CellResult, LoseResponse, Model, NotRun, Plan, Planned, Run, RunFacts
from pillarbox_lab.processes import Launcher, modules_for
from pillarbox_lab.sandboxes import check_name_conflicts, remove_leftovers
from pillarbox_lab.strategies import STRATEGIES
from pillarbox_lab.strategies.outbox import BY_DEBEZIUM
from pillarbox_lab.versions import versions
from pillarbox_lab.windows import WINDOWS

_SIGNALS: Final = ("SIGINT", "SIGTERM", "SIGHUP")


class RunProgress(Model, frozen=True):
    """How far a run is: ``done`` of ``total`` cells that run, and those at work now."""

    done: int
    total: int
    working: tuple[CellKey, ...]


Show = Callable[[CellResult | RunProgress], None]


def run_lab(options: LabOptions, show: Show = lambda _: None) -> Run:
    """Run what ``options`` ask for; ``show`` is told of each cell as it ends, and of progress, from this thread.

    Ctrl-C and SIGTERM (in the main thread) end it early: cells at work are left, their names on the servers removed,
    and what was finished is in the Run, whose ``complete`` is False then.

    Raises LabError (PB-100) where names on the servers stand in the way, and what is wrong with either URL.
    """
    started, cancelled = time.time(), threading.Event()
    check_name_conflicts(options.database, options.broker)
    remove_leftovers(options.database, options.broker)
    plans = matrix(options)
    found: dict[CellKey, CellResult] = {}
    seen: ServersSeen | None = None
    for key, plan in plans.items():
        if not isinstance(plan, Planned):
            found[key] = CellResult(key, plan, command=command_of(options, key) if isinstance(plan, NotRun) else "")
            show(found[key])
    modules = [*modules_for(options.database, options.broker), client_module(options.broker)]
    if options.rocketmq is not None:
        check_rocketmq(options.rocketmq)
        remove_leftovers(None, options.rocketmq)
        modules.append(client_module(options.rocketmq))
    with _ended_by_signals(cancelled), Launcher("pillarbox_lab.matrix.roles", modules) as launcher:
        for result, sight in _cells(options, plans, launcher, cancelled, show):
            found[result.key] = result
            if seen is None or options.broker_for(result.key.strategy) == options.broker:
                seen = sight or seen
            show(result)
    facts = RunFacts(
        started=started,
        seed=options.seed,
        rounds=options.rounds,
        versions=versions(),
        servers=seen.servers if seen else {},
        clock_offsets=seen.clock_offsets if seen else {},
        command=command_of(options),
    )
    return Run(facts, tuple(found[key] for key in plans if key in found), complete=not cancelled.is_set())


def check_rocketmq(url: str) -> None:
    """Raise MissingDependencyError (PB-003), BrokerUnavailableError (PB-005) or LabError (PB-100) where S7 cannot run there."""
    check_name_conflicts(None, url)
    if find_spec("rocketmq") is None:
        raise MissingDependencyError("--rocketmq needs RocketMQ's client.", fix="pip install 'pillarbox-lab[rocketmq]'")


def matrix(options: LabOptions) -> dict[CellKey, Plan]:
    """Every cell that is asked for, with its plan on these servers, in the order of the matrix."""
    database = "sqlite" if options.database is None else dialect_name(options.database)
    found: dict[CellKey, Plan] = {}
    for one in WINDOWS:
        for column in STRATEGIES if one.side == "sending" else WAYS:
            if options.wants(one.id, column.id):
                broker = broker_name(options.broker_for(column.id))
                found[CellKey(one.id, column.id)] = column.plan(one.id, database, broker)
    return {
        key: _for_debezium(plan, options) if key.strategy == BY_DEBEZIUM.id else plan for key, plan in found.items()
    }


def _for_debezium(plan: Plan, options: LabOptions) -> Plan:
    if not isinstance(plan, Planned):
        return plan
    if options.debezium is None or broker_name(options.broker) != "kafka":
        return NotRun(plan.expected, plan.why, "Debezium needs Kafka as the broker, and --debezium.")
    if isinstance(plan.fault, LoseResponse) and plan.fault.server == "broker" and options.kafka_via is None:
        return NotRun(plan.expected, plan.why, "A connector's answers can only be lost on the way; give --kafka-via.")
    return plan


def command_of(options: LabOptions, key: CellKey | None = None) -> str:
    """The command that runs this cell again (or the run), passwords masked."""
    windows, strategies = ((key.window,), (key.strategy,)) if key else (options.windows, options.strategies)
    words = ["pillarbox", "lab", "run"]
    for name, values in (("--window", windows), ("--strategy", strategies)):
        for value in values:
            words += [name, value]
    for name, url in (
        ("--database", options.database),
        ("--broker", options.broker),
        ("--rocketmq", options.rocketmq),
        ("--debezium", str(options.debezium) if options.debezium else None),
        ("--kafka-via", options.kafka_via),
    ):
        if url is not None:
            words += [name, mask_whole_url(url)]  # before it is quoted: a password may have a space
    return shlex.join([*words, "--rounds", str(options.rounds), "--seed", str(options.seed)])


def _cells(
    options: LabOptions, plans: dict[CellKey, Plan], launcher: Launcher, cancelled: threading.Event, show: Show
) -> Iterator[tuple[CellResult, ServersSeen | None]]:
    """The cells' results as they come."""
    todo = [(key, plan) for key, plan in plans.items() if isinstance(plan, Planned)]
    working: dict[Future[tuple[CellResult, ServersSeen | None]], CellKey] = {}
    done, total = 0, len(todo)
    with ThreadPoolExecutor(options.parallel, thread_name_prefix="lab-cell") as pool:
        while working or (todo and not cancelled.is_set()):
            while todo and len(working) < options.parallel and not cancelled.is_set():
                key, plan = todo.pop(0)
                command = command_of(options, key)
                working[pool.submit(run_cell, options, key, plan, launcher, cancelled, command)] = key
            show(RunProgress(done, total, tuple(working.values())))
            # In pieces: a signal is taken between two of them.
            ended, _ = wait(working, timeout=0.2, return_when=FIRST_COMPLETED)
            for future in ended:
                del working[future]
                done += 1
                try:
                    yield future.result()
                except Cancelled:
                    continue
        show(RunProgress(done, total, ()))


@contextmanager
def _ended_by_signals(cancelled: threading.Event) -> Iterator[None]:
    """In the main thread: signals end the run in good order; a second one has to wait for that, too."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    numbers = [getattr(signal, name) for name in _SIGNALS if hasattr(signal, name)]
    before = {number: signal.signal(number, lambda *_: cancelled.set()) for number in numbers}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
