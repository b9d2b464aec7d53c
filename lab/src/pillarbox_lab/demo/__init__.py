"""The story in one command: an order service, a stock service, and what becomes of 1,000 orders when processes die.

Three ways of telling the stock service: inside the transaction, after the commit, and through the outbox. Every process
is real and is killed with SIGKILL at named points while it works.
"""

from __future__ import annotations

import json
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from types import FrameType

from pillarbox_lab.demo.options import DemoOptions


def run(options: DemoOptions) -> int:
    """Run it, print the tables (or JSON), and return 0 when the outbox kept its promise, else 1.

    The naive ways are shown, not judged. The last line is ``ghosts 0, losses 0, applied twice 0`` of the outbox way.
    """
    from pillarbox_lab.demo.comparison import run_way
    from pillarbox_lab.demo.screen import TITLES, announce, console, live, report

    screen = console(quiet=options.json)
    announce(screen, options)
    tallies, kills = {}, {}
    with _ended_by_signals(), live(screen) as show:
        for way in options.ways:
            tallies[way], kills[way] = run_way(way, options, show)
    killed = {TITLES[way]: sum(kills[way].values()) for way in kills}
    report(screen, {TITLES[way]: tallies[way] for way in tallies}, killed)
    if options.json:
        result = {way: {**tallies[way].as_dict(), "kills": kills[way]} for way in tallies}
        json.dump({"ways": result, "titles": dict(TITLES)}, sys.stdout, indent=2)
        print()
    if "outbox" not in tallies:
        return 0
    outbox = tallies["outbox"]
    if not options.json:
        print(f"ghosts {outbox.ghosts}, losses {outbox.losses}, applied twice {outbox.applied_twice}")
    return 0 if outbox.balanced else 1


def run_with_page(options: DemoOptions) -> int:
    """A shop in which things go wrong, and the page on which to mend them, until Ctrl-C or for an hour."""
    from pillarbox_lab.demo.dashboard_tour import living_shop

    announce = partial(print, "Open the page (each address works once):", flush=True)
    with _ended_by_signals(), living_shop(options, announce) as shop:
        shop.play(partial(print, flush=True))
    return 0


@contextmanager
def _ended_by_signals() -> Iterator[None]:
    """Ctrl-C, SIGTERM and a closed terminal unwind the stack, so that what was made is removed; the exit code tells."""

    def end(number: int, _frame: FrameType | None) -> None:
        for each in before:  # an impatient second one must not interrupt the removal; its steps have deadlines
            signal.signal(each, signal.SIG_IGN)
        before.clear()  # nor the process on its way out
        sys.exit(128 + number)

    names = ("SIGINT", "SIGTERM", "SIGHUP")  # Windows has no SIGHUP
    before = {each: signal.signal(each, end) for name in names if (each := getattr(signal, name, None)) is not None}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


__all__ = ["DemoOptions", "run", "run_with_page"]
