"""The demo's terminal output: live progress, then two tables of results."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

from rich.console import Console
from rich.live import Live
from rich.table import Table

from pillarbox_lab.demo.comparison import Progress
from pillarbox_lab.demo.options import DemoOptions, Strategy
from pillarbox_lab.verdict import Tally

TITLES: Mapping[Strategy, str] = {
    "inside": "publish inside the transaction",
    "after": "publish after the commit",
    "outbox": "outbox, relay and inbox",
}


def announce(console: Console, options: DemoOptions) -> None:
    """Explain what the demo is about to do."""
    console.print(
        f"Placing {options.orders:,} orders with each strategy while killing processes. {options.failing:.0%} of the "
        "orders are rolled back, and no consumer should receive those.",
        highlight=False,
    )


@contextmanager
def live_progress(console: Console) -> Iterator[Callable[[Progress], None]]:
    """Yield a function that updates a live table. If the output is not a terminal, the function does nothing."""
    rows: dict[Strategy, Progress] = {}
    if not console.is_terminal:
        yield lambda progress: None
        return
    with Live(_progress(rows), console=console, refresh_per_second=8, transient=True) as view:

        def show(progress: Progress) -> None:
            rows[progress.strategy] = progress
            view.update(_progress(rows))

        yield show


def _progress(rows: Mapping[Strategy, Progress]) -> Table:
    table = Table(title="Placing orders and killing processes …", title_justify="left")
    for column in ("strategy", "orders", "waiting in the outbox", "sent", "applied", "killed"):
        table.add_column(column, justify="left" if column in ("strategy", "killed") else "right")
    for strategy, progress in rows.items():
        killed = ", ".join(f"{role} {times}x" for role, times in progress.kills.items() if times)
        waiting, sent = ("-" if count is None else str(count) for count in (progress.waiting, progress.sent))
        table.add_row(TITLES[strategy], str(progress.orders), waiting, sent, str(progress.applied), killed)
    return table


def report(
    console: Console,
    tallies: Mapping[str, Tally],
    kills: Mapping[str, int],
    *,
    by: str = "strategy",
    of: str = "orders",
) -> None:
    """Print a table of totals and a table of faults. ``by`` and ``of`` are the headings of the first two columns."""
    counts = Table(title="Totals", title_justify="left")
    faults = Table(title="What went wrong", title_justify="left")
    for table in (counts, faults):
        table.add_column(by)
    for column in (of, "events", "published", "applied", "processes killed"):
        counts.add_column(column, justify="right")
    for column in ("ghosts", "losses", "duplicates delivered", "applied twice"):
        faults.add_column(column, justify="right")
    for title, tally in tallies.items():
        killed = str(kills.get(title, "-"))
        counts.add_row(
            title, str(tally.orders), str(tally.events or "-"), str(tally.published), str(tally.applied), killed
        )
        duplicates = "-" if tally.duplicates_delivered is None else str(tally.duplicates_delivered)
        faults.add_row(
            title, _highlight(tally.ghosts), _highlight(tally.losses), duplicates, _highlight(tally.applied_twice)
        )
    console.print(counts)
    console.print(faults)


def _highlight(number: int) -> str:
    return f"[bold red]{number}[/]" if number else "[green]0[/]"


def console(*, quiet: bool) -> Console:
    """Return a console on standard output. A quiet console prints nothing, so that the output can be JSON."""
    return Console(file=sys.stderr if quiet else sys.stdout, quiet=quiet)
