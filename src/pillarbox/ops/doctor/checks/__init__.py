"""The checks that `pillarbox doctor` runs, grouped by subject, and the helpers for writing one.

A check is a generator that takes a `CheckContext` and yields `Evidence`. To add a check, decorate it with `@check`,
and list it in `runner.CHECKS`.

The checks examine the setup. For the present state, they report the findings of `pillarbox status` (`list_findings`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass

from pillarbox.ops.doctor.context import CheckContext
from pillarbox.ops.doctor.report import Evidence, Verdict
from pillarbox.ops.sql.findings import Finding
from pillarbox.ops.status.monitor import Status

CheckFunction = Callable[[CheckContext], Iterator[Evidence]]


@dataclass(frozen=True, slots=True)
class Check:
    """A check function and its texts for the report: `title` says what it verifies, and `why` says why that matters."""

    name: str
    title: str
    why: str
    function: CheckFunction


def check(*, title: str, why: str) -> Callable[[CheckFunction], Check]:
    """Declare a check. Its name is the function's name, with hyphens in place of underscores."""
    return lambda function: Check(function.__name__.replace("_", "-"), title, why, function)


def list_findings(status: Status, *causes: str) -> list[Finding]:
    """Return the findings with these causes. Report only their titles, because their evidence can quote payloads."""
    return [finding for finding in status.findings if finding.cause in causes]


def warn_about(findings: list[Finding], fix: str, *, otherwise: str) -> list[Evidence]:
    """Report each finding as a warning. If there is none, pass with the text `otherwise`."""
    return [warned(finding.title, fix) for finding in findings] or [passed(otherwise)]


def passed(text: str) -> Evidence:
    """Report that the setup is correct."""
    return Evidence(Verdict.PASS, text)


def built_in(text: str) -> Evidence:
    """Report a guarantee that Pillarbox provides by design."""
    return Evidence(Verdict.BUILT_IN, text)


def unknown(text: str, fix: str = "") -> Evidence:
    """Report that something could not be checked."""
    return Evidence(Verdict.UNKNOWN, text, fix)


def warned(text: str, fix: str) -> Evidence:
    """Report a risk that may be intentional."""
    return Evidence(Verdict.WARN, text, fix)


def failed(text: str, fix: str) -> Evidence:
    """Report that events can be lost, stuck, reordered or processed twice."""
    return Evidence(Verdict.FAIL, text, fix)
