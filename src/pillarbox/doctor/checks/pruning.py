"""The oldest receipt against the time that sent events are to stay."""

from __future__ import annotations

from typing import Final

from pillarbox.doctor.check import Seen, check, passed, warned
from pillarbox.doctor.installation import Installation
from pillarbox.doctor.sql import rows
from pillarbox.i18n import gettext
from pillarbox.wording import age

_GRACE: Final = 2 * 86_400  # a pruner may run once a night


@check(
    "S0-17",
    title=gettext("Sent events are removed"),
    why=gettext("An outbox that nobody prunes grows until the disk is full."),
)
def pruning(at: Installation) -> Seen:
    at.needs_relays()
    oldest, keep = at.outbox.read(rows.oldest_receipt), at.config.retention.keep
    if oldest is None:
        yield passed("no sent event waits to be removed")
        return
    text = f"the oldest sent event is {age(oldest)} old, retention.keep is {age(keep)}"
    yield passed(text) if oldest <= keep + _GRACE else warned(text, "pillarbox prune  # or retention.by_relay = true")
