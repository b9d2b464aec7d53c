"""Nothing to read: the inbox sees to it."""

from __future__ import annotations

from pillarbox.doctor.check import Seen, built_in, check
from pillarbox.doctor.installation import Installation
from pillarbox.i18n import gettext


@check(
    "S0-20",
    title=gettext("Only the mark's own conflict is a duplicate"),
    why=gettext(
        "An ORM that flushes late can pass any broken constraint off as a duplicate, and the event is dropped."
    ),
)
def late_flush(_at: Installation) -> Seen:
    yield built_in("the mark is inserted at once, before the handler; any other conflict fails the event")
