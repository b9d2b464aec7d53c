"""Which claim relays choose on this server."""

from __future__ import annotations

from pillarbox.doctor.check import Seen, built_in, check
from pillarbox.doctor.installation import Installation
from pillarbox.i18n import gettext


@check(
    "S0-9",
    title=gettext("The claim fits the server"),
    why=gettext("MySQL before 8.0 and MariaDB before 10.6 have no SKIP LOCKED."),
)
def claim(at: Installation) -> Seen:
    how = "FOR UPDATE SKIP LOCKED" if at.outbox.server.skip_locked else "a conditional UPDATE"
    yield built_in(f"on {at.outbox.server} relays claim partitions with {how}")
