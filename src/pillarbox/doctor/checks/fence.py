"""The fence is in every settlement; only a trigger can get between it and the tables."""

from __future__ import annotations

from typing import Final

from pillarbox.doctor.check import NotVisible, Seen, built_in, check, passed, warned
from pillarbox.doctor.installation import Installation
from pillarbox.doctor.sql import definitions, grants
from pillarbox.i18n import gettext

_FENCED: Final = ("outbox_partition", "outbox_ready", "outbox_parked", "outbox_hold", "outbox_receipt")


@check(
    "S0-13",
    title=gettext("A former owner can record nothing"),
    why=gettext("A relay that wakes after its lease must not overwrite what its successor did."),
)
def fence(at: Installation) -> Seen:
    yield built_in("each settlement checks owner, token and nonce")
    found = at.outbox.read(definitions.triggers, _FENCED)
    for name, table in found:
        drop = f"DROP TRIGGER {at.outbox.quote(name)}{f' ON {table}' if at.outbox.kind == 'postgresql' else ''};"
        yield warned(f"the trigger {name} on {table} can change what relays record", drop)
    if at.outbox.kind == "mysql":
        rights = at.outbox.ask(grants.rights, None, _FENCED).tables
        if not all("TRIGGER" in has for has in rights.values()):
            right = f"TRIGGER ON {at.outbox.quote(at.outbox.url.database or '')}.*"
            raise NotVisible("this user is shown no triggers", at.outbox.grant(right))
    if not found:
        yield passed("no trigger is on the relays' tables")
