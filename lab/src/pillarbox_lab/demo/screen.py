"""The demo's terminal output: live progress, two tables of results, and their explanation."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from rich.console import Console
from rich.live import Live
from rich.table import Table

from pillarbox_lab.demo.comparison import Progress
from pillarbox_lab.demo.options import DemoOptions, Strategy
from pillarbox_lab.verdict import Tally

TITLES: Mapping[Strategy, str] = {
    "inside": "publish before commit",
    "after": "publish after commit",
    "outbox": "outbox and inbox",
}
_NEXT_STEPS = (
    ("demo --dashboard", "Resolve staged incidents in the web dashboard."),
    ("lab run", "Test more failures, and get an HTML report."),
)


def announce(console: Console, options: DemoOptions) -> None:
    """Explain what the demo is about to do."""
    console.print(
        f"A shop places {options.orders:,} orders and publishes an event for each one. A stock service consumes the "
        f"events and reserves the goods. {options.failing:.0%} of the orders are rolled back, and processes are killed "
        "and restarted along the way. Every committed order should get exactly one reservation.\n",
        highlight=False,
    )


@contextmanager
def live_progress(console: Console) -> Iterator[Callable[[Progress], None]]:
    """Yield a function that updates a live table. If the output is not a terminal, the function does nothing."""
    rows: dict[Strategy, Progress] = {}
    if not console.is_terminal:
        yield lambda progress: None
        return

    with Live(_render_progress(rows), console=console, refresh_per_second=8, transient=True) as view:

        def show(progress: Progress) -> None:
            rows[progress.strategy] = progress
            view.update(_render_progress(rows))

        yield show


def _render_progress(rows: Mapping[Strategy, Progress]) -> Table:
    table = Table(title="Placing orders and killing processes …", title_justify="left")
    for column in ("strategy", "orders", "waiting in the outbox", "sent", "applied", "killed"):
        table.add_column(column, justify="left" if column in ("strategy", "killed") else "right")
    for strategy, progress in rows.items():
        killed = ", ".join(f"{role} {times}x" for role, times in progress.kills.items() if times)
        waiting = "-" if progress.waiting is None else str(progress.waiting)
        sent = "-" if progress.sent is None else str(progress.sent)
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
    """Print a table of totals and a table of problems. ``by`` and ``of`` are the headings of the first two columns."""
    counts = Table(title="Totals", title_justify="left")
    problems = Table(title="What went wrong", title_justify="left")
    for table in (counts, problems):
        table.add_column(by, no_wrap=True)
    for column in (of, "events", "published", "applied", "processes killed"):
        counts.add_column(column, justify="right")
    for column in ("ghosts", "losses", "duplicates delivered", "applied twice"):  # a ghost is an event without an order
        problems.add_column(column, justify="right")

    for title, tally in tallies.items():
        killed = str(kills.get(title, "-"))
        counts.add_row(
            title, str(tally.orders), str(tally.events or "-"), str(tally.published), str(tally.applied), killed
        )
        duplicates = "-" if tally.duplicates_delivered is None else str(tally.duplicates_delivered)
        problems.add_row(
            title,
            _color_problem_count(tally.ghosts),
            _color_problem_count(tally.losses),
            duplicates,
            _color_problem_count(tally.applied_twice),
        )

    console.print(counts)
    console.print(problems)


def explain(console: Console, tallies: Mapping[Strategy, Tally]) -> None:
    """Say what the tables show and what to try next."""
    console.print("\n[bold]What the tables show[/]")
    for strategy, tally in tallies.items():
        console.print(f"\n[bold]{TITLES[strategy].capitalize()}:[/] {describe(strategy, tally)}", highlight=False)

    if outbox := tallies.get("outbox"):
        counts = f"ghosts {outbox.ghosts}, losses {outbox.losses}, applied twice {outbox.applied_twice}"
        console.print(f"\nResult with the outbox: {counts}.", highlight=False)

    console.print("\n[bold]What to try next[/]\n")
    for arguments, purpose in _NEXT_STEPS:
        console.print(f"{purpose}\n  {_pillarbox_command()} {arguments}", highlight=False, markup=False, soft_wrap=True)
    console.print("Use Pillarbox in your own application.\n  Start with docs/getting-started/ in the repository.")


def describe(strategy: Strategy, tally: Tally) -> str:
    """Describe one strategy's result. Only the problems that occurred are mentioned."""
    sentences = []
    if tally.ghosts:
        sentences.append(f"{_pluralize(tally.ghosts, 'event')} announced an order that was never committed (ghosts).")
    if tally.losses:
        sentences.append(f"{_pluralize(tally.losses, 'committed order')} never reached the stock service (losses).")
    if tally.applied_twice:
        cause = "" if strategy == "outbox" else ", because this consumer does not detect duplicates"
        sentences.append(f"Stock was reserved twice for {_pluralize(tally.applied_twice, 'order')}{cause}.")

    if tally.is_consistent:
        sentences.append("Every committed order got exactly one reservation, and no other order got one.")
        if tally.duplicates_delivered:
            duplicates = _pluralize(tally.duplicates_delivered, "duplicate message")
            sentences.append(f"The crashes caused {duplicates}, which the inbox recognized and skipped.")

    return " ".join(sentences)


def _pluralize(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def _pillarbox_command() -> str:
    """Return the command that runs Pillarbox. `make demo` uses a virtual environment that is not on the PATH."""
    installed = shutil.which("pillarbox", path=Path(sys.executable).parent)
    if shutil.which("pillarbox") or not installed:
        return "pillarbox"
    script = Path(installed)
    return str(script.relative_to(Path.cwd()) if script.is_relative_to(Path.cwd()) else script)


def _color_problem_count(number: int) -> str:
    return f"[bold red]{number}[/]" if number else "[green]0[/]"


def console(*, quiet: bool) -> Console:
    """Return a console on standard output. A quiet console prints nothing, which keeps `--json` output valid."""
    return Console(file=sys.stderr if quiet else sys.stdout, quiet=quiet)
