"""Measure readings with and without the outbox at rising rates while alarms continue, and update ``telemetry.md``."""

import argparse
import math
import os
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from bench.machine import busy
from examples.harness.plot import plot

from .costs import Costs, costs, handled, sent
from .progress import Latency, drain, latency, warm_up
from .system import MODULES, Servers, System, running, within

ROUTES = {"readings": "without the outbox", "outbox_bridge": "through the outbox"}
DEVICES = 2_000
ALARMS_PER_SECOND = 5
SECONDS_TO_CATCH_UP = 35
BEGIN = "<!-- measured: begin -->"
END = "<!-- measured: end -->"


@dataclass(frozen=True, slots=True)
class Step:
    """One rate on one route. Readings were sent for ``sending`` seconds, and the last arrived after ``seconds``."""

    route: str
    rate: int
    sending: float
    seconds: float
    used: Costs
    alarms: Latency
    load: float


def measure(system: System, rates: Sequence[int], seconds: float) -> Iterator[Step]:
    """Measure a baseline without readings, then each rate and route. Skip steps if the run falls too far behind."""
    plan = [("readings", 0), *((route, rate) for rate in rates for route in ROUTES)]
    deadline = time.time() + len(plan) * seconds + SECONDS_TO_CATCH_UP
    starts = {name: process.starts for name, process in system.processes.items()}

    for route, rate in plan:
        if time.time() + seconds > deadline:
            print(f"Skipping {rate:,} per second {ROUTES[route]}: the machine is too far behind.")
            continue

        print(f"{rate:,} per second {ROUTES[route]} ...", flush=True)
        yield _step(system, route, rate, seconds, deadline)

        died = [name for name, process in system.processes.items() if process.starts > starts[name]]
        if died:
            sys.exit(f"The results are invalid because {', '.join(died)} crashed. See the logs in {system.folder}")


def _step(system: System, route: str, rate: int, seconds: float, deadline: float) -> Step:
    before = costs(system)
    began = time.time()
    system.set_controls(route=route, readings=rate, alarms=ALARMS_PER_SECOND, quiet=False)
    time.sleep(seconds)
    system.set_controls(readings=0)
    stopped = time.time()

    within(deadline - stopped, lambda: handled(system) - before.handled >= sent(system) - before.sent)
    used = costs(system).since(before)
    ended = time.time()

    drain(system, deadline - ended)
    return Step(
        route=route,
        rate=rate,
        sending=stopped - began,
        seconds=ended - began,
        used=used,
        alarms=latency(system, began, ended),
        load=os.getloadavg()[0],
    )


def _cells(step: Step) -> dict[str, str]:
    used = step.used

    def per_reading(total: float, digits: int = 0) -> str:
        if not step.rate or not used.handled or math.isnan(total):
            return "-"
        return f"{total / used.handled:,.{digits}f}"

    return {
        "route": ROUTES[step.route] if step.rate else "no readings",
        "sent/s": f"{used.sent / step.sending:,.0f}",
        "catch-up time, s": f"{step.seconds - step.sending:.1f}",
        "missing": f"{max(0, used.sent - used.handled):,.0f}",
        "rows": per_reading(used.rows, 1),
        "binlog, B": per_reading(used.binlog),
        "redo, B": per_reading(used.redo),
        "Python CPU, µs": per_reading(1e6 * used.python_cpu),
        "server CPU, µs": per_reading(1e6 * used.server_cpu),
        "cores": f"{(used.python_cpu + used.server_cpu) / step.seconds:.2f}".replace("nan", "-"),
        "alarm p50 / p99, ms (n)": f"{step.alarms.p50:,} / {step.alarms.p99:,} ({step.alarms.samples})",
        "load": f"{step.load:.1f}",
    }


def table(steps: Sequence[Step]) -> str:
    """Format the steps as a Markdown table."""
    rows = [_cells(step) for step in steps]
    headings = list(rows[0])
    lines = [headings, ["---"] * len(headings)]
    lines += [list(row.values()) for row in rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def write_page(page: Path, steps: Sequence[Step], machine: str) -> None:
    """Replace the text between the page's two markers, and write the plots to ``images/`` next to the page."""
    figures: dict[str, tuple[str, Callable[[Step], float]]] = {
        "latency": ("Alarm to SMS, p99 (ms)", lambda step: step.alarms.p99),
        "log": ("Binlog and redo log (MB per step)", lambda step: (step.used.binlog + step.used.redo) / 1e6),
    }
    (page.parent / "images").mkdir(parents=True, exist_ok=True)

    parts = [machine]
    for name, (title, value) in figures.items():
        curves = {}
        for route, label in ROUTES.items():
            route_steps = [step for step in steps if step.route == route or not step.rate]
            curves[label] = [(step.used.sent / step.sending, value(step)) for step in route_steps]

        (page.parent / f"images/telemetry-{name}.svg").write_text(plot(curves, "Readings per second", title))
        parts.append(f"![{title}](images/telemetry-{name}.svg)")

    old = page.read_text() if page.exists() else ""
    before, _, _ = old.partition(BEGIN)
    _, _, after = old.partition(END)
    page.write_text("\n\n".join([before + BEGIN, *parts, table(steps), END + after]))


def main() -> None:
    """Run the measurement, which takes less than two minutes with the defaults."""
    parser = argparse.ArgumentParser(prog="python -m examples.alarms.experiment.telemetry", description=__doc__)
    parser.add_argument("--rates", type=int, nargs="+", default=[1_000, 2_500, 5_000], help="default: %(default)s")
    parser.add_argument("--seconds", type=float, default=8, help="duration of each step (default: %(default)s)")
    parser.add_argument("--page", type=Path, default=Path("examples/alarms/telemetry.md"), help="default: %(default)s")
    options = parser.parse_args()

    machine = f"{os.cpu_count()} cores shared by all processes, {busy(1):.0%} busy before the run"
    folder = Path(tempfile.mkdtemp(prefix="pillarbox-telemetry-"))
    modules = MODULES | {"outbox_bridge": "examples.alarms.experiment.outbox_bridge"}
    with running(Servers.find(), folder, DEVICES, modules) as system:
        warm_up(system)
        ((version,),) = system.rows("SELECT VERSION()")
        steps = list(measure(system, sorted(options.rates), options.seconds))

    setting = f"Measured on {time.strftime('%Y-%m-%d')}: {machine}; MySQL {version}; steps of {options.seconds:g} s."
    write_page(options.page, steps, setting)
    print(f"\n{setting}\n\n{table(steps)}\n\nThe plots are in {options.page}, and the logs are in {folder}")


if __name__ == "__main__":
    main()
