"""What the doctor found, as plain values."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from pillarbox.errors import PillarboxError


class Verdict(StrEnum):
    """The worst first."""

    FAIL = "fail"
    WARN = "warn"
    NOT_VISIBLE = "not visible"
    PASS = "pass"
    BUILT_IN = "built in"


@dataclass(frozen=True, slots=True)
class Evidence:
    """One thing that was read, and what it means. ``fix`` cures it, or makes it visible; it may have several lines."""

    verdict: Verdict
    text: str
    fix: str = ""


@dataclass(frozen=True, slots=True)
class Result:
    """One check. ``name`` is its anchor in docs/doctor.md, too; ``verdict`` is the worst of its evidence."""

    name: str
    points: tuple[str, ...]
    title: str
    why: str
    verdict: Verdict
    evidence: tuple[Evidence, ...]


@dataclass(frozen=True, slots=True)
class Skipped:
    """A check for another kind of server, or another way of sending."""

    name: str
    points: tuple[str, ...]
    reason: str


@dataclass(frozen=True, slots=True)
class Report:
    """``results`` are in the order of the checklist, and URLs are masked.

    ``unanswered``: servers and tables that were away, locked or too slow. With any, the report is partial.
    """

    database: str
    broker: str | None
    results: tuple[Result, ...]
    skipped: tuple[Skipped, ...]
    unanswered: tuple[PillarboxError, ...]
    seconds: float

    def having(self, verdict: Verdict) -> tuple[Result, ...]:
        """The results with this verdict."""
        return tuple(one for one in self.results if one.verdict is verdict)
