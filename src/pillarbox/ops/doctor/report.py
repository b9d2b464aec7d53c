"""The results of the production readiness checks that `pillarbox doctor` runs."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from pillarbox.errors import PillarboxError


class Verdict(StrEnum):
    """The outcome of a check, ordered from worst to best.

    Example:
        >>> Verdict.FAIL == "fail"
        True
    """

    FAIL = "fail"
    """Events can be lost, stuck, reordered or processed twice."""
    WARN = "warn"
    """The setup has a risk, which may be intentional."""
    UNKNOWN = "unknown"
    """The doctor could not read what it needed, for example because a privilege or an option is missing."""
    PASS = "pass"
    """The doctor checked the server and found no problem."""
    BUILT_IN = "built_in"
    """Pillarbox guarantees this by design, so there is nothing to check."""


@dataclass(frozen=True, slots=True)
class Evidence:
    """One observation that a check made.

    Attributes:
        verdict: How the check rates this observation.
        text: A description of the observation.
        fix: Commands or SQL statements, one per line, that fix the problem or allow the check to run. May be empty.

    Example:
        fixes = [evidence.fix for evidence in result.evidence if evidence.fix]
    """

    verdict: Verdict
    text: str
    fix: str = ""


@dataclass(frozen=True, slots=True)
class Result:
    """The result of one check.

    Attributes:
        name: The name of the check, as used by `Options.only` and `pillarbox doctor --only`.
        title: The property that the check verifies.
        why: A sentence that explains why the property matters.
        verdict: The worst verdict among the evidence.
        evidence: The observations, worst first.

    Example:
        for result in report.results:
            print(result.name, result.verdict)
    """

    name: str
    title: str
    why: str
    verdict: Verdict
    evidence: tuple[Evidence, ...]


@dataclass(frozen=True, slots=True)
class Skipped:
    """A check that does not apply to this setup, such as a Kafka check when the broker is RabbitMQ.

    Attributes:
        name: The name of the check.
        reason: Why the check does not apply.

    Example:
        for skipped in report.skipped:
            print(skipped.name, skipped.reason)
    """

    name: str
    reason: str


@dataclass(frozen=True, slots=True)
class Report:
    """The results of all checks, as returned by `examine`.

    Attributes:
        database: The database URL, with secrets masked.
        broker: The broker URL, with secrets masked, or None if no broker is configured.
        results: The result of each check that applies.
        skipped: The checks that do not apply.
        errors: Errors that prevented checks from finishing, such as an unavailable server, a locked table or a
            timeout. If there are any, the report is incomplete.
        seconds: How long the checks took.

    Example:
        report = examine(config)
        assert not report.errors, "Some checks could not finish."
    """

    database: str
    broker: str | None
    results: tuple[Result, ...]
    skipped: tuple[Skipped, ...]
    errors: tuple[PillarboxError, ...]
    seconds: float

    def with_verdict(self, verdict: Verdict) -> tuple[Result, ...]:
        """Return the results that have a given verdict.

        Args:
            verdict: The verdict to filter by.

        Returns:
            The matching results, in the order in which the checks ran.

        Example:
            >>> from pillarbox import install
            >>> from pillarbox.ops.doctor import Config, examine
            >>> _ = install("sqlite:///shop.db")
            >>> report = examine(Config(database="sqlite:///shop.db"))
            >>> [result.name for result in report.with_verdict(Verdict.FAIL)]  # No relay is running yet.
            ['relays', 'leases']
        """
        return tuple(result for result in self.results if result.verdict is verdict)
