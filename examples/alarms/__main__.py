"""Run simulated devices, the alarm service and three consumers with a live view, then audit every alarm."""

import argparse
import os
import signal
import sys
import tempfile
import threading
import time
from collections import Counter
from pathlib import Path

from examples.harness.backlog import BacklogMonitor
from examples.harness.report import print_report

from .experiment.audit import audit
from .experiment.chaos import kill_randomly
from .experiment.live_view import serve_live_view
from .experiment.progress import drain, latency, unnotified, warm_up
from .experiment.system import Servers, System, running

WAITING = "events waiting in the outboxes"


def main() -> int:
    """Run the example. Return exit status 0 if the audit passes."""
    options = _options()
    folder = options.out or Path(tempfile.mkdtemp(prefix="pillarbox-alarms-"))
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    print(f"Starting {options.devices:,} devices and the services; logs are in {folder}", flush=True)
    with running(Servers.find(), folder, options.devices) as system:
        warm_up(system)

        began = time.time()
        gauges = {WAITING: system.in_outboxes, "reports not yet on the phone": lambda: unnotified(system)}
        with BacklogMonitor(gauges, every=0.5) as monitor, serve_live_view(system, monitor, options.port) as url:
            print(f"\nOpen {url}   (for {options.seconds:g} s, or until Ctrl-C)\n", flush=True)
            _simulate(system, monitor, options)
            print("Waiting for pending alarms ...", flush=True)
            if not drain(system):
                print("Timed out. Alarms that have not arrived are counted as lost.")

        result = audit(system)
        kills = Counter(name for _, name in monitor.kills)
        facts = {
            "notified out of order": result.out_of_order,
            **_statistics(system, began),
            "longest backlog, events": monitor.peak(WAITING),
            **{f"kill -9 of {name}": times for name, times in sorted(kills.items())},
        }

        (folder / "backlog.svg").write_text(monitor.plot())
        print_report("expected", result.tallies, kills, facts, folder)

    return 0 if result.passed else 1


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m examples.alarms", description=__doc__)
    add = parser.add_argument
    add("--devices", type=int, default=2_000, help="number of devices (default: %(default)s)")
    add("--alarms", type=float, default=5, help="devices that overheat per second (default: %(default)s)")
    add("--readings", type=float, default=500, help="total readings per second (default: %(default)s)")
    add("--seconds", type=float, default=180, help="duration of the run (default: %(default)s)")
    add("--kill", type=float, nargs="?", const=4, metavar="SECONDS", help="kill -9 at this interval (%(const)s)")
    add("--twice", action="store_true", help="make the devices and the relay send everything twice")
    add("--storm", action="store_true", help="overheat all devices at the start")
    add("--port", type=int, help="port of the live view (default: a free port)")
    add("--out", type=Path, help="folder for the logs and the plot (default: a new temporary folder)")
    options = parser.parse_args()
    if options.devices < 1 or min(options.alarms, options.readings, options.seconds, options.kill or 0) < 0:
        parser.error("--devices must be at least 1, and the other numbers must not be negative")

    return options


def _simulate(system: System, monitor: BacklogMonitor, options: argparse.Namespace) -> None:
    """Simulate until the time is up or Ctrl-C is pressed. Killed servers are restarted before this returns."""
    stop = threading.Event()
    timer = threading.Timer(options.seconds, stop.set)
    previous_handler = signal.signal(signal.SIGINT, lambda *_: stop.set())
    timer.start()
    try:
        system.set_controls(alarms=options.alarms, readings=options.readings, twice=options.twice, storm=options.storm)
        if options.kill:
            kill_randomly(system, monitor, stop, options.kill)
        stop.wait()
    finally:
        timer.cancel()
        signal.signal(signal.SIGINT, previous_handler)


def _statistics(system: System, began: float) -> dict[str, object]:
    ((readings, repeats),) = system.simulation_rows("SELECT readings, repeats FROM counters")
    ((texts, calls),) = system.simulation_rows("SELECT count(*), sum(calls) FROM texts")
    delay = latency(system, began)
    return {
        "reports sent again": repeats,
        "texts": texts,
        "SMS gateway calls with a repeated key": calls - texts,
        "alarms with a wrong clock": system.number("SELECT COUNT(*) FROM alarms WHERE at <> device_clock"),
        **{f"rejected: {reason}": times for reason, times in system.rows("SELECT reason, times FROM rejections")},
        "readings sent": readings,
        "readings stored (best effort)": system.number("SELECT COUNT(*) FROM readings"),
        "reading to SMS, p50, ms": delay.p50,
        "reading to SMS, p99, ms": delay.p99,
        "load average": round(os.getloadavg()[0], 1),
    }


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
