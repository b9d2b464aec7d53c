"""Compare Pillarbox ("product") with hand-written code ("raw") on the same servers.

python -m bench drain --database mysql --broker kafka --events 100000 --json
python -m bench latency --database postgres --broker rabbitmq --rate 200
"""

from __future__ import annotations

import argparse
import json
import os
import sys
from typing import Any

from bench import machine
from bench.commands import (
    add,
    batches,
    confirm,
    consume,
    distance,
    drain,
    figures,
    handlers,
    history,
    idle,
    lab,
    latency,
    memory,
    orders,
    peers,
    record,
    rows,
    scale,
    scenarios,
    shards,
    sizing,
    sources,
    takeover,
    tasks,
    web,
    week,
    write,
)
from bench.servers import NoServerError

COMMANDS = (
    peers,
    handlers,
    scale,
    batches,
    scenarios,
    drain,
    sources,
    confirm,
    latency,
    distance,
    idle,
    web,
    write,
    add,
    rows,
    consume,
    history,
    week,
    shards,
    sizing,
    memory,
    takeover,
    tasks,
    orders,
    lab,
    record,
    figures,
)
"""The command modules, in help order. Each has ``add_parser(commands)``, which sets ``run`` and ``table``."""


def main(arguments: list[str] | None = None) -> int:
    """Run a benchmark. Return exit status 0, or 1 if a required server is unavailable."""
    options = parser().parse_args(arguments)
    before = {"load_average_before": machine.load(), "busy_before": machine.busy() if options.json else None}
    try:
        summary: dict[str, Any] = options.run(options)
    except NoServerError as error:
        print(error, file=sys.stderr)
        return 1

    if "machine" in summary:
        summary["machine"] = {**before, **summary["machine"]}  # The command's own, later values take precedence.

    print(json.dumps(summary, indent=2) if options.json else options.table(summary))
    return 0


def parser() -> argparse.ArgumentParser:
    """Build the argument parser and add ``--json`` to every command."""
    root = argparse.ArgumentParser(
        prog="python -m bench", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    commands = root.add_subparsers(required=True, metavar="COMMAND")
    for command in COMMANDS:
        command.add_parser(commands)
    for subparser in commands.choices.values():
        subparser.add_argument("--json", action="store_true", help="print all results and machine details as JSON")

    return root


if __name__ == "__main__":
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # Otherwise each measured process would compile its modules.
    sys.exit(main())
