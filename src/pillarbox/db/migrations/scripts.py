"""Read the SQL scripts of the migrations."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final, Literal

from pillarbox.db.dialects import POSTGRES, Dialect
from pillarbox.errors import ConfigError

Part = Literal["outbox", "inbox"]
"""A group of tables that can be installed separately."""

PARTS: Final[tuple[Part, ...]] = ("outbox", "inbox")
REVISION_TABLES: Final[Mapping[Part, str]] = {"outbox": "pillarbox_revision", "inbox": "pillarbox_inbox_revision"}
"""The tables that have one row for each applied revision."""

FOLDER: Final = Path(__file__).parent / "sql"

SELECT_PUBLIC_GRANTS: Final = """SELECT DISTINCT
      CAST(CAST(c.oid AS regclass) AS text) AS name, rolname AS grantee
    FROM pg_class c, aclexplode(relacl) AS acl, pg_roles r
    WHERE starts_with(relname, 'pillarbox_') AND r.oid = acl.grantee AND rolname IN ('anon', 'authenticated')"""
"""A PostgreSQL query for the tables and sequences that Supabase's default privileges open to its API's users."""

_REVOKE_PUBLIC_GRANTS: Final = f"""DO $$
DECLARE
  granted record;
BEGIN
  FOR granted IN
    {SELECT_PUBLIC_GRANTS}
      AND relnamespace = to_regnamespace(quote_ident(current_schema())) AND pg_has_role(relowner, 'USAGE')
  LOOP
    EXECUTE 'REVOKE ALL ON ' || granted.name || ' FROM ' || granted.grantee || ' CASCADE';
  END LOOP;
END $$"""


def latest_revision() -> int:
    return max(int(script.name[:4]) for script in FOLDER.glob("*/[0-9]*.sql"))


def check_parts(parts: Iterable[Part]) -> list[Part]:
    """Return the parts without repetitions. Raise ConfigError (PB-001) unless all of them exist."""
    fix = 'Pass ["outbox"], ["inbox"] or both.'
    if isinstance(parts, str):
        raise ConfigError(f"`parts` must be a list, got the string {parts!r}.", fix=fix)

    unique_parts = list(dict.fromkeys(parts))
    for part in unique_parts:
        if part not in PARTS:
            raise ConfigError(f"There is no part {part!r}, only {' and '.join(PARTS)}.", fix=fix)

    return unique_parts


def check_revisions(since: int, revision: int) -> None:
    """Raise ConfigError (PB-001) unless this release can migrate from ``since`` to ``revision``."""
    latest = latest_revision()
    if revision not in range(1, latest + 1):
        raise ConfigError(
            f"This release of Pillarbox has no revision {revision!r}. Its latest revision is {latest}.",
            fix="Correct the number, or upgrade Pillarbox.",
        )

    if since not in range(revision + 1):
        raise ConfigError(
            f"There is no migration from revision {since!r} to revision {revision}.",
            fix="Pass the revision that the tables have now, or 0 if they do not exist.",
        )


def read_script(dialect: Dialect, name: str, revision: int) -> list[str]:
    """Return the statements of a script, without comments and final semicolons."""
    script = FOLDER / dialect.name / f"{revision:04d}_{name}.sql"
    if not script.exists():
        return []

    sql = re.sub(r"(?m)^ *--.*\n", "", script.read_text(encoding="utf-8"))
    return [statement.strip().removesuffix(";") for statement in sql.strip().split(";\n\n")]


def list_statements(dialect: Dialect, part: Part, since: int, revision: int, *, convert: bool = False) -> list[str]:
    """Return the statements that apply and record each revision after ``since``, up to and including ``revision``.

    With ``convert``, they also convert an earlier format (see `earlier_formats`).
    """
    statements = []
    for number in range(since + 1, revision + 1):
        if convert:
            statements += read_script(dialect, f"{part}_earlier", number)
        statements += read_script(dialect, part, number)
        statements.append(_record_revision(REVISION_TABLES[part], number))
    return add_revocation(dialect, statements)


def add_revocation(dialect: Dialect, statements: list[str]) -> list[str]:
    """Make a migration end by closing Pillarbox's tables in the current schema to Supabase's public roles."""
    return [*statements, _REVOKE_PUBLIC_GRANTS] if statements and dialect is POSTGRES else statements


def _record_revision(table: str, revision: int) -> str:
    if revision == 1:
        return f"INSERT INTO {table} (revision) VALUES (1)"
    # If someone runs printed SQL that skips a revision, this inserts NULL and fails.
    return f"INSERT INTO {table} (revision) SELECT MAX(revision) + 1 FROM {table} WHERE revision = {revision - 1}"


def find_created_tables(statements: Iterable[str]) -> list[str]:
    return re.findall(r"CREATE TABLE IF NOT EXISTS (\w+)", "\n".join(statements))


def find_used_names(statements: Iterable[str]) -> list[str]:
    """Return the sorted names of the tables and indexes in the statements, except for the revision tables."""
    names = set(re.findall(r"\bpillarbox_\w+", "\n".join(statements)))
    return sorted(names - set(REVISION_TABLES.values()))
