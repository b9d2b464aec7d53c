"""Run the benchmarks that the documentation shows, and save each result as a JSON file."""

from __future__ import annotations

import argparse
import json
import shlex
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from bench import machine
from bench.processes.child import CHECKOUT
from bench.runs import RUNS, Run, Summary
from bench.servers import log_progress

RESULTS = CHECKOUT / "bench" / "results"


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser("record", help="run named benchmarks and save the results")
    parser.add_argument("names", nargs="*", help="names or name prefixes; omit to list the benchmarks")
    parser.add_argument("--long", action="store_true", help="include benchmarks that take minutes")
    parser.add_argument(
        "--below", type=float, metavar="SHARE", help="before each run, wait for CPU utilization below this fraction"
    )
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Run each benchmark in a separate process. A failure does not stop the remaining ones."""
    prefixes = tuple(set(options.names) - {benchmark.name for benchmark in RUNS})
    chosen = [benchmark for benchmark in RUNS if benchmark.name in options.names or benchmark.name.startswith(prefixes)]
    failed = []
    for benchmark in chosen:
        if benchmark.long and not options.long and benchmark.name not in options.names:
            continue
        if options.below is not None:
            wait_for_idle_cpu(options.below)
        if not record_result(benchmark):
            failed.append(benchmark.name)
    listed = [] if options.names else [[benchmark.name, benchmark.arguments, benchmark.long] for benchmark in RUNS]
    return {"bench": "record", "failed": failed, "runs": listed}


def wait_for_idle_cpu(share: float, timeout: float = 900.0) -> None:
    """Wait until CPU utilization is below ``share``. On timeout, print a warning and return."""
    deadline = time.monotonic() + timeout
    while (now := machine.busy(3.0)) >= share:
        if time.monotonic() > deadline:
            log_progress(f"CPU utilization is still {now:.0%}; the next result is measured on a busy machine")
            return


def record_result(benchmark: Run) -> bool:
    """Run a benchmark and write its result to ``bench/results``. Return False if it fails."""
    log_progress(f"== {benchmark.name}: {benchmark.arguments}")
    command = [sys.executable, "-m", "bench", *shlex.split(benchmark.arguments), "--json"]
    process = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False, cwd=CHECKOUT)
    if process.returncode:
        return False
    summary = json.loads(process.stdout)
    RESULTS.mkdir(exist_ok=True)
    (RESULTS / f"{benchmark.name}.json").write_text(json.dumps(summary, indent=1) + "\n")
    for target in benchmark.targets:
        sign = ">=" if target.at_least else "<="
        met = "met" if target.is_met(summary) else "MISSED"
        log_progress(f"   {target.metric}: {target.measured(summary):g} ({sign} {target.limit:g}) {met}")
    return True


def load_results(folder: Path = RESULTS) -> dict[str, Summary]:
    """Load the recorded results by name, in the order of ``RUNS``."""
    paths = ((benchmark.name, folder / f"{benchmark.name}.json") for benchmark in RUNS)
    return {name: json.loads(path.read_text()) for name, path in paths if path.exists()}


def format_table(summary: dict[str, Any]) -> str:
    """Format the list of benchmarks and the failures."""
    lines = [f"{name:26} {'long ' if long else '     '} {arguments}" for name, arguments, long in summary["runs"]]
    return "\n".join([*lines, *(f"failed: {name}" for name in summary["failed"])])
