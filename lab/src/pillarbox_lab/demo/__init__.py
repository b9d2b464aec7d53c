"""``pillarbox demo``: an order service notifies a stock service while both are killed repeatedly.

The demo compares three strategies: publishing inside the transaction, publishing after the commit, and the outbox.
"""

from __future__ import annotations

import json
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from functools import partial
from types import FrameType

from pillarbox_lab.demo import screen
from pillarbox_lab.demo.comparison import run_strategy
from pillarbox_lab.demo.options import DemoOptions
from pillarbox_lab.signals import TERMINATION_SIGNALS


def run(options: DemoOptions) -> int:
    """Run the chosen strategies and print the results.

    Returns:
        The exit status: 1 if, with the outbox strategy, an event was published without its order, was lost or was
        applied twice, and 0 otherwise. The other two strategies are expected to fail, so they do not affect the status.
    """
    console = screen.console(quiet=options.json)
    screen.announce(console, options)
    tallies = {}
    kills = {}
    with _exit_on_signals(), screen.live_progress(console) as show:
        for strategy in options.strategies:
            tallies[strategy], kills[strategy] = run_strategy(strategy, options, show)

    screen.report(
        console,
        {screen.TITLES[strategy]: tally for strategy, tally in tallies.items()},
        {screen.TITLES[strategy]: sum(by_role.values()) for strategy, by_role in kills.items()},
    )
    screen.explain(console, tallies)
    if options.json:
        results = {strategy: {**asdict(tally), "kills": kills[strategy]} for strategy, tally in tallies.items()}
        print(json.dumps({"strategies": results, "titles": dict(screen.TITLES)}, indent=2))

    outbox_failed = "outbox" in tallies and not tallies["outbox"].is_consistent
    return 1 if outbox_failed else 0


def run_dashboard_tour(options: DemoOptions) -> int:
    """Run the order service with simulated incidents, and serve its dashboard, for an hour or until Ctrl-C."""
    from pillarbox_lab.demo.dashboard_tour import running_shop  # needs the `dashboard` extra

    announce = partial(print, "Open the dashboard (each link works once):", flush=True)
    with _exit_on_signals(), running_shop(options, announce) as shop:
        shop.play(partial(print, flush=True))
    return 0


@contextmanager
def _exit_on_signals() -> Iterator[None]:
    """Turn SIGINT, SIGTERM and SIGHUP into SystemExit, so that the demo removes its databases and files."""

    def exit_once(number: int, _frame: FrameType | None) -> None:
        # Ignore all further signals, so that they cannot interrupt the cleanup. Each cleanup step has a timeout.
        for handled in previous_handlers:
            signal.signal(handled, signal.SIG_IGN)
        previous_handlers.clear()  # so that the `finally` block does not restore the old handlers
        sys.exit(128 + number)  # the status that a shell reports for a process killed by this signal

    signals = (signal.SIGINT, *TERMINATION_SIGNALS)
    previous_handlers = {number: signal.signal(number, exit_once) for number in signals}
    try:
        yield
    finally:
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)
