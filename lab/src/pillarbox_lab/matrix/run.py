"""Plans the selected cells, runs them in parallel, and collects their results.

A *cell* tests one strategy (a way to send or consume events) in one window (a step at which a fault is injected). The
*matrix* is the table of all cells. A cell's *plan* is `Planned` if the cell can run, and otherwise says why it cannot.
"""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from importlib.util import find_spec

from pillarbox.errors import MissingDependencyError
from pillarbox.support.text.commands import shell_quote
from pillarbox.support.text.i18n import gettext
from pillarbox.support.text.masking import mask_whole_url
from pillarbox.wiring.databases import dialect_name
from pillarbox_lab.clients import broker_name, client_module
from pillarbox_lab.consumers import CONSUMER_STRATEGIES
from pillarbox_lab.matrix.cell import ServerInfo, run_cell
from pillarbox_lab.matrix.running_cell import Cancelled
from pillarbox_lab.matrix.schedule import LabOptions
from pillarbox_lab.model import CellKey, CellResult, LoseResponse, Model, NotRun, Plan, Planned, Run, RunFacts
from pillarbox_lab.processes import Launcher, modules_to_preload
from pillarbox_lab.sandboxes import check_name_conflicts, remove_leftovers
from pillarbox_lab.signals import TERMINATION_SIGNALS
from pillarbox_lab.strategies import STRATEGIES
from pillarbox_lab.strategies.outbox import OUTBOX_DEBEZIUM
from pillarbox_lab.versions import collect_versions
from pillarbox_lab.windows import WINDOWS


class RunProgress(Model, frozen=True):
    """The progress of a run: ``done`` of ``total`` runnable cells have finished, and ``running`` are in progress."""

    done: int
    total: int
    running: tuple[CellKey, ...]


ProgressCallback = Callable[[CellResult | RunProgress], None]


def run_lab(options: LabOptions, on_progress: ProgressCallback = lambda _: None) -> Run:
    """Run the cells that ``options`` selects.

    If this is called in the main thread, Ctrl-C and SIGTERM end the run early. Running cells are then abandoned and
    their temporary databases and topics are removed. The result has the finished cells, and `complete` is False.

    Args:
        options: The cells to run and the servers to use.
        on_progress: Called in this thread with each cell's result and with progress updates.

    Raises:
        LabError: A server has objects whose names conflict with the lab's (PB-100).
        PillarboxError: A URL is invalid, or its server is unavailable.
    """
    started = time.time()
    cancelled = threading.Event()
    check_name_conflicts(options.database, options.broker)
    remove_leftovers(options.database, options.broker)
    plans = plan_matrix(options)
    results: dict[CellKey, CellResult] = {}
    server_info: ServerInfo | None = None
    for key, plan in plans.items():
        if not isinstance(plan, Planned):
            results[key] = CellResult(
                key, plan, command=rerun_command(options, key) if isinstance(plan, NotRun) else ""
            )
            on_progress(results[key])

    modules = [*modules_to_preload(options.database, options.broker), client_module(options.broker)]
    if options.rocketmq is not None:
        check_rocketmq(options.rocketmq)
        remove_leftovers(None, options.rocketmq)
        modules.append(client_module(options.rocketmq))

    with _cancel_on_signals(cancelled), Launcher("pillarbox_lab.matrix.roles", modules) as launcher:
        for result, cell_server_info in _run_cells(options, plans, launcher, cancelled, on_progress):
            results[result.key] = result
            # The report describes the main broker. It describes RocketMQ only if no cell used the main broker.
            uses_main_broker = options.broker_for(result.key.strategy) == options.broker
            if server_info is None or uses_main_broker:
                server_info = cell_server_info or server_info

            on_progress(result)

    facts = RunFacts(
        started=started,
        seed=options.seed,
        rounds=options.rounds,
        versions=collect_versions(),
        servers=server_info.servers if server_info else {},
        clock_offsets=server_info.clock_offsets if server_info else {},
        command=rerun_command(options),
    )
    return Run(facts, tuple(results[key] for key in plans if key in results), complete=not cancelled.is_set())


def check_rocketmq(url: str) -> None:
    """Check that the RocketMQ strategy (S7) can run on the server at `url`.

    Raises:
        MissingDependencyError: The RocketMQ client is not installed (PB-003).
        BrokerUnavailableError: The server is unavailable (PB-005).
        LabError: The server has objects whose names conflict with the lab's (PB-100).
    """
    check_name_conflicts(None, url)
    if find_spec("rocketmq") is None:
        raise MissingDependencyError("--rocketmq needs RocketMQ's client.", fix="pip install 'pillarbox-lab[rocketmq]'")


def plan_matrix(options: LabOptions) -> dict[CellKey, Plan]:
    """Return the plan of each selected cell for the configured servers, in matrix order."""
    database = "sqlite" if options.database is None else dialect_name(options.database)
    plans: dict[CellKey, Plan] = {}
    for window in WINDOWS:
        for strategy in STRATEGIES if window.side == "sending" else CONSUMER_STRATEGIES:
            if options.selects(window.id, strategy.id):
                broker = broker_name(options.broker_for(strategy.id))
                plans[CellKey(window.id, strategy.id)] = strategy.plan(window.id, database, broker)

    return {
        key: _plan_for_debezium(plan, options) if key.strategy == OUTBOX_DEBEZIUM.id else plan
        for key, plan in plans.items()
    }


def _plan_for_debezium(plan: Plan, options: LabOptions) -> Plan:
    """Return ``plan``, or `NotRun` if the options lack something that this Debezium cell needs."""
    if not isinstance(plan, Planned):
        return plan
    if options.debezium is None or broker_name(options.broker) != "kafka":
        return NotRun(plan.expected, plan.why, gettext("Debezium requires a Kafka broker and the --debezium option."))
    if isinstance(plan.fault, LoseResponse) and plan.fault.server == "broker" and options.kafka_address_map is None:
        return NotRun(
            plan.expected, plan.why, gettext("Dropping a connector's responses requires --kafka-address-map.")
        )

    return plan


def rerun_command(options: LabOptions, key: CellKey | None = None) -> str:
    """Return the command that repeats one cell, or the whole run, with passwords masked."""
    windows, strategies = ((key.window,), (key.strategy,)) if key else (options.windows, options.strategies)
    args = ["pillarbox", "lab", "run"]
    for name, values in (("--window", windows), ("--strategy", strategies)):
        for value in values:
            args += [name, value]
    for name, url in (
        ("--database", options.database),
        ("--broker", options.broker),
        ("--rocketmq", options.rocketmq),
        ("--debezium", str(options.debezium) if options.debezium else None),
        ("--kafka-address-map", options.kafka_address_map),
    ):
        if url is not None:
            args += [name, mask_whole_url(url)]  # Mask before quoting, because a password can contain a space.

    return shell_quote(*args, "--rounds", str(options.rounds), "--seed", str(options.seed))


def _run_cells(
    options: LabOptions,
    plans: dict[CellKey, Plan],
    launcher: Launcher,
    cancelled: threading.Event,
    on_progress: ProgressCallback,
) -> Iterator[tuple[CellResult, ServerInfo | None]]:
    """Run the cells in parallel and yield each result when it is ready."""
    pending = [(key, plan) for key, plan in plans.items() if isinstance(plan, Planned)]
    running: dict[Future[tuple[CellResult, ServerInfo | None]], CellKey] = {}
    done = 0
    total = len(pending)
    with ThreadPoolExecutor(options.parallel, thread_name_prefix="lab-cell") as pool:
        while running or (pending and not cancelled.is_set()):
            while pending and len(running) < options.parallel and not cancelled.is_set():
                key, plan = pending.pop(0)
                command = rerun_command(options, key)
                running[pool.submit(run_cell, options, key, plan, launcher, cancelled, command)] = key

            on_progress(RunProgress(done, total, tuple(running.values())))
            # Wait in short steps so that signals are handled promptly.
            finished, _ = wait(running, timeout=0.2, return_when=FIRST_COMPLETED)
            for future in finished:
                del running[future]
                done += 1
                try:
                    yield future.result()
                except Cancelled:
                    continue

        on_progress(RunProgress(done, total, ()))


@contextmanager
def _cancel_on_signals(cancelled: threading.Event) -> Iterator[None]:
    """Set ``cancelled`` when a signal arrives. Outside the main thread, do nothing.

    The handler raises no exception, so even a second signal cannot interrupt the cleanup.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    numbers = (signal.SIGINT, *TERMINATION_SIGNALS)
    previous_handlers = {number: signal.signal(number, lambda *_: cancelled.set()) for number in numbers}
    try:
        yield
    finally:
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)
