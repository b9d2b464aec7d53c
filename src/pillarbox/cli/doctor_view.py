"""The doctor's report in a terminal: the worst comes last, where the eye is when the command ends."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from rich.text import Text

from pillarbox.doctor import Evidence, Report, Result, Verdict
from pillarbox.masking import printable

_STYLES: Final = {
    Verdict.FAIL: "bold red",
    Verdict.WARN: "bold yellow",
    Verdict.NOT_VISIBLE: "cyan",
    Verdict.PASS: "green",
    Verdict.BUILT_IN: "green",
}
_BAD: Final = (Verdict.FAIL, Verdict.WARN)
_WELL: Final = (Verdict.PASS, Verdict.BUILT_IN)


def for_people(report: Report) -> Text:
    """Every verdict is a word, too: nothing is said by colour alone."""
    return Text("\n").join(_lines(report))


def _lines(report: Report) -> Iterator[Text]:
    yield _line("database", report.database)
    yield _line("broker", report.broker or "-")
    for skipped in report.skipped:
        yield _line("left out", f"{', '.join(skipped.points)} {skipped.name}: {skipped.reason}")
    yield Text()
    # What did not answer is said once, below, and not by each check that it hit.
    errors = {f"[{one.code}] {one.message}": one for one in report.unanswered}
    for verdict in reversed(Verdict):
        for result in report.having(verdict):
            evidence = [one for one in result.evidence if one.text not in errors]
            if evidence and evidence[0].verdict is verdict:
                yield from _result(result, evidence)
    for text, error in errors.items():
        hit = [one.points[0] for one in report.results if any(seen.text == text for seen in one.evidence)]
        yield Text()
        yield _line("NO ANSWER", text, "bold red")
        yield _line("not visible", ", ".join(hit))
        yield _line("fix", error.how_to_fix)
    yield Text()
    counts = [Text(f"{len(report.having(one))} {one}", _STYLES[one] if report.having(one) else "") for one in Verdict]
    partial = " The report is partial." if errors else ""
    yield Text(", ").join(counts).append(f" ({report.seconds:.1f} s).{partial}")


def _result(result: Result, evidence: list[Evidence]) -> Iterator[Text]:
    bad = result.verdict in _BAD
    if result.verdict not in _WELL:
        yield Text()
    head = _line(result.verdict.upper() if bad else result.verdict, "", _STYLES[result.verdict])
    yield head.append(f"{', '.join(result.points)} {result.name}: ", "dim").append(result.title, "bold")
    for one in evidence:
        if result.verdict in _WELL:
            yield _line("", f"  {one.text}")
        else:
            yield _line("fine" if one.verdict in _WELL else "found" if one.verdict in _BAD else "unknown", one.text)
        for number, command in enumerate(one.fix.splitlines()):
            yield _line("" if number else "fix" if one.verdict in _BAD else "to see it", command)
    if bad:
        yield _line("why", result.why)


def _line(label: str, text: str, style: str = "dim") -> Text:
    return Text.assemble((f"{label:>11}", style), "  ", printable(text))
