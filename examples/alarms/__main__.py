"""Devices, alarms and three consumers, with a live picture; at the end, the account of every alarm."""

import argparse
import os
import signal
import sys
import tempfile
import threading
import time
from collections import Counter
from pathlib import Path

from examples.harness.backlog import Watch
from examples.harness.report import print_account

from .experiment.account import account
from .experiment.chaos import strike
from .experiment.picture import served
from .experiment.progress import drain, latency, unnotified, warm_up
from .experiment.system import Servers, System, running

WAITING = "events waiting in the outboxes"


def main() -> int:
    """Returns 0 when the account holds."""
    options = _options()
    folder = options.out or Path(tempfile.mkdtemp(prefix="pillarbox-alarms-"))
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    print(f"Starting {options.devices:,} devices and the services; logs are in {folder}", flush=True)
    with running(Servers.find(), folder, options.devices) as system:
        warm_up(system)
        began = time.time()
        gauges = {WAITING: system.in_outboxes, "reports not yet on the phone": lambda: unnotified(system)}
        with Watch(gauges, every=0.5) as watch, served(system, watch, options.port) as url:
            print(f"\nOpen {url}   (for {options.seconds:g} s, or until Ctrl-C)\n", flush=True)
            _play(system, watch, options)
            print("Waiting for what is on its way ...", flush=True)
            if not drain(system):
                print("Not everything has arrived; the rest counts as lost.")
        found, kills = account(system), Counter(name for _, name in watch.kills)
        facts = {
            "notified out of order": found.out_of_order,
            **_facts(system, began),
            "longest backlog, events": watch.peak(WAITING),
            **{f"kill -9 of {name}": times for name, times in sorted(kills.items())},
        }
        (folder / "backlog.svg").write_text(watch.plot())
        print_account("due", found.tallies, kills, facts, folder)
    return 0 if found.holds else 1


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m examples.alarms", description=__doc__)
    add = parser.add_argument
    add("--devices", type=int, default=2_000, help="how many (default: %(default)s)")
    add("--alarms", type=float, default=5, help="devices that overheat in a second (default: %(default)s)")
    add("--readings", type=float, default=500, help="a second, from all devices together (default: %(default)s)")
    add("--seconds", type=float, default=180, help="how long it runs (default: %(default)s)")
    add("--kill", type=float, nargs="?", const=4, metavar="SECONDS", help="kill -9 something so often (%(const)s)")
    add("--twice", action="store_true", help="devices and relay send everything twice")
    add("--storm", action="store_true", help="begin with all devices overheating at once")
    add("--port", type=int, help="of the picture (default: a free one)")
    add("--out", type=Path, help="folder for the logs and the plot (default: a new temporary one)")
    options = parser.parse_args()
    if options.devices < 1 or min(options.alarms, options.readings, options.seconds, options.kill or 0) < 0:
        parser.error("there must be a device, and no number may be negative")
    return options


def _play(system: System, watch: Watch, options: argparse.Namespace) -> None:
    """Until time is up, or Ctrl-C. A server that was killed is up again when this returns."""
    stop = threading.Event()
    timer = threading.Timer(options.seconds, stop.set)
    before = signal.signal(signal.SIGINT, lambda *_: stop.set())
    timer.start()
    try:
        system.steer(alarms=options.alarms, readings=options.readings, twice=options.twice, storm=options.storm)
        if options.kill:
            strike(system, watch, stop, options.kill)
        stop.wait()
    finally:
        timer.cancel()
        signal.signal(signal.SIGINT, before)


def _facts(system: System, began: float) -> dict[str, object]:
    ((readings, repeats),) = system.world("SELECT readings, repeats FROM counters")
    ((texts, calls),) = system.world("SELECT count(*), sum(calls) FROM texts")
    took = latency(system, began)
    return {
        "reports sent again": repeats,
        "texts": texts,
        "calls of the SMS gateway with a known key": calls - texts,
        "alarms with a wrong clock": system.number("SELECT COUNT(*) FROM alarms WHERE at <> device_clock"),
        **{f"rejected: {reason}": times for reason, times in system.rows("SELECT reason, times FROM rejections")},
        "readings sent": readings,
        "readings stored (no promise)": system.number("SELECT COUNT(*) FROM readings"),
        "reading to SMS, p50, ms": took.p50,
        "reading to SMS, p99, ms": took.p99,
        "load average": round(os.getloadavg()[0], 1),
    }


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
