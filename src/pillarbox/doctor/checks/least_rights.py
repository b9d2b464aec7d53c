"""What each role's user may do with our tables, against what the role needs."""

from __future__ import annotations

from typing import Final

from pillarbox.db.inspection import read_sequence
from pillarbox.db.schema import inbox_metadata, outbox_metadata
from pillarbox.doctor.check import NotVisible, Seen, check, failed, hidden, passed, warned
from pillarbox.doctor.database import Database
from pillarbox.doctor.installation import Installation
from pillarbox.doctor.sql import grants, rows
from pillarbox.i18n import gettext
from pillarbox.wording import counted

_NAME_THEM: Final = "pillarbox doctor --role writer=USER --role relay=USER --role consumer=USER"


@check(
    "X-6",
    title=gettext("Each role has its rights, and no more"),
    why=gettext("A missing right stops events; one too many lets a bug or an intruder forge or delete them."),
)
def least_rights(at: Installation) -> Seen:
    at.outbox.needs_a_server()
    if not at.options.roles:
        raise NotVisible("which user has which role is not known", _NAME_THEM)
    at.needs_relays()
    for user in dict.fromkeys(at.options.roles.values()):
        roles = [role for role, name in at.options.roles.items() if name == user]
        if of_outbox := [role for role in roles if role != "consumer"]:
            yield from _on_tables(at.outbox, user, of_outbox, [*outbox_metadata.tables])
        if "consumer" in roles and at.inbox.kind != "sqlite":
            at.inbox.read(rows.consumers)  # is there an inbox?
            yield from _on_tables(at.inbox, user, ["consumer"], [*inbox_metadata.tables])
        if "writer" in roles and at.outbox.kind == "postgresql":
            yield from _on_sequence(at.outbox, user)


def _on_tables(database: Database, user: str, roles: list[str], tables: list[str]) -> Seen:
    found = database.ask(grants.rights, user, tables, right="SELECT ON mysql.*")
    who = f"{found.account} ({', '.join(roles)})"
    if not found.complete:
        yield hidden(f"{who} has roles or partial revokes, which are not followed", f"SHOW GRANTS FOR {found.account};")
        return
    give, take = [], []
    for table, has in sorted(found.tables.items()):
        needs = {right for role in roles for right in grants.NEEDS[role].get(table, ())}
        if missing := needs - has:
            give.append(f"GRANT {', '.join(sorted(missing))} ON {database.table(table)} TO {found.account};")
        if excess := has - needs - grants.READ:
            take.append(f"REVOKE {', '.join(sorted(excess))} ON {database.table(table)} FROM {found.account};")
    if give:
        yield failed(f"{who} lacks rights on {counted(len(give), 'table')}", "\n".join(give))
    if found.administrator:
        yield warned(
            f"{who} {found.administrator}", f"pillarbox doctor --role {roles[0]}=NEW_USER  # prints its GRANTs"
        )
    elif take:
        yield warned(f"{who} has more rights than it needs on {counted(len(take), 'table')}", "\n".join(take))
    elif not give:
        yield passed(f"{who} may change no more of the {database.part} than it needs to")


def _on_sequence(database: Database, user: str) -> Seen:
    found = database.read(read_sequence)
    if found and not database.ask(grants.may_draw, user, found[0]):
        account = database.ask(grants.account, user)
        yield failed(f"{account} (writer) may not draw row ids", f"GRANT USAGE ON SEQUENCE {found[0]} TO {account};")
