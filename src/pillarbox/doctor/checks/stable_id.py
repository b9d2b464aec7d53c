"""The unique key on the event id, which partitioning a table takes away."""

from __future__ import annotations

from pillarbox.doctor.check import Seen, check, failed, passed, warned
from pillarbox.doctor.installation import Installation
from pillarbox.doctor.sql import definitions
from pillarbox.i18n import gettext


@check(
    "S0-7",
    "S4-3",
    title=gettext("Each event has one id of its own"),
    why=gettext("Consumers know a repeat by its id: of two events with one id, the second is never applied."),
)
def stable_id(at: Installation) -> Seen:
    table, keys = at.outbox.table("outbox_event"), at.outbox.read(definitions.unique_keys, "outbox_event")
    if ("event_id",) in keys:
        yield passed(f"{table} has a unique key on event_id")
    elif ("event_id", "id") in keys:
        yield warned(f"{table} is unique on (event_id, id) only, as partitions demand", "Leave Event(id=...) out.")
    else:
        fix = f"CREATE UNIQUE INDEX {table}_event_id ON {table} (event_id);"
        yield failed(f"{table} has no unique key on event_id", fix)
