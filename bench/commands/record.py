"""Run the benchmarks that the documentation shows, and save each result as a JSON file.

Without names, the command skips results that were recorded on an idle machine with the current ``src``. Run it again
to continue after an interruption.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from contextlib import ExitStack
from itertools import groupby
from typing import Any

from bench import machine
from bench.machine import MAX_IDLE_UTILIZATION
from bench.processes.child import CHECKOUT
from bench.runs import RUNS, Run, Summary
from bench.servers import find_server, log_progress
from services.own_connect import kafka_connect
from services.process import ServiceError

RESULTS = CHECKOUT / "bench" / "results"
IDLE_TIMEOUT = 10.0


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser(
        "record", help="record the published results", description=__doc__
    )
    parser.add_argument("names", nargs="*", help="names or name prefixes, as in bench/results; default: all")
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Run each benchmark in a separate process. A failure does not stop the remaining ones."""
    if not _is_source_unchanged_since("HEAD"):
        raise SystemExit("src has uncommitted changes. Commit them, so that the results can name their commit.")

    if options.names:
        chosen = [benchmark for benchmark in RUNS if benchmark.name.startswith(tuple(options.names))]
        if not chosen:
            raise SystemExit(f"No run has such a name. The names are: {', '.join(entry.name for entry in RUNS)}")
    else:
        chosen = [benchmark for benchmark in RUNS if not _is_current(benchmark)]

    log_progress(f"{len(chosen)} runs, about {sum(benchmark.seconds for benchmark in chosen) / 60:.0f} minutes")
    outcomes = {}
    for needs_connect, group in groupby(chosen, key=lambda benchmark: benchmark.needs_kafka_connect):
        with ExitStack() as stack:
            try:
                if needs_connect:
                    stack.enter_context(kafka_connect(find_server("kafka").url))
            except (ServiceError, RuntimeError) as error:
                outcomes |= {benchmark.name: f"FAILED to start Kafka Connect: {error}" for benchmark in group}
                continue

            for benchmark in group:
                outcomes[benchmark.name] = record_result(benchmark)
                log_progress(f"== {benchmark.name}: {outcomes[benchmark.name]}")

    summary = {"bench": "record", "outcomes": outcomes}
    if any(outcome.startswith("FAILED") for outcome in outcomes.values()):
        raise SystemExit(format_table(summary))

    return summary


def record_result(benchmark: Run) -> str:
    """Run a benchmark and write its result to ``bench/results``. Return a line that describes the outcome."""
    log_progress(f"== {benchmark.name}: {benchmark.arguments}")
    started_at = time.monotonic()
    while (busy := machine.busy(1.0)) > MAX_IDLE_UTILIZATION and time.monotonic() < started_at + IDLE_TIMEOUT:
        log_progress(f"waiting, because the CPU is {busy:.0%} busy")

    command = [sys.executable, "-m", "bench", *benchmark.arguments.split(), "--json"]
    process = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False, cwd=CHECKOUT)
    duration = f"{time.monotonic() - started_at:.0f} s (estimate: {benchmark.seconds} s)"
    if process.returncode:
        return f"FAILED after {duration}"

    summary = json.loads(process.stdout)
    summary["commit"] = _git("rev-parse", "--short=8", "HEAD").stdout.strip()
    if summary["bench"] in ("history", "week"):  # They check the CPU again after they have filled the tables.
        busy = summary["machine"]["busy_before"]
    summary["machine"]["busy_before"] = busy
    (RESULTS / f"{benchmark.name}.json").write_text(json.dumps(summary, indent=1) + "\n")
    return duration if busy <= MAX_IDLE_UTILIZATION else f"{duration}, but the CPU was {busy:.0%} BUSY"


def _is_current(benchmark: Run) -> bool:
    path = RESULTS / f"{benchmark.name}.json"
    if not path.exists():
        return False
    summary = json.loads(path.read_text())
    was_idle = summary["machine"]["busy_before"] <= MAX_IDLE_UTILIZATION
    return bool(was_idle and summary.get("commit") and _is_source_unchanged_since(summary["commit"]))


def _is_source_unchanged_since(commit: str) -> bool:
    return _git("diff", "--quiet", commit, "--", "src").returncode == 0


def _git(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["git", *arguments], capture_output=True, text=True, check=False, cwd=CHECKOUT)


def load_results() -> dict[str, Summary]:
    """Load the recorded results by name, in the order of ``RUNS``. Each gets its command's ``arguments``."""
    return {
        benchmark.name: json.loads(path.read_text()) | {"arguments": benchmark.arguments}
        for benchmark in RUNS
        if (path := RESULTS / f"{benchmark.name}.json").exists()
    }


def format_table(summary: dict[str, Any]) -> str:
    lines = [f"{name:36} {outcome}" for name, outcome in summary["outcomes"].items()]
    return "\n".join([*lines, "To update the documentation, run: python -m bench figures"])
