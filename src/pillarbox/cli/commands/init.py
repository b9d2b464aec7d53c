"""`pillarbox init`: create or migrate the tables, or print the DDL for those who may."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated

import typer

from pillarbox.cli.command import ONE_OUTBOX, Given, Result, command
from pillarbox.cli.options import option


class Part(StrEnum):
    """Which tables."""

    OUTBOX = "outbox"
    INBOX = "inbox"
    ALL = "all"


class Dialect(StrEnum):
    """The dialects that DDL can be printed for."""

    POSTGRESQL = "postgresql"
    MYSQL = "mysql"
    MARIADB = "mariadb"
    SQLITE = "sqlite"


class Source(StrEnum):
    """Where relays find events."""

    POLLING = "polling"
    LOG = "log"


@command(*ONE_OUTBOX)
def init(
    given: Given,
    part: Annotated[Part, option("--part", "outbox: the producer's side; inbox: the consumer's.")] = Part.ALL,
    sql: Annotated[bool, option("--sql", "Print the DDL and change nothing; no connection is made.")] = False,
    dialect: Annotated[
        Dialect | None, option("--dialect", "With --sql: the dialect (default: that of the database URL).")
    ] = None,
    since: Annotated[
        str | None, option("--since REVISION", "With --sql: only what tables of this revision need.")
    ] = None,
    downgrade: Annotated[
        str | None, option("--downgrade REVISION", "Take the outbox back to this revision, relays stopped.")
    ] = None,
    source: Annotated[
        Source | None, option("--source", "Switch the outbox to this source; log again closes a gap in the log.")
    ] = None,
) -> Result:
    """Create the tables or migrate them to this release; running it again changes nothing."""
    from pillarbox.cdc.switching import use_log, use_polling
    from pillarbox.db.engines import Timeouts
    from pillarbox.db.migrations import install as tables
    from pillarbox.db.migrations.install import MIGRATION_TIMEOUTS, PARTS, ddl
    from pillarbox.masking import mask_whole_url
    from pillarbox.relay_factory import database_of, database_url, dialect_name, open_engine

    if since is not None and not sql:
        raise typer.BadParameter("only together with --sql", param_hint="--since")
    if downgrade is not None and sql:
        raise typer.BadParameter("not with --sql", param_hint="--downgrade")
    if source is not None and (sql or downgrade or part is Part.INBOX):
        raise typer.BadParameter("not with --sql, --downgrade or --part inbox", param_hint="--source")
    parts = PARTS if part is Part.ALL else tuple(one for one in PARTS if one == part.value)
    one_part = parts[0]  # which revisions are meant: the outbox's, unless it is the inbox alone
    found = given.settings()
    if sql:
        name = dialect.value if dialect else dialect_name(database_of(found))
        text = ddl(name, parts if since is None else [one_part], since=since, table_prefix=found.table_prefix)
        return Result({"dialect": name, "sql": text}, lambda: text.split("\n"))
    if dialect is not None:
        raise typer.BadParameter("only together with --sql: a database knows its own dialect", param_hint="--dialect")
    with open_engine(found, timeouts=MIGRATION_TIMEOUTS) as engine:
        back = [tables.downgrade(engine, downgrade, part=one_part)] if downgrade else []
        done = back or tables.install(engine, parts)
    if source is not None:
        # Writers may queue behind a lock that it waits for; a new slot waits for every open transaction.
        with open_engine(found, timeouts=Timeouts(statement=120, lock=1)) as engine:
            done += use_log(engine) if source is Source.LOG else use_polling(engine)
    return Result({"database": mask_whole_url(database_url(found)), "done": done}, lambda: list(done))
