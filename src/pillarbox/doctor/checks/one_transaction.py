"""Business row and event, by PostgreSQL's xmin or MySQL's binary log."""

from __future__ import annotations

from typing import Final

from pillarbox.doctor.check import NotVisible, Seen, check, hidden, passed, warned
from pillarbox.doctor.installation import Installation
from pillarbox.doctor.logged_commits import written_together
from pillarbox.doctor.sql import xmin
from pillarbox.i18n import gettext
from pillarbox.wording import counted

_FIX: Final = "with session.begin(): session.add(row); outbox.add(session, event)"


@check(
    "S0-1",
    "S4-2",
    title=gettext("Row and event share a transaction"),
    why=gettext("A crash between two commits leaves a row without its event, or an event without its row."),
)
def one_transaction(at: Installation) -> Seen:
    if at.outbox.kind == "sqlite":
        raise NotVisible("SQLite keeps no record of which transaction wrote a row")
    if at.outbox.kind == "mysql":
        yield from written_together(at.outbox, "outbox_event", at.options.binlog_from, _FIX)
        return
    compared = at.outbox.read(xmin.events_and_rows, at.options.tables)
    if not compared:
        yield hidden("none of the newest events names an aggregate", 'Event(..., aggregate=("order", order.id))')
    for kind, table, together, apart, unknown in compared:
        text = f"xmin: {counted(together, 'row')} of {table} written with their newest event"
        text += f", {unknown:,} changed or gone since" if unknown else ""
        if table is None:
            yield hidden(f"no table is known whose primary key fits {kind!r}", f"pillarbox doctor --table {kind}=TABLE")
        elif apart:
            yield warned(f"{text}, {len(apart):,} before it or outside its savepoint: {', '.join(apart[:5])}", _FIX)
        else:
            yield passed(text) if together else hidden(text)
