"""How many events a transaction holds, and how long it stays open."""

from __future__ import annotations

from pillarbox.doctor.check import Seen, built_in, check, passed, warned
from pillarbox.doctor.installation import Installation
from pillarbox.doctor.sql import xmin
from pillarbox.i18n import gettext
from pillarbox.outbox.outbox import MAX_EVENTS
from pillarbox.wording import age, counted


@check(
    "S0-2",
    title=gettext("Transactions are small"),
    why=gettext("A long transaction holds its locks, and all its events, until it ends."),
)
def small_transactions(at: Installation) -> Seen:
    if at.outbox.kind == "postgresql" and (most := at.outbox.read(xmin.largest_transaction)):
        text = f"the largest of the newest transactions added {counted(most, 'event')}"
        yield passed(text) if most <= MAX_EVENTS else warned(text, f"Outbox(max_events={MAX_EVENTS})  # split the work")
    else:
        yield built_in(f"add refuses more than max_events ({MAX_EVENTS:,} by default) in a transaction: PB-025")
    if at.outbox.kind == "sqlite":
        return
    slow = [one for one in at.transactions if one.open_for >= at.options.slow]
    for one in slow[:5]:
        text = f"session {one.session} ({one.user}) has been in its transaction for {age(one.open_for)}"
        yield warned(text, f"{one.kill} -- rolls it back; better: commit in parts")
    if not slow:
        yield passed(f"no writing transaction has been open for {age(at.options.slow)}")
