"""Print the final report of an example."""

from collections.abc import Mapping
from pathlib import Path

from pillarbox_lab.demo.screen import console, report
from pillarbox_lab.verdict import Tally


def print_report(
    of: str, tallies: Mapping[str, Tally], kills: Mapping[str, int], facts: Mapping[str, object], folder: Path
) -> None:
    """Print the two tables of ``pillarbox demo`` with a row per consumer, followed by the example's own statistics."""
    report(console(quiet=False), tallies, kills, by="consumer", of=of)

    width = max(map(len, facts))
    for name, value in facts.items():
        print(f"{name:{width}}  {value!s:>8}")
    print(f"\n{folder}/backlog.svg shows the backlog. The services' logs are in the same folder.")
