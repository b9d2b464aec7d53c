"""What an example prints at its end."""

from collections.abc import Mapping
from pathlib import Path

from pillarbox_lab.demo.screen import console, report
from pillarbox_lab.verdict import Tally


def print_account(
    of: str, tallies: Mapping[str, Tally], kills: Mapping[str, int], facts: Mapping[str, object], folder: Path
) -> None:
    """The two tables of ``pillarbox demo``, a row for each consumer; then the example's own facts."""
    report(console(quiet=False), tallies, kills, by="consumer", of=of)
    width = max(map(len, facts))
    for name, value in facts.items():
        print(f"{name:{width}}  {value!s:>8}")
    print(f"\n{folder}/backlog.svg shows the backlog; the services' logs are beside it.")
