"""PostgreSQL's row level security: where it hides our rows, a relay would find nothing to do and report health."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from sqlalchemy import Connection, text

from pillarbox.db.naming import Naming
from pillarbox.errors import AccessDeniedError

_SECURED: Final = """
SELECT c.relname, current_user FROM pg_class c
WHERE c.oid IN (SELECT to_regclass(one) FROM unnest(CAST(:tables AS text[])) AS one) AND row_security_active(c.oid)
  AND (:policies OR NOT EXISTS (SELECT 1 FROM pg_policy p WHERE p.polrelid = c.oid))
ORDER BY c.relname
"""


def check_rows_seen(connection: Connection, tables: Iterable[str], naming: Naming, *, policies: bool = False) -> None:
    """Raise AccessDeniedError (PB-008) when the connection's user can see no row of one of the tables.

    That is certain where no policy exists; with ``policies``, those are blamed, too: the caller has seen nothing.
    """
    if connection.dialect.name != "postgresql":
        return
    said = naming.on(connection.dialect)
    found = connection.execute(text(_SECURED), {"tables": [said(one) for one in tables], "policies": policies}).all()
    if not found:
        return
    names, user = ", ".join(row[0] for row in found), found[0][1]
    raise AccessDeniedError(
        f"Row level security hides the rows of {names} from the user {user}.",
        fix=f"ALTER TABLE … DISABLE ROW LEVEL SECURITY, or CREATE POLICY … TO {user} USING (true) WITH CHECK (true).",
    )
