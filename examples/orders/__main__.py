"""Run the order and stock services under load, kill their processes, and then compare their databases."""

import argparse
import itertools
import sys
import tempfile
import threading
import time
from pathlib import Path

from examples.harness.backlog import BacklogMonitor, waiting
from examples.harness.processes import Processes, is_listening
from examples.harness.report import print_report
from pillarbox_lab.ports import free_port
from services.process import wait_until

from .audit import AuditResult, audit, undecided
from .customers import ResponseCounts, generate_orders, send
from .environment import make_environment

SETTLE_SECONDS = 60.0
WAITING = "events waiting in the outboxes"


def main() -> int:
    """Run the example. Return exit status 0 if the audit passes."""
    options = _options()
    make_environment()
    # The services read their URLs at import time, so the environment must be set first.
    from . import orders, stock
    from .prepare import prepare

    initial_stock = options.orders  # There are enough lamps for every order, but no unicorns.
    prepare({"lamp": initial_stock, "unicorn": 0})
    requests = list(generate_orders(options.orders, short=options.short, refused=options.refused))

    folder = Path(options.out or tempfile.mkdtemp(prefix="pillarbox-orders-"))
    folder.mkdir(parents=True, exist_ok=True)
    port = free_port()
    gauges = {
        WAITING: lambda: waiting(orders.engine) + waiting(stock.engine),
        "undecided orders": lambda: undecided(orders.engine),
    }

    with Processes(_commands(port), folder) as processes, BacklogMonitor(gauges) as monitor:
        wait_until(lambda: is_listening(port), 60, "the order service", log=folder / "orders.log")

        begun = monitor.seconds
        done = threading.Event()
        killer = threading.Thread(
            target=_kill_processes, args=(processes, monitor, done, options.kills, options.kill_every)
        )
        killer.start()
        responses = send(port, requests, customers=8, per_second=options.rate)
        sent_after = monitor.seconds - begun
        done.set()
        killer.join()

        deadline = time.monotonic() + SETTLE_SECONDS
        while undecided(orders.engine) and time.monotonic() < deadline:
            time.sleep(0.05)
        drained_after = monitor.seconds - begun - sent_after

    result = audit(orders.engine, stock.engine, initial_stock)
    (folder / "backlog.svg").write_text(monitor.plot())
    kills = {name: sum(killed == name for _, killed in monitor.kills) for name in processes.services}
    _print_result(
        result, responses, kills, peak=monitor.peak(WAITING), sent=sent_after, drained=drained_after, folder=folder
    )
    return 0 if result.passed else 1


def _commands(port: int) -> dict[str, list[str]]:
    """Return the command line of each service."""
    uvicorn = ["uvicorn", "examples.orders.orders:app", "--port", str(port), "--log-level", "warning"]
    return {
        "orders": [sys.executable, "-m", *uvicorn, "--timeout-graceful-shutdown", "10"],
        "decisions": [sys.executable, "-m", "pillarbox", "--app", "examples.orders.orders:box", "consume"],
        "stock": [sys.executable, "-m", "pillarbox", "--app", "examples.orders.stock:box", "run"],
    }


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m examples.orders", description=__doc__)
    add = parser.add_argument
    add("--orders", type=int, default=1_000, help="number of orders (default: %(default)s)")
    add("--rate", type=float, default=100.0, help="orders per second (default: %(default)g)")
    add("--short", type=float, default=0.2, help="fraction of orders that are out of stock (default: %(default)g)")
    add("--refused", type=float, default=0.1, help="fraction of orders that reuse a voucher (default: %(default)g)")
    add("--kills", type=int, default=6, help="number of kills (default: %(default)s)")
    add("--kill-every", type=float, default=2.5, help="seconds between kills (default: %(default)g)")
    add("--out", help="folder for the logs and the plot (default: a new temporary folder)")
    return parser.parse_args()


def _kill_processes(
    processes: Processes, monitor: BacklogMonitor, done: threading.Event, kills: int, every: float
) -> None:
    """Kill the processes in rotation, ``kills`` times or until all orders are sent."""
    remaining = kills
    for service in itertools.cycle(processes.services.values()):
        if remaining == 0 or done.wait(every):
            return
        if service.kill():
            monitor.record_kill(service.name)
            remaining -= 1


def _print_result(
    result: AuditResult,
    responses: ResponseCounts,
    kills: dict[str, int],
    peak: int,
    sent: float,
    drained: float,
    folder: Path,
) -> None:
    rows = {
        "orders accepted": result.orders,
        "refused by their own transaction (voucher)": responses.refused,
        "requests retried, outcome unknown": responses.retries,
        "confirmed": result.confirmed,
        "cancelled, no stock": result.cancelled,
        **{f"kill -9 of {name}": count for name, count in kills.items()},
        "ghosts": result.ghosts,
        "lost": result.lost,
        "reserved twice": result.twice,
        "wrong in another way": result.wrong,
        "longest backlog, events": peak,
        "all orders sent after, s": round(sent, 1),
        "all decided after, s more": round(drained, 1),
    }
    print_report("orders", {"stock": result.tally}, kills, rows, folder)


if __name__ == "__main__":
    sys.exit(main())
