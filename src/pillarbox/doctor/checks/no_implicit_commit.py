"""Nothing to read: the guards of ``add`` see to it."""

from __future__ import annotations

from pillarbox.doctor.check import Seen, built_in, check
from pillarbox.doctor.installation import Installation
from pillarbox.i18n import gettext


@check(
    "S0-3",
    title=gettext("No DDL commits half a transaction"),
    why=gettext("On MySQL, DDL and LOCK TABLES commit what came before them, whatever follows."),
)
def no_implicit_commit(_at: Installation) -> Seen:
    yield built_in("a transaction with events fails with PB-023 when a statement commits it early")
