"""What a user of the database may do with our tables, and what each role needs."""

from __future__ import annotations

import fnmatch
import glob
import re
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from sqlalchemy import Connection, text

from pillarbox.db.naming import naming_of
from pillarbox.db.schema import outbox_metadata

READ: Final = frozenset({"SELECT"})
ADD: Final = READ | {"INSERT"}
WRITE: Final = ADD | {"UPDATE", "DELETE"}

NEEDS: Final[Mapping[str, Mapping[str, frozenset[str]]]] = {
    "writer": {"outbox_meta": READ, "outbox_event": ADD, "outbox_ready": ADD, "outbox_parked": ADD},
    # With pruning, which locks and deletes events.
    "relay": dict.fromkeys(outbox_metadata.tables, WRITE) | {"outbox_meta": READ, "outbox_event": WRITE - {"INSERT"}},
    "consumer": {"inbox_event": ADD, "inbox_effect": WRITE},
    "reader": dict.fromkeys(outbox_metadata.tables, READ),
}
"""Role -> table -> rights."""

_POSTGRES: Final = WRITE | {"TRUNCATE", "TRIGGER"}
_MYSQL: Final = WRITE | {"DROP", "ALTER", "TRIGGER"}
_GRANT: Final = re.compile(r'GRANT (.+) ON ([`"].{1,200}?[`"]|\*)\.([`"].{1,200}?[`"]|\*) TO ')


class Rights(NamedTuple):
    """``account``: as GRANT names it. ``tables``: by our names. ``administrator``: why it may do anything, if so.

    ``complete`` is False where MySQL's roles or partial revokes change the picture.
    """

    account: str
    tables: Mapping[str, frozenset[str]]
    administrator: str = ""
    complete: bool = True


def account(connection: Connection, user: str | None = None) -> str:
    """The user (on MySQL ``name`` or ``name@host``) as GRANT names it; None is the connection's own."""
    user = user or str(connection.scalar(text("SELECT CURRENT_USER")))
    if connection.dialect.name == "postgresql":
        return str(connection.scalar(text("SELECT quote_ident(:user)"), {"user": user}))
    parts = user.rsplit("@", 1) if "@" in user else (user, "%")
    return "@".join("`" + part.replace("`", "``") + "`" for part in parts)


def rights(connection: Connection, user: str | None, tables: Collection[str]) -> Rights:
    """The server raises for a user whom it does not know; MySQL also without SELECT on ``mysql``, for another one."""
    return (_on_postgres if connection.dialect.name == "postgresql" else _on_mysql)(connection, user, tables)


def may_draw(connection: Connection, user: str, sequence: str) -> bool:
    """PostgreSQL: whether the user may take numbers from the sequence."""
    sql = "SELECT has_sequence_privilege(CAST(:user AS name), CAST(:sequence AS text), 'USAGE')"
    return bool(connection.scalar(text(sql), {"user": user, "sequence": sequence}))


def _on_postgres(connection: Connection, user: str | None, tables: Collection[str]) -> Rights:
    naming, who = naming_of(connection), "coalesce(CAST(:user AS name), current_user)"
    sql = (
        "SELECT relname, ARRAY(SELECT one FROM unnest(CAST(:rights AS text[])) one"
        f" WHERE has_table_privilege({who}, oid, one)), pg_has_role({who}, relowner, 'USAGE')"
        " FROM pg_class WHERE relname = ANY(:names) AND pg_table_is_visible(oid)"
    )
    names = {naming.name(one): one for one in tables}
    found = connection.execute(text(sql), {"user": user, "rights": [*_POSTGRES], "names": [*names]}).all()
    owner = "has the rights of the tables' owner" if any(owns for _, _, owns in found) else ""
    return Rights(account(connection, user), {names[name]: frozenset(has) for name, has, _ in found}, owner)


def _on_mysql(connection: Connection, user: str | None, tables: Collection[str]) -> Rights:
    named, database = account(connection, user), connection.scalar(text("SELECT DATABASE()"))
    sql = f"SHOW GRANTS FOR {named}".replace(":", r"\:") if user else "SHOW GRANTS"
    lines = [
        line for line in connection.scalars(text(sql)) if " ON " not in line or line.startswith(("GRANT", "REVOKE"))
    ]
    found = dict.fromkeys(tables, frozenset[str]())
    administrator = ""
    for granted in filter(None, map(_GRANT.match, lines)):
        has = _MYSQL if granted[1] == "ALL PRIVILEGES" else _MYSQL & {*granted[1].split(", ")}
        schema, table = granted[2].strip('`"'), granted[3].strip('`"')
        if schema == "*" or _like(schema, database):
            found |= {one: found[one] | has for one in tables if table in ("*", naming_of(connection).name(one))}
            if table == "*" and has - READ:
                administrator = f"has {', '.join(sorted(has))} on all of {schema}.*"
    complete = all(" ON " in line and line.startswith("GRANT") for line in lines)
    return Rights(named, found, administrator, complete)


def _like(pattern: str, name: str) -> bool:
    r"""A grant names its database by a pattern.

    >>> _like(r"shop\_%", "shop_eu"), _like(r"shop\_%", "shopping")
    (True, False)
    """
    parts = ({"%": "*", "_": "?"}.get(one) or glob.escape(one[-1]) for one in re.findall(r"\\?.", pattern))
    return fnmatch.fnmatchcase(name, "".join(parts))  # a regex with one .* for each % would take exponential time
