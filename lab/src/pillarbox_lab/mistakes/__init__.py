"""Demonstrates common outbox mistakes by running a wrong and a correct program against the same fault."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from pillarbox.errors import ConfigError
from pillarbox_lab.mistakes import programs
from pillarbox_lab.mistakes.harness import Harness, Measurements
from pillarbox_lab.sandboxes import broker_sandbox, database_sandbox


@dataclass(frozen=True, slots=True)
class Mistake:
    """A common mistake and its correction.

    Attributes:
        name: The name used on the command line.
        wrong: A short description of the mistake.
        right: A short description of the correction.
        program: Runs the wrong variant if its second argument is True, and the correct variant otherwise.
        only_on: The databases on which the mistake causes harm. Empty means all.
    """

    name: str
    wrong: str
    right: str
    program: Callable[[Harness, bool], Measurements]
    only_on: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class MistakeResult:
    """The measurements of the wrong and the correct program on ``database``."""

    mistake: Mistake
    database: str
    wrong: Measurements
    right: Measurements

    @property
    def applies(self) -> bool:
        """Whether the mistake causes harm on this database."""
        return not self.mistake.only_on or self.database in self.mistake.only_on

    @property
    def as_expected(self) -> bool:
        """Whether the wrong program caused harm exactly when `applies` is true, and the correct one caused none."""
        return bool(self.wrong.harm) == self.applies and not self.right.harm


MISTAKES: Final = (
    Mistake(
        "ddl", "DDL in the transaction", "DDL before it", programs.run_ddl_in_transaction, only_on=("mysql", "mariadb")
    ),
    Mistake("other-database", "outbox in another database", "in the same database", programs.use_other_database),
    Mistake("new-ids", "a new ID for each attempt", "one ID per event", programs.send_with_new_ids),
    Mistake("swallow", "errors treated as duplicates", "errors raised", programs.swallow_errors),
    Mistake("huge", "one huge transaction", "500 events at a time", programs.add_huge_transaction),
)


def select_mistakes(names: Sequence[str]) -> list[Mistake]:
    """Return the named mistakes, or all if ``names`` is empty. Raise ``ConfigError`` (PB-001) for an unknown name."""
    known = {mistake.name: mistake for mistake in MISTAKES}
    if unknown := [name for name in names if name not in known]:
        raise ConfigError(f"Unknown mistake {unknown[0]!r}.", fix=f"Choose from: {', '.join(known)}.")
    return [known[name] for name in dict.fromkeys(names or known)]


def run_mistake(mistake: Mistake, url: str | None, rounds: int) -> MistakeResult:
    """Run both variants, each with its own databases and database broker. If ``url`` is None, use SQLite."""
    measurements = {}
    for wrong in (True, False):
        with (
            database_sandbox(url, mistake.name) as database,
            broker_sandbox(None, mistake.name) as broker,
            Harness(database, broker, rounds) as harness,
        ):
            measurements[wrong] = mistake.program(harness, wrong)

    return MistakeResult(mistake, database.name, measurements[True], measurements[False])
