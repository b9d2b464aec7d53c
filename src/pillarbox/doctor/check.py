"""What a check is made of: a function that yields evidence. Without evidence there is no verdict."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING

from pillarbox.doctor.report import Evidence, Result, Skipped, Verdict
from pillarbox.errors import CheckCrashedError, ConfigError, InvalidUrlError, MissingDependencyError
from pillarbox.logs import get_logger

if TYPE_CHECKING:
    from pillarbox.doctor.installation import Installation

log = get_logger("pillarbox.doctor")

Seen = Iterator[Evidence]
Look = Callable[["Installation"], Seen]


class NotVisible(Exception):
    """Ends a check that cannot read on; what it has seen so far stays."""

    def __init__(self, why: str, fix: str = "") -> None:
        super().__init__(why)
        self.evidence = hidden(why, fix)


class DoesNotApply(Exception):
    """Ends a check that is about something else."""


@dataclass(frozen=True, slots=True)
class Check:
    """``points``: its numbers in the checklists. ``why``: what goes wrong without it, in a sentence."""

    name: str
    points: tuple[str, ...]
    title: str
    why: str
    look: Look

    def run(self, installation: Installation) -> Result | Skipped:
        """Look, and judge by the worst that was seen."""
        evidence: list[Evidence] = []
        try:
            for one in self.look(installation):
                evidence.append(one)
        except NotVisible as error:
            evidence.append(error.evidence)
        except DoesNotApply as error:
            return Skipped(self.name, self.points, str(error))
        except (ConfigError, InvalidUrlError, MissingDependencyError):
            raise  # the arguments are wrong, which concerns every check
        except Exception as error:  # an unfamiliar server may answer anything, and the other checks must still run
            log.debug("the check %s raised an error", self.name, exc_info=True)
            failure = CheckCrashedError(f"The check {self.name} raised {type(error).__name__}: {str(error)[:300]}")
            evidence.append(installation.patience.no_answer(failure).evidence)
        evidence = sorted(evidence or [hidden("nothing was there to read")], key=lambda e: [*Verdict].index(e.verdict))
        return Result(self.name, self.points, self.title, self.why, evidence[0].verdict, tuple(evidence))


def check(*points: str, title: str, why: str) -> Callable[[Look], Check]:
    """Make a function a check of its name."""
    return lambda look: Check(look.__name__.replace("_", "-"), points, title, why, look)


def passed(text: str) -> Evidence:
    """Read, and as it should be."""
    return Evidence(Verdict.PASS, text)


def built_in(text: str) -> Evidence:
    """Pillarbox sees to it; no server was asked."""
    return Evidence(Verdict.BUILT_IN, text)


def hidden(text: str, fix: str = "") -> Evidence:
    """It could not be read."""
    return Evidence(Verdict.NOT_VISIBLE, text, fix)


def warned(text: str, fix: str) -> Evidence:
    """A risk, or something that may be meant so."""
    return Evidence(Verdict.WARN, text, fix)


def failed(text: str, fix: str) -> Evidence:
    """Events are, or can be, lost, stuck, out of order or applied twice."""
    return Evidence(Verdict.FAIL, text, fix)
