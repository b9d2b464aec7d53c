"""Mark and the handler's rows, by PostgreSQL's xmin or MySQL's binary log."""

from __future__ import annotations

from typing import Final

from pillarbox.doctor.check import NotVisible, Seen, check, hidden, passed, warned
from pillarbox.doctor.installation import Installation
from pillarbox.doctor.logged_commits import written_together
from pillarbox.doctor.sql import rows, xmin
from pillarbox.i18n import gettext
from pillarbox.wording import counted

_FIX: Final = "def handler(event: Received, session: Session): ...  # write through this session, and no other"


@check(
    "S0-21",
    title=gettext("Mark and effect share a transaction"),
    why=gettext("A crash between two commits applies an event twice, or marks one that was never applied."),
)
def mark_and_effect(at: Installation) -> Seen:
    if at.inbox.kind == "sqlite":
        raise NotVisible("SQLite keeps no record of which transaction wrote a row")
    consumers = at.inbox.read(rows.consumers)
    if not consumers:
        raise NotVisible("this inbox has no marks", "pillarbox doctor --inbox URL_OF_THE_CONSUMERS_DATABASE")
    if at.inbox.kind == "mysql":
        elsewhere = at.outbox.kind == "mysql" and at.inbox.url[3:5] != at.outbox.url[3:5]  # host and port
        yield from written_together(at.inbox, "inbox_event", None if elsewhere else at.options.binlog_from, _FIX)
        return
    for name in consumers:
        marks, together, complete = at.inbox.read(xmin.marks_and_rows, name)
        text = f"xmin: {together} of the newest {counted(marks, 'mark')} of {name} found with a row of theirs"
        if together:
            yield passed(text)
        else:
            yield warned(text, _FIX) if complete else hidden(f"{text}; some tables are too large, or may not be read")
