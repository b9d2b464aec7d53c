"""Receipts name the place at which the broker has the event."""

from __future__ import annotations

from pillarbox.doctor.check import Seen, built_in, check, passed, warned
from pillarbox.doctor.installation import Installation
from pillarbox.doctor.sql import rows
from pillarbox.i18n import gettext
from pillarbox.wording import counted


@check(
    "S0-5",
    title=gettext("Sent means acknowledged"),
    why=gettext("A send that returned may still lie in the client's buffer, and die with it."),
)
def acknowledged(at: Installation) -> Seen:
    has_offsets = at.broker in ("kafka", "nats", "embedded")
    receipts, placed = at.outbox.read(rows.positions) if has_offsets else (0, 0)
    text = f"{placed:,} of the newest {counted(receipts, 'receipt')} have the broker's offset"
    if not receipts:
        yield built_in("a relay counts an event as sent only after the broker's confirmation of it")
    else:
        yield passed(text) if placed == receipts else warned(text, "pillarbox reconcile --since 1h")
