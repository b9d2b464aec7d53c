"""Who sends: the relays that live, and others who can read the events."""

from __future__ import annotations

from pillarbox.doctor.check import Seen, check, failed, passed, warned
from pillarbox.doctor.installation import Installation
from pillarbox.doctor.sql import activity, rows
from pillarbox.i18n import gettext
from pillarbox.wording import counted


@check(
    "S0-10",
    "S4-5",
    title=gettext("Each event has one sender"),
    why=gettext("With no relay nothing leaves; with a sender that takes no lease, everything leaves twice."),
)
def relays(at: Installation) -> Seen:
    at.needs_relays()
    living = at.outbox.read(rows.relays)
    if living:
        yield passed(f"{counted(len(living), 'relay')} alive: {', '.join(sorted(living)[:5])}")
    else:
        yield failed("no relay is alive", "pillarbox relay")
    if at.outbox.kind == "postgresql":
        for name in at.outbox.read(activity.publications):
            fix = f"ALTER PUBLICATION {name} DROP TABLE {at.outbox.table('outbox_event')}; -- if its reader sends them"
            yield warned(f"the publication {name} hands out the events, too", fix)
