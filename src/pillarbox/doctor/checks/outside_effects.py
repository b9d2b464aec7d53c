"""Calls to the outside whose outcome nobody knows."""

from __future__ import annotations

from typing import Final

from pillarbox.doctor.check import Seen, check, passed, warned
from pillarbox.doctor.installation import Installation
from pillarbox.doctor.sql import rows
from pillarbox.i18n import gettext
from pillarbox.ops.effects import in_doubt
from pillarbox.wording import age, counted

_AT_WORK: Final = 300  # seconds for which a call may still be running, or be tried again


@check(
    "S0-22",
    title=gettext("No effect outside is in doubt"),
    why=gettext("No rollback takes a payment or a mail back: after a lost answer somebody has to find out."),
)
def outside_effects(at: Installation) -> Seen:
    found = at.inbox.read(lambda connection: in_doubt(connection, older_than=_AT_WORK, limit=rows.SAMPLE))
    if not found:
        yield passed(f"inbox_effect has no call in doubt that is older than {age(_AT_WORK)}")
        return
    many = f"{'at least ' if len(found) == rows.SAMPLE else ''}{counted(len(found), 'call')}"
    yield warned(f"{many} in doubt, the oldest is {found[0].step!r} of {found[0].consumer}", "pillarbox effects list")
