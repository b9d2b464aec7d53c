"""Whether a commit is on the disk when it returns."""

from __future__ import annotations

from pillarbox.db.schema import inbox_metadata, outbox_metadata
from pillarbox.doctor.check import Seen, check, failed, passed
from pillarbox.doctor.database import Database
from pillarbox.doctor.installation import Installation
from pillarbox.doctor.sql import definitions, settings
from pillarbox.i18n import gettext


@check(
    "X-1",
    title=gettext("Commits survive a power cut"),
    why=gettext("An event may be at the broker already when a crash takes its commit back: a ghost."),
)
def durable_commits(at: Installation) -> Seen:
    at.outbox.needs_a_server()  # there each connection has its own setting
    yield from _on_postgres(at.outbox) if at.outbox.kind == "postgresql" else _on_mysql(at.outbox)


def _on_postgres(database: Database) -> Seen:
    overrides = [who for who, value in database.ask(settings.commit_overrides) if value in ("off", "false", "no", "0")]
    for who in overrides:
        yield failed(f"synchronous_commit = off for {who}", f"ALTER {who} RESET synchronous_commit;")
    for name, value in database.ask(settings.variables, "fsync", "full_page_writes", "synchronous_commit").items():
        if value != "off":
            yield passed(f"{name} = {value}")
        elif not (overrides and name == "synchronous_commit"):
            yield failed(f"{name} = off", database.setting(name, "on"))
    for table in database.ask(definitions.unlogged, [*outbox_metadata.tables, *inbox_metadata.tables]):
        yield failed(f"{table} is unlogged: a crash empties it", f"ALTER TABLE {table} SET LOGGED;")


def _on_mysql(database: Database) -> Seen:
    found = database.ask(settings.variables, flush := "innodb_flush_log_at_trx_commit", "log_bin", "sync_binlog")
    safe = {flush: ("1", "3")} | ({"sync_binlog": ("1",)} if found["log_bin"] == "ON" else {})  # 3: MariaDB's
    for name, values in safe.items():
        text = f"{name} = {found[name]}"
        yield passed(text) if found[name] in values else failed(text, database.setting(name, 1))
