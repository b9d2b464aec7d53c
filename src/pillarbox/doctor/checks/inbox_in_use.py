"""Whether consumers leave marks."""

from __future__ import annotations

from typing import Final

from pillarbox.doctor.check import NotVisible, Seen, check, passed, warned
from pillarbox.doctor.installation import Installation
from pillarbox.doctor.sql import rows
from pillarbox.i18n import gettext
from pillarbox.wording import age

_DAY: Final = 86_400
_FIX: Final = "pillarbox consume MODULE:CONSUMER  # or the Inbox in your own handlers: docs/inbox.md"


@check(
    "S0-15",
    title=gettext("Sending twice does no harm"),
    why=gettext("After a crash between the broker's answer and the receipt, the event is sent again."),
)
def inbox_in_use(at: Installation) -> Seen:
    consumers = at.inbox.read(rows.consumers)
    if not consumers:
        raise NotVisible("this inbox has no marks", "pillarbox doctor --inbox URL_OF_THE_CONSUMERS_DATABASE")
    for name, seconds in consumers.items():
        text = f"the consumer {name} marked its newest event {age(seconds)} ago"
        if seconds > _DAY and at.outbox.read(rows.sent_within, _DAY, 1):
            yield warned(f"{text}, though events were sent since", _FIX)
        else:
            yield passed(text)
