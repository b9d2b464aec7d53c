"""The inbox's primary key, and how it compares."""

from __future__ import annotations

from typing import Final

from pillarbox.doctor.check import Seen, check, failed, passed, warned
from pillarbox.doctor.installation import Installation
from pillarbox.doctor.sql import definitions
from pillarbox.i18n import gettext

_KEY: Final = ("consumer", "event_id")


@check(
    "S0-19",
    "S4-7",
    title=gettext("A unique key decides what was applied"),
    why=gettext("Two deliveries at once both pass a SELECT; only a unique key lets exactly one through."),
)
def unique_mark(at: Installation) -> Seen:
    found = at.inbox.read(definitions.primary_key, "inbox_event")
    text = f"the primary key of inbox_event is {', '.join(found) or 'missing'}"
    fix = f"ALTER TABLE inbox_event ADD PRIMARY KEY (consumer, event_id);{' -- drop the other first' if found else ''}"
    yield passed(text) if found == _KEY else failed(text, fix)
    if at.inbox.kind == "sqlite":
        return
    for column, collation in at.inbox.read(definitions.collations, "inbox_event").items():
        if column in _KEY and collation != "C" and not collation.endswith("_bin"):
            change = {
                "postgresql": f'ALTER {column} TYPE varchar(100) COLLATE "C"',
                "mysql": f"MODIFY {column} varchar(100) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL",
            }[at.inbox.kind]
            yield warned(
                f"{column} compares by the collation {collation}, not by bytes", f"ALTER TABLE inbox_event {change};"
            )
