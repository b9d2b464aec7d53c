"""One event's moments as a picture: a table with a lane for each participant, time going down.

Moments stand at equal distances, since microseconds and leases share one picture; a longer pause is written into it.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Final

from pillarbox_lab.model import Actor, CellResult, RunFacts, TimelineEntry
from pillarbox_lab.report.markup import Markup, cut, el, join
from pillarbox_lab.report.reading import chosen, moments_of
from pillarbox_lab.report.texts import Texts
from pillarbox_lab.report.words import clock_lines, sentence

LIMIT: Final = 60
"""Moments in one picture; an event that was sent again and again may have more."""

_LONG: Final = 0.5  # seconds: from here on a pause is shown
_PROCESSES: Final = frozenset({Actor.APPLICATION, Actor.RELAY, Actor.CONSUMER})
_MARKS: Final = {"step": "●", "fault": "✕", "end": "■"}


def story(texts: Texts, facts: RunFacts, cell: CellResult) -> Markup:
    """What became of one of the worst events, step by step."""
    verdicts = chosen(cell, 1)
    moments = moments_of(cell, verdicts[0].event_id) if verdicts else ()
    if not moments:
        return join([el("h4", texts.timeline), el("p", texts.no_timeline, class_="quiet")])
    left = len(moments) - LIMIT
    said = [
        texts.timeline_of(cut(verdicts[0].event_id, 80), len(cell.verdicts) - 1),
        *clock_lines(texts, facts),
        *([texts.left_out(left)] if left > 0 else []),
    ]
    return join([el("h4", texts.timeline), el("figure", picture(texts, moments), el("figcaption", " ".join(said)))])


def picture(texts: Texts, moments: Sequence[TimelineEntry]) -> Markup:
    """The table of ``moments``, which are in order of time."""
    shown = moments[:LIMIT]
    alive = {lane: _alive(lane, shown) for lane in Actor}
    rows, before = [], shown[0].at
    for at, one in enumerate(shown):
        if one.at - before >= _LONG:
            rows.append(el("tr", el("td", f"… {texts.seconds(one.at - before)} …", colspan=8), class_="pause"))
        before = one.at
        lanes = [
            el("td", _MARKS[one.kind] if one.actor is lane else None, class_="life" if at in alive[lane] else "lane")
            for lane in Actor
        ]
        kind = {"fault": f"{texts.fault}: ", "end": f"{texts.end}: "}.get(one.kind)
        what = el("td", el("b", kind) if kind else None, sentence(texts, cut(one.description, 400)))
        time = el("th", relative(one.at - shown[0].at), scope="row")
        rows.append(el("tr", time, lanes, what, el("td", texts.sources[one.source]), class_=one.kind))
    heads = [el("th", one, scope="col") for one in (texts.time, *texts.lanes.values(), texts.what, texts.source)]
    table = el("table", el("thead", el("tr", heads)), el("tbody", rows), class_="timeline")
    return el("div", table, class_="scroll", tabindex=0)


def relative(seconds: float) -> str:
    """Time since the first moment: microseconds to minutes, short."""
    sign, size = ("-" if seconds < 0 else "+"), abs(seconds)
    if size < 0.00005:
        return "0"
    if size < 1:
        return f"{sign}{size * 1000:.1f} ms"
    return f"{sign}{size:.2f} s" if size < 100 else f"{sign}{size:.0f} s"


def _alive(lane: Actor, moments: Sequence[TimelineEntry]) -> set[int]:
    """The rows in which a participant is at work. A process is until it ends, or meets its fault."""
    own = [at for at, one in enumerate(moments) if one.actor is lane]
    going = [(a, b) for a, b in pairwise(own) if lane not in _PROCESSES or moments[a].kind == "step"]
    return {at for first, last in going for at in range(first, last + 1)}
