"""The age of the oldest event that waits, and whether it would ring."""

from __future__ import annotations

from pillarbox.db import modes
from pillarbox.doctor.check import Seen, check, hidden, passed, warned
from pillarbox.doctor.installation import Installation
from pillarbox.doctor.prometheus import LATE, alert_on
from pillarbox.doctor.sql import rows
from pillarbox.i18n import gettext
from pillarbox.ops.sql.backlog import oldest_age
from pillarbox.wording import age


@check(
    "S4-8",
    title=gettext("The backlog is short, and watched"),
    why=gettext("A stalled outbox raises no error in the application: only the age of its events shows it."),
)
def backlog(at: Installation) -> Seen:
    if at.outbox.read(rows.mode) not in (modes.POLLING, modes.LOG, modes.LEAVING):
        yield hidden("no table tells what waits in the database's log", "pillarbox status")
    elif (oldest := at.outbox.read(oldest_age, len(at.outbox.read(rows.partitions)))) is None:
        yield passed("no event waits")
    else:
        text = f"the oldest event has waited for {age(oldest)}"
        yield passed(text) if oldest < at.options.slow else warned(text, "pillarbox status")
    yield from alert_on(at, LATE)
