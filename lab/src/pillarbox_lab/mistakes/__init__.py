"""What not to do beside an outbox: each mistake is run as it is made and as it should be, with the same fault."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from pillarbox.errors import ConfigError
from pillarbox_lab.mistakes import programs
from pillarbox_lab.mistakes.setup import Counted, Setup
from pillarbox_lab.sandboxes import broker_sandbox, database_sandbox


@dataclass(frozen=True, slots=True)
class Mistake:
    """``program`` makes the mistake when it is given True. ``only_on``: the databases where it harms, if not all."""

    name: str
    wrong: str
    right: str
    program: Callable[[Setup, bool], Counted]
    only_on: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Shown:
    """What both programs left behind on ``database``."""

    mistake: Mistake
    database: str
    wrong: Counted
    right: Counted

    @property
    def applies(self) -> bool:
        """Whether it is a mistake on this database."""
        return not self.mistake.only_on or self.database in self.mistake.only_on

    @property
    def as_expected(self) -> bool:
        """The wrong program did harm where it should, and the right one none."""
        return bool(self.wrong.harm) == self.applies and not self.right.harm


MISTAKES: Final = (
    Mistake("ddl", "DDL in the transaction", "DDL before it", programs.ddl, only_on=("mysql", "mariadb")),
    Mistake("other-database", "outbox in another database", "beside the row", programs.other_database),
    Mistake("new-ids", "a new id for each attempt", "one id for the event", programs.new_ids),
    Mistake("swallow", "errors taken for duplicates", "errors raised", programs.swallow),
    Mistake("huge", "one huge transaction", "500 events at a time", programs.huge),
)


def chosen(names: Sequence[str]) -> list[Mistake]:
    """Those of these names, or all. Raises ConfigError (PB-001) for a name that none has."""
    known = {one.name: one for one in MISTAKES}
    if unknown := [name for name in names if name not in known]:
        raise ConfigError(f"There is no mistake {unknown[0]!r}.", fix=f"Name one of: {', '.join(known)}.")
    return [known[name] for name in dict.fromkeys(names or known)]


def show(mistake: Mistake, url: str | None, rounds: int) -> Shown:
    """Run both programs, each in databases of its own on the server at ``url`` (None: SQLite) and an embedded log."""
    counted = {}
    for wrong in (True, False):
        with (
            database_sandbox(url, mistake.name) as database,
            broker_sandbox(None, mistake.name) as broker,
            Setup(database, broker, rounds) as setup,
        ):
            counted[wrong] = mistake.program(setup, wrong)
    return Shown(mistake, database.name, counted[True], counted[False])
