"""Dead letters that wait, and whether one would ring."""

from __future__ import annotations

from pillarbox.doctor.check import Seen, check, passed, warned
from pillarbox.doctor.installation import Installation
from pillarbox.doctor.prometheus import DEAD, alert_on
from pillarbox.doctor.sql import rows
from pillarbox.i18n import gettext
from pillarbox.wording import counted


@check(
    "S0-18",
    title=gettext("Dead letters reach a person"),
    why=gettext("An event that was given up stays unsent, and holds its key, until somebody replays or discards it."),
)
def dead_letters(at: Installation) -> Seen:
    if dead := at.outbox.read(rows.dead_letters):
        yield warned(
            f"{'at least ' if dead == rows.SAMPLE else ''}{counted(dead, 'dead letter')}", "pillarbox dead-letters list"
        )
    else:
        yield passed("no dead letter waits")
    yield from alert_on(at, DEAD)
