"""MySQL and MariaDB: whether rows of ours commit together with the application's, by the binary log."""

from __future__ import annotations

from typing import Final

from pillarbox.db.naming import NAMES
from pillarbox.doctor.check import NotVisible, Seen, failed, passed, warned
from pillarbox.doctor.database import Database
from pillarbox.doctor.sql import binlog, definitions, settings
from pillarbox.wording import counted

# What is written beside an event or a mark anyway. These two count for each other: a handler may only add an event.
_BOOKKEEPING: Final = (*(NAMES - {"outbox_event"}), "inbox_effect")


def written_together(database: Database, table: str, start: str | None, fix: str) -> Seen:
    """Judge the transactions that inserted into ``table``, from ``start`` (FILE:POSITION) on, or the newest."""
    for name, engine in database.read(definitions.without_transactions):
        yield failed(
            f"the table {name} is {engine}: no rollback reaches it",
            f"ALTER TABLE {database.quote(name)} ENGINE = InnoDB;",
        )
    ours = f"{database.url.database}.{database.table(table)}"
    commits = [one for one in _commits(database, start) if ours in one.inserted]
    if not commits:
        raise NotVisible(
            f"the part of the binary log that was read has no insert into {ours}",
            "pillarbox doctor --binlog-from FILE:POSITION  # or run it while the application writes",
        )
    alone = [one for one in commits if all(name.endswith(_BOOKKEEPING) for name in one.written - {ours})]
    text = f"binary log: {counted(len(commits) - len(alone), 'transaction')} wrote {ours} and another table"
    if alone:
        yield warned(f"{text}, {len(alone):,} wrote it alone, the last at {alone[-1].at}", fix)
    else:
        yield passed(f"{text}, none wrote it alone")


def _commits(database: Database, start: str | None) -> list[binlog.Commit]:
    found = database.ask(settings.variables, "log_bin", "binlog_format")
    if found["log_bin"] != "ON":
        raise NotVisible("log_bin = OFF", "Start the server with --log-bin.")
    if found["binlog_format"] != "ROW":
        raise NotVisible(f"binlog_format = {found['binlog_format']}", database.setting("binlog_format", "'ROW'"))
    monitor = database.server.server == "MariaDB" and database.server.version >= (10, 5, 2)
    right = "BINLOG MONITOR" if monitor else "REPLICATION CLIENT, REPLICATION SLAVE"
    file, _, offset = (start or "").rpartition(":")
    return database.ask(binlog.commits, binlog.Position(file, int(offset)) if start else None, right=f"{right} ON *.*")
