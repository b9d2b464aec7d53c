"""Partitions without an owner, and those whose owners keep dying."""

from __future__ import annotations

from pillarbox.doctor.check import Seen, check, failed, passed, warned
from pillarbox.doctor.installation import Installation
from pillarbox.doctor.sql import rows
from pillarbox.i18n import gettext
from pillarbox.wording import counted


@check(
    "S0-12",
    title=gettext("A dead relay's work is taken over"),
    why=gettext("The events of a partition that nobody owns wait, without any error."),
)
def leases(at: Installation) -> Seen:
    at.needs_relays()
    partitions = at.outbox.read(rows.partitions)
    leased = sum(one.leased for one in partitions)
    text = f"{leased} of {counted(len(partitions), 'partition')} have an owner whose lease runs"
    if not leased:
        yield failed(text, "pillarbox relay" if partitions else "pillarbox init")
    elif leased < len(partitions):
        yield warned(text, "pillarbox status  # a handover takes a second or two")
    else:
        yield passed(text)
    if crashing := [str(one.number) for one in partitions if one.crashes > 1]:
        yield warned(f"relays have died several times in a row in partition {', '.join(crashing)}", "pillarbox status")
