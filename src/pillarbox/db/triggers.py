"""The triggers on the application's tables, which insert markers.

A trigger copies one column of the changed row. It reads no other row, so it takes no lock and cannot miss another open
transaction. If its column or Pillarbox's table has gone, the write still succeeds.

A trigger's name ends with a hash of its definition, so comparing names shows whether the triggers are up to date.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Final, NamedTuple

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError

from pillarbox.db import notify
from pillarbox.db.dialects import MYSQL, POSTGRES, SQLITE, dialect_of, quote_name
from pillarbox.db.markers import Priority, insert_marker_sql, request_check_sql
from pillarbox.db.naming import PLAIN, Naming, add_prefix
from pillarbox.db.raw_sql import execute
from pillarbox.errors import MigrationLockedError

CHANNEL_SQL: Final = notify.CHANNEL_SQL.replace("pillarbox_ready", "pillarbox_marker")
"""The channel on which PostgreSQL announces new markers."""

CAN_NOTIFY_SQL: Final = "current_setting('max_prepared_transactions') = '0'"
"""PREPARE TRANSACTION fails after NOTIFY, and a trigger cannot know whether it will follow."""

_NOTIFY_SQL: Final = notify.NOTIFY_SQL.replace("pillarbox_ready", "pillarbox_marker")
_NAME: Final = "@NAME@"
_ER_TRG_DOES_NOT_EXIST: Final = 1360
_ER_SPECIFIC_ACCESS_DENIED: Final = 1227

_SELECT_TRIGGERS: Final = {
    POSTGRES: """
        SELECT proname, relname
        FROM pg_proc
        LEFT JOIN pg_trigger ON tgfoid = pg_proc.oid AND tgenabled = 'A'
        LEFT JOIN pg_class ON pg_class.oid = tgrelid
        WHERE proname LIKE 'pillarbox%'
        AND pronamespace = (SELECT relnamespace FROM pg_class WHERE oid = to_regclass('pillarbox_marker'))
    """,
    MYSQL: "SELECT trigger_name, event_object_table FROM information_schema.triggers WHERE trigger_schema = DATABASE()",
    SQLITE: "SELECT name, tbl_name FROM sqlite_master WHERE type = 'trigger'",
}
_SELECT_COLUMN: Final = {
    POSTGRES: "SELECT 1 FROM pg_attribute WHERE attrelid = to_regclass(?) AND attname = ?",
    MYSQL: """
        SELECT 1 FROM information_schema.columns WHERE table_schema = DATABASE() AND table_name = ? AND column_name = ?
    """,
    SQLITE: "SELECT 1 FROM pragma_table_info(?) WHERE name = ? COLLATE NOCASE",
}
_SELECT_FOREIGN_KEYS: Final = """
    SELECT k.column_name, k.referenced_table_name, k.referenced_column_name, r.delete_rule, r.update_rule
    FROM information_schema.key_column_usage k
    JOIN information_schema.referential_constraints r
    ON r.constraint_schema = DATABASE() AND r.table_name = k.table_name AND r.constraint_name = k.constraint_name
    WHERE k.table_schema = DATABASE() AND k.table_name = ? AND k.referenced_table_schema = DATABASE()
"""


class KeyColumn(NamedTuple):
    """A primary or foreign key in one of the application's tables."""

    table: str
    name: str
    is_integer: bool = False
    schema: str | None = None

    def quote_table(self, connection: Connection) -> str:
        return ".".join(quote_name(connection, part) for part in (self.schema, self.table) if part)


class Watch(NamedTuple):
    """Each write to the column's table inserts a marker with this source and the column's value.

    Attributes:
        source: If it is None, the write requests a check of the whole publication instead.
        parent: The published table, if this column refers to it directly.
    """

    column: KeyColumn
    source: str | None
    parent: str | None = None


class Trigger(NamedTuple):
    name: str
    column: KeyColumn
    statements: list[str]


def digest(value: object) -> str:
    """Return 32 hexadecimal digits for a value that consists of strings, bytes, numbers and tuples."""
    return hashlib.blake2b(repr(value).encode(), digest_size=16).hexdigest()


def name_prefix(naming: Naming, publication: str | None = None) -> str:
    """Return how the names of a publication's triggers begin, or those of all triggers of the outbox."""
    outbox = f"pillarbox_{digest(naming.prefix)[:6]}_"
    return outbox if publication is None else f"{outbox}{digest(publication)[:12]}_"


def define_triggers(
    connection: Connection, naming: Naming, publication: str, watches: Iterable[Watch]
) -> list[Trigger]:
    define = {POSTGRES: _define_for_postgres, MYSQL: _define_for_mysql, SQLITE: _define_for_sqlite}

    triggers = {}
    for watch in watches:
        for column, statements in define[dialect_of(connection)](connection, naming, publication, watch):
            name = name_prefix(naming, publication) + digest(statements)[:16]
            triggers[name] = Trigger(name, column, [statement.replace(_NAME, name) for statement in statements])
    return list(triggers.values())


def list_triggers(connection: Connection, naming: Naming, publication: str | None = None) -> set[tuple[str, str]]:
    """Return the name and the table of each trigger. The table is empty if the trigger is disabled."""
    rows = execute(connection, naming(_SELECT_TRIGGERS[dialect_of(connection)]))
    prefix = name_prefix(naming, publication)
    return {(name, (table or "").lower()) for name, table in rows if name.startswith(prefix)}


def find_missing(connection: Connection, naming: Naming, triggers: Iterable[Trigger]) -> list[Trigger]:
    if dialect_of(connection) is POSTGRES:  # Other schemas can have tables of the same names.
        sql = "SELECT 1 FROM pg_trigger WHERE tgrelid = to_regclass(?) AND tgname = ? AND tgenabled = 'A'"
        return [
            trigger
            for trigger in triggers
            if not execute(connection, sql, trigger.column.quote_table(connection), trigger.name).all()
        ]

    listed = list_triggers(connection, naming)
    listed_names = {name for name, _ in listed}
    return [
        trigger
        for trigger in triggers
        if (trigger.name, trigger.column.table.lower()) not in listed
        and (trigger.name in listed_names or not _is_only_hidden(connection, trigger.name))
    ]


def _is_only_hidden(connection: Connection, name: str) -> bool:
    """Return True if an unlisted trigger exists. MySQL lists them only to users with the TRIGGER privilege."""
    if dialect_of(connection) is not MYSQL:
        return False

    try:
        execute(connection, f"SHOW CREATE TRIGGER {name}")
    except DBAPIError as error:
        code = error.orig.args[0] if error.orig else None
        if code not in (_ER_TRG_DOES_NOT_EXIST, _ER_SPECIFIC_ACCESS_DENIED):
            raise
        return bool(code == _ER_SPECIFIC_ACCESS_DENIED)
    return True


def has_column(connection: Connection, column: KeyColumn) -> bool:
    dialect = dialect_of(connection)
    table = column.quote_table(connection) if dialect is POSTGRES else column.table
    return bool(execute(connection, _SELECT_COLUMN[dialect], table, column.name).all())


@contextmanager
def lock_on_mysql(connection: Connection) -> Iterator[None]:
    """Let one process at a time change a database's triggers, or else MySQL deadlocks or misses its trigger files.

    This waits as long as a statement waits for its table, and then raises PB-009.
    """
    name = PLAIN.mysql_lock("pillarbox.triggers.")
    if execute(connection, f"SELECT GET_LOCK({name}, @@lock_wait_timeout)").scalar_one() != 1:
        raise MigrationLockedError("Another process is still changing the triggers of published models.")

    try:
        yield
    finally:
        if not connection.invalidated:
            execute(connection, f"SELECT RELEASE_LOCK({name})").all()


def drop_trigger(connection: Connection, naming: Naming, name: str) -> None:
    if dialect_of(connection) is POSTGRES:
        execute(connection, f"DROP FUNCTION IF EXISTS {_read_schema(connection, naming)}.{name}() CASCADE")
    else:
        execute(connection, f"DROP TRIGGER IF EXISTS {name}")


def drop_triggers(connection: Connection, naming: Naming, publication: str | None = None) -> int:
    """Drop the triggers of a publication, or of the whole outbox. Return their number."""
    with lock_on_mysql(connection) if dialect_of(connection) is MYSQL else nullcontext():
        names = {name for name, _ in list_triggers(connection, naming, publication)}
        for name in sorted(names):
            drop_trigger(connection, naming, name)
    return len(names)


# The definitions ------------------------------------------------------------------------------------------------------

_Definitions = Iterator[tuple[KeyColumn, list[str]]]


def _mark_sql(connection: Connection, publication: str, watch: Watch, key: str) -> str:
    if watch.source is None:
        return request_check_sql(dialect_of(connection), publication)
    return insert_marker_sql(dialect_of(connection), publication, Priority.LIVE, watch.source, key)


def _read_schema(connection: Connection, naming: Naming) -> str:
    sql = "SELECT relnamespace::regnamespace::text FROM pg_class WHERE oid = 'pillarbox_marker'::regclass"
    return str(execute(connection, naming(sql)).scalar_one())


def _define_for_postgres(connection: Connection, naming: Naming, publication: str, watch: Watch) -> _Definitions:
    """The functions run as their owner, so writers need no privilege on Pillarbox's tables."""
    schema = _read_schema(connection, naming)
    table = watch.column.quote_table(connection)
    column = quote_name(connection, watch.column.name)
    column_text = watch.column.name.replace("'", "''")
    request_check = request_check_sql(POSTGRES, publication)

    # An EXCEPTION block that wrote would use a subtransaction ID for each row, so this one only reads.
    mark_row = f"""
        BEGIN
            old_key := to_jsonb(OLD.{column}) #>> '{{}}'; -- A cast would remove the padding of CHAR.
            new_key := to_jsonb(NEW.{column}) #>> '{{}}';
        EXCEPTION
            WHEN undefined_column THEN {request_check};
            WHEN datatype_mismatch THEN -- This connection's plan is older than an ALTER COLUMN TYPE.
                old_key := to_jsonb(OLD) ->> '{column_text}';
                new_key := to_jsonb(NEW) ->> '{column_text}';
        END;
        IF old_key IS NOT NULL AND old_key IS DISTINCT FROM new_key THEN
            {_mark_sql(connection, publication, watch, "old_key")};
        END IF;
        IF new_key IS NOT NULL THEN
            {_mark_sql(connection, publication, watch, "new_key")};
        END IF;"""

    kinds = [("INSERT OR UPDATE OR DELETE", "ROW", mark_row), ("TRUNCATE", "STATEMENT", f"{request_check};")]
    for writes, level, mark in kinds:
        body = f"""
            DECLARE old_key text; new_key text; notified boolean;
            BEGIN
                IF to_regclass('pillarbox_marker') IS NULL THEN RETURN NULL; END IF;
                {mark}
                IF {CAN_NOTIFY_SQL} THEN
                    notified := {_NOTIFY_SQL};
                END IF;
                RETURN NULL;
            END"""
        function = f"{schema}.{_NAME}()"
        statements = [
            f"CREATE FUNCTION {function} RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER"
            f" SET search_path = pg_catalog, pg_temp AS $body${add_prefix(body, f'{schema}.{naming.qualifier}')}$body$",
            f"REVOKE ALL ON FUNCTION {function} FROM PUBLIC",
            f"CREATE TRIGGER {_NAME} AFTER {writes} ON {table} FOR EACH {level} EXECUTE FUNCTION {function}",
            f"ALTER TABLE {table} ENABLE ALWAYS TRIGGER {_NAME}",  # Import tools set session_replication_role.
        ]
        yield watch.column, statements


def _define_for_sqlite(connection: Connection, naming: Naming, publication: str, watch: Watch) -> _Definitions:
    column = quote_name(connection, watch.column.name)
    old, new = f"OLD.{column}", f"NEW.{column}"
    mark_old = f"{_mark_sql(connection, publication, watch, old)} WHERE {old} IS NOT NULL"
    mark_new = f"{_mark_sql(connection, publication, watch, new)} WHERE {new} IS NOT NULL"
    has_changed = f"{old} IS NOT {new} COLLATE BINARY"

    table = watch.column.quote_table(connection)
    bodies = {"INSERT": mark_new, "UPDATE": f"{mark_old} AND {has_changed}; {mark_new}", "DELETE": mark_old}
    for write, body in bodies.items():
        yield watch.column, [f"CREATE TRIGGER IF NOT EXISTS {_NAME} AFTER {write} ON {table} BEGIN {naming(body)}; END"]


def _define_for_mysql(connection: Connection, naming: Naming, publication: str, watch: Watch) -> _Definitions:
    request_check = f"{request_check_sql(MYSQL, publication)};"

    def define(write: str, column: KeyColumn, body: str) -> tuple[KeyColumn, list[str]]:
        ignore_missing_table = "DECLARE EXIT HANDLER FOR 1146 BEGIN END;"
        report_missing_column = f"DECLARE EXIT HANDLER FOR 1054 {request_check}"
        body = naming(f"BEGIN {ignore_missing_table} BEGIN {report_missing_column} {body} END; END")
        return column, [f"CREATE TRIGGER {_NAME} AFTER {write} ON {column.quote_table(connection)} FOR EACH ROW {body}"]

    def if_changed(column: KeyColumn, statement: str) -> str:
        name = quote_name(connection, column.name)
        return f"IF NOT (CAST(OLD.{name} AS BINARY) <=> CAST(NEW.{name} AS BINARY)) THEN {statement} END IF;"

    def mark(row: str) -> str:
        key = f"{row}.{quote_name(connection, watch.column.name)}"
        return f"IF {key} IS NOT NULL THEN {_mark_sql(connection, publication, watch, key)}; END IF;"

    yield define("INSERT", watch.column, mark("NEW"))
    yield define("UPDATE", watch.column, f"{if_changed(watch.column, mark('OLD'))} {mark('NEW')}")
    yield define("DELETE", watch.column, mark("OLD"))

    # MySQL runs no trigger for a cascade, so the write that starts one requests a check. Marking the children instead
    # would have to lock them, which causes deadlocks.
    children = [watch.column.table]
    for child in children:
        for own, parent, key, on_delete, on_update in execute(connection, _SELECT_FOREIGN_KEYS, child).all():
            if (child, own, parent) == (watch.column.table, watch.column.name, watch.parent):
                continue  # The published row has a marker of its own.

            referenced = KeyColumn(parent, key)
            if on_update in ("CASCADE", "SET NULL"):
                yield define("UPDATE", referenced, if_changed(referenced, request_check))
            if on_delete in ("CASCADE", "SET NULL"):
                yield define("DELETE", referenced, request_check)
            if "CASCADE" in (on_delete, on_update) and parent not in children:
                children.append(parent)
