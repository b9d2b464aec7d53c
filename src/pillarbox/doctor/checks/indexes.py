"""The keys that relays read by, and the server's plan."""

from __future__ import annotations

from pillarbox.db import inspection
from pillarbox.db.schema import outbox_parked, outbox_ready
from pillarbox.doctor.check import Seen, check, failed, passed, warned
from pillarbox.doctor.installation import Installation
from pillarbox.doctor.sql import definitions, settings
from pillarbox.i18n import gettext
from pillarbox.wording import counted


@check(
    "S0-8",
    title=gettext("The relay's read has its index"),
    why=gettext("Without it each read scans and sorts the backlog, and slows down just when it is long."),
)
def indexes(at: Installation) -> Seen:
    at.needs_relays()
    ready, key = at.outbox.table("outbox_ready"), ", ".join(outbox_ready.primary_key.columns.keys())
    found = ", ".join(at.outbox.read(definitions.primary_key, "outbox_ready"))
    if found == key:
        plan = at.outbox.read(definitions.plan_of_read)
        analyze = f"ANALYZE {'TABLE ' if at.outbox.kind == 'mysql' else ''}{ready};"
        yield passed(f"EXPLAIN: {plan.step}") if plan.by_index else warned(f"EXPLAIN: {plan.step}", analyze)
    else:
        fix = f"ALTER TABLE {ready} ADD PRIMARY KEY ({key});{' -- drop the other first' if found else ''}"
        yield failed(f"the primary key of {ready} is {found or 'missing'}", fix)
    yield from _of_parked(at)
    if at.outbox.kind == "postgresql":
        allowed, dead = at.outbox.read(definitions.vacuuming)
        text = f"autovacuum is off, and {ready} has about {counted(dead, 'dead row')}"
        if not allowed:
            yield warned(text, f"ALTER TABLE {ready} RESET (autovacuum_enabled);")
        elif at.outbox.ask(settings.variables, "autovacuum")["autovacuum"] == "off":
            yield warned(text, at.outbox.setting("autovacuum", "on"))


def _of_parked(at: Installation) -> Seen:
    table, there = at.outbox.table("outbox_parked"), at.outbox.read(inspection.indexes, "outbox_parked")
    for name, columns in sorted((str(one.name), one.columns.keys()) for one in outbox_parked.indexes):
        if name not in there:
            index = at.outbox.table(name)
            yield failed(f"the index {index} is missing", f"CREATE INDEX {index} ON {table} ({', '.join(columns)});")
