"""PostgreSQL: row ids are drawn one by one."""

from __future__ import annotations

from pillarbox.db.inspection import read_sequence
from pillarbox.doctor.check import DoesNotApply, NotVisible, Seen, check, failed, passed
from pillarbox.doctor.installation import Installation
from pillarbox.i18n import gettext


@check(
    "X-3",
    title=gettext("Row ids rise with time"),
    why=gettext(
        "Sessions that cache ids give a later event a lower one, and it overtakes the earlier ones of its key."
    ),
)
def sequence_cache(at: Installation) -> Seen:
    if at.outbox.kind != "postgresql":
        raise DoesNotApply("only for PostgreSQL")
    found = at.outbox.read(read_sequence)
    if found is None:
        column = f"{at.outbox.table('outbox_event')}.id"
        raise NotVisible(f"no sequence belongs to {column}", f"ALTER SEQUENCE NAME OWNED BY {column};")
    name, cache = found
    text = f"{name} has CACHE {cache}"
    yield passed(text) if cache == 1 else failed(text, f"ALTER SEQUENCE {name} CACHE 1;")
