"""Triggers on PostgreSQL.

Each trigger has a function of the same name. It runs as its owner, so writers need no privilege on Pillarbox's tables.
Any user with EXECUTE can attach it to a table of their own. **So it must not run code that a column's type brings
along**, such as a cast or a domain's constraint. `concat` calls only a type's output function, which a superuser wrote.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import Final

from sqlalchemy.exc import DBAPIError

from pillarbox.db import notify
from pillarbox.db.migrations.search_path import local_setting
from pillarbox.db.migrations.table_locks import lock_postgres_tables, run_statement
from pillarbox.db.migrations.triggers import base
from pillarbox.db.migrations.triggers.base import NAME, KeyColumn, Trigger, Triggers, Watch, digest, refuse
from pillarbox.db.naming import add_prefix

CHANNEL_SQL: Final = notify.CHANNEL_SQL.replace("pillarbox_ready", "pillarbox_marker")
"""The channel on which PostgreSQL announces new markers."""

CAN_NOTIFY_SQL: Final = "current_setting('max_prepared_transactions') = '0'"
"""PREPARE TRANSACTION fails after NOTIFY, and a trigger cannot know whether it will follow."""

# A sequence would change the writer's lastval(), and logical replication does not copy its position. This ID has
# 41 bits of the time in microseconds and 22 of the process ID, so concurrent writers never wait for each other.
_MARKER_ID: Final = (
    "((CAST(date_part('epoch', clock_timestamp()) * 1000000 AS bigint) & 2199023255551) << 22)"
    " | (pg_backend_pid() & 4194303)"
)

# A subscriber that replicates Pillarbox's tables receives the publisher's markers, and their deletions.
_FUNCTION: Final = f"""
    DECLARE old_key text; new_key text; notified boolean;
    BEGIN
        IF has_table_privilege(to_regclass('pillarbox_marker'), 'INSERT') IS NOT TRUE THEN RETURN NULL; END IF;
        IF current_setting('session_replication_role') = 'replica' THEN
            PERFORM FROM pg_stat_subscription, pg_subscription_rel
            WHERE pid = pg_backend_pid() AND srrelid = to_regclass('pillarbox_marker');
            IF FOUND THEN RETURN NULL; END IF;
        END IF;
        @MARK@
        IF {CAN_NOTIFY_SQL} THEN
            notified := {notify.NOTIFY_SQL.replace("pillarbox_ready", "pillarbox_marker")};
        END IF;
        RETURN NULL;
    END"""

_TABLE_AND_DESCENDANTS: Final = """
    WITH RECURSIVE tree (oid) AS (
        SELECT CAST(to_regclass(?) AS oid) UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = tree.oid
    )
"""
_SELECT_CHILDREN: Final = f"""{_TABLE_AND_DESCENDANTS}
    SELECT relname, nspname FROM tree JOIN pg_class USING (oid) JOIN pg_namespace n ON n.oid = relnamespace
    WHERE NOT relispartition AND tree.oid <> to_regclass(?) ORDER BY 2, 1
"""
# A partition has its own copy of the trigger, which can be disabled alone.
_SELECT_IS_WORKING: Final = f"""{_TABLE_AND_DESCENDANTS}
    SELECT bool_or(tgrelid = to_regclass(?))
    AND bool_and(tgenabled = 'A' AND has_table_privilege(proowner, to_regclass(?), 'INSERT'))
    FROM tree JOIN pg_trigger ON tgrelid = tree.oid JOIN pg_proc p ON p.oid = tgfoid WHERE tgname = ?
"""
# xmin changes with a catalog's row, for example when a trigger is enabled again. TRUNCATE changes relfilenode.
_SELECT_STATE: Final = f"""{_TABLE_AND_DESCENDANTS}
    SELECT concat_ws(' ', tree.oid, relfilenode, t.xmin, p.xmin) FROM tree JOIN pg_class USING (oid)
    LEFT JOIN pg_trigger t ON tgrelid = tree.oid AND tgname = ? LEFT JOIN pg_proc p ON p.oid = tgfoid ORDER BY 1
"""
# Adding a partition copies the trigger, for which the table's owner needs EXECUTE.
_SELECT_WRONG_OWNER: Final = """
    SELECT 1 FROM pg_proc p, pg_class watched, pg_class marker
    WHERE p.oid = to_regprocedure(?) AND watched.oid = to_regclass(?) AND marker.oid = to_regclass(?)
    AND NOT (proowner IN (marker.relowner, watched.relowner)
        AND has_function_privilege(watched.relowner, p.oid, 'EXECUTE'))
"""
_SELECT_OWNERS: Final = """
    SELECT CAST(CAST(owner AS regrole) AS text), CAST(CAST(watched.relowner AS regrole) AS text)
    FROM pg_class marker, pg_class watched, unnest(ARRAY[marker.relowner, watched.relowner]) AS owner
    WHERE marker.oid = to_regclass(?) AND watched.oid = to_regclass(?) AND pg_has_role(owner, 'USAGE')
    AND has_table_privilege(owner, marker.oid, 'INSERT') AND has_schema_privilege(owner, marker.relnamespace, 'USAGE')
    ORDER BY owner <> marker.relowner LIMIT 1
"""
_SELECT_GRANTEES: Final = """
    SELECT DISTINCT CAST(CAST(grantee AS regrole) AS text) FROM pg_proc, aclexplode(proacl)
    WHERE oid = to_regprocedure(?) AND grantee NOT IN (0, proowner)
"""
_SELECT_DOMAINS: Final = """
    SELECT attname FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
    WHERE attrelid = to_regclass(?) AND typtype = 'd'
"""
_SELECT_OWN_TABLES: Final = """
    SELECT CAST(CAST(tgrelid AS regclass) AS text) FROM pg_trigger JOIN pg_class c ON c.oid = tgrelid
    WHERE tgfoid = to_regprocedure(?) AND pg_has_role(relowner, 'USAGE') ORDER BY relispartition
"""
_SELECT_CAN_DROP: Final = """
    SELECT 1 FROM pg_proc p JOIN pg_namespace n ON n.oid = pronamespace
    WHERE p.oid = to_regprocedure(?) AND (pg_has_role(proowner, 'USAGE') OR pg_has_role(nspowner, 'USAGE'))
"""
_MIGRATE_AS_OWNER: Final = "Migrate as the table's owner, who also needs INSERT on pillarbox_marker."


class PostgresTriggers(Triggers):
    SELECT_TRIGGERS = """
        SELECT proname, relname
        FROM pg_proc
        LEFT JOIN pg_trigger ON tgfoid = pg_proc.oid
        LEFT JOIN pg_class ON pg_class.oid = tgrelid
        WHERE proname LIKE 'pillarbox%'
        AND pronamespace = (SELECT relnamespace FROM pg_class WHERE oid = to_regclass('pillarbox_marker'))
    """

    def has_column(self, column: KeyColumn) -> bool:
        sql = "SELECT 1 FROM pg_attribute WHERE attrelid = to_regclass(?) AND attname = CAST(CAST(? AS text) AS name)"
        return bool(self._query(sql, column.quote_table(self.connection), column.name))

    def find_missing(self, triggers: Sequence[Trigger]) -> list[Trigger]:
        return [trigger for trigger in triggers if not self._is_working(trigger)]

    def find_outdated(self, triggers: Sequence[Trigger]) -> list[Trigger]:
        return [
            trigger
            for trigger in triggers
            if self._query(_SELECT_WRONG_OWNER, self._function(trigger.name), self._table(trigger), self._marker)
        ]

    def require_supported(self, trigger: Trigger) -> None:
        for (column,) in self._query(_SELECT_DOMAINS, self._table(trigger)) if trigger.ignored else ():
            if column in trigger.ignored:  # The comparison sets it to NULL, which a domain may reject.
                raise refuse(trigger.column.table, f"the type of {column} is a domain.", "Remove it from ignore.")

    def read_state(self, triggers: Sequence[Trigger]) -> set[str]:
        privileges = self._query(
            "SELECT concat(relowner, relacl) FROM pg_class WHERE oid = to_regclass(?)", self._marker
        )
        rows = [self._query(_SELECT_STATE, self._table(trigger), trigger.name) for trigger in triggers]
        return {digest([text for each in (privileges, *rows) for (text,) in each])}

    def create(self, publication: str, trigger: Trigger) -> None:
        table = self._table(trigger)
        create_function, create_trigger, enable_trigger = trigger.statements
        try:
            self._query("SELECT pg_advisory_xact_lock(hashtext(?))", trigger.name)  # Another process may do the same.
            run_statement(self.connection, create_function)
            self._give_to_owner(trigger)
            if self._is_working(trigger):
                return

            lock_postgres_tables(self.connection, [table], base.RETRY_SECONDS, mode="SHARE ROW EXCLUSIVE")
            if not self._query(
                "SELECT 1 FROM pg_trigger WHERE tgrelid = to_regclass(?) AND tgname = ?", table, trigger.name
            ):
                run_statement(self.connection, create_trigger)
            run_statement(self.connection, enable_trigger)
        except DBAPIError as error:
            raise refuse(table, error.orig, f"Remove that cause. {_MIGRATE_AS_OWNER}") from error

    def _give_to_owner(self, trigger: Trigger) -> None:
        """Give the function to the owner of Pillarbox's tables, or else of the watched one. Revoke others' EXECUTE."""
        function = self._function(trigger.name)
        owners = self._query(_SELECT_OWNERS, self._marker, self._table(trigger))
        if not owners:
            raise refuse(self._table(trigger), "its function needs a table's owner to run as.", _MIGRATE_AS_OWNER)

        owner, table_owner = owners[0]
        run_statement(self.connection, f"ALTER FUNCTION {function} OWNER TO {owner}")
        grantees = ["PUBLIC", *(name for (name,) in self._query(_SELECT_GRANTEES, function))]
        run_statement(self.connection, f"REVOKE ALL ON FUNCTION {function} FROM {', '.join(grantees)} CASCADE")
        run_statement(self.connection, f"GRANT EXECUTE ON FUNCTION {function} TO {table_owner}")

    def drop(self, name: str) -> None:
        """Drop the function with its triggers. If it belongs to another user, drop only the triggers."""
        function = self._function(name)
        self._query("SELECT pg_advisory_xact_lock(hashtext(?))", name)
        tables = [table for (table,) in self._query(_SELECT_OWN_TABLES, function)]
        lock_postgres_tables(self.connection, tables, base.RETRY_SECONDS)

        if self._query(_SELECT_CAN_DROP, function):
            with local_setting(self.connection, "lock_timeout", "100"):  # Other users' tables are not locked yet.
                run_statement(self.connection, f"DROP FUNCTION {function} CASCADE")
        else:
            for table in tables:
                run_statement(self.connection, f"DROP TRIGGER IF EXISTS {name} ON {table}")

    def _is_working(self, trigger: Trigger) -> bool:
        table = self._table(trigger)
        ((is_working,),) = self._query(_SELECT_IS_WORKING, table, table, self._marker, trigger.name)
        return bool(is_working)

    def _table(self, trigger: Trigger) -> str:
        return trigger.column.quote_table(self.connection)

    def _function(self, name: str) -> str:
        return f"{self._schema}.{name}()"

    @property
    def _marker(self) -> str:
        return self.naming("pillarbox_marker")

    @cached_property
    def _schema(self) -> str:
        sql = "SELECT relnamespace::regnamespace::text FROM pg_class WHERE oid = 'pillarbox_marker'::regclass"
        return str(self._query(self.naming(sql))[0][0])

    def _define(self, publication: str, watch: Watch) -> Iterator[Trigger]:
        mark_row = self._mark_row_sql(publication, watch)
        kinds = [("INSERT OR UPDATE OR DELETE", "ROW", mark_row)]
        if watch.ignored:
            # This runs as the writer. It names no column, so it covers new ones and keeps none from being dropped.
            nulls = json.dumps(dict.fromkeys(watch.ignored), ensure_ascii=False).replace("'", "''")
            differs = f"jsonb_populate_record(OLD, '{nulls}') *<> jsonb_populate_record(NEW, '{nulls}')"
            kinds = [("INSERT OR DELETE", "ROW", mark_row), ("UPDATE", f"ROW WHEN ({differs})", mark_row)]
        kinds.append(("TRUNCATE", "STATEMENT", self._insert_sql(publication, None)))

        # A table that INHERITS has no copy of its parent's triggers, unlike a partition.
        parent = watch.column.quote_table(self.connection)
        children = self._query(_SELECT_CHILDREN, parent, parent)
        columns = [watch.column, *(watch.column._replace(table=name, schema=schema) for name, schema in children)]

        function = self._function(NAME)
        for column in columns:
            table = column.quote_table(self.connection)
            for writes, level, mark in kinds:
                body = add_prefix(_FUNCTION.replace("@MARK@", mark), f"{self._schema}.{self.naming.qualifier}")
                statements = [
                    f"CREATE OR REPLACE FUNCTION {function} RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER"
                    f" SET search_path = pg_catalog, pg_temp AS $body${body}$body$",
                    f"CREATE TRIGGER {NAME} AFTER {writes} ON {table} FOR EACH {level} EXECUTE FUNCTION {function}",
                    f"ALTER TABLE {table} ENABLE ALWAYS TRIGGER {NAME}",  # Import tools set session_replication_role.
                ]
                yield Trigger(column, statements, watch.ignored)

    def _mark_row_sql(self, publication: str, watch: Watch) -> str:
        column = self._quote(watch.column.name)
        old, new = (f"CASE WHEN {row}.{column} IS NOT NULL THEN concat({row}.{column}) END" for row in ("OLD", "NEW"))
        with_new_plan = f"SELECT {old}, {new} FROM (SELECT ($1).*) AS old, (SELECT ($2).*) AS new".replace("'", "''")

        # An EXCEPTION block that wrote would use a subtransaction ID for each row, so this one only reads.
        return f"""
        BEGIN
            old_key := {old};
            new_key := {new};
        EXCEPTION
            WHEN undefined_column THEN {self._insert_sql(publication, None)}
            WHEN datatype_mismatch THEN -- This connection's plan is older than an ALTER COLUMN TYPE.
                EXECUTE '{with_new_plan}' INTO old_key, new_key USING OLD, NEW;
        END;
        IF old_key IS NOT NULL AND old_key IS DISTINCT FROM new_key THEN
            {self._insert_sql(publication, watch.source, "old_key")}
        END IF;
        IF new_key IS NOT NULL THEN
            {self._insert_sql(publication, watch.source, "new_key")}
        END IF;"""

    def _insert_sql(self, publication: str, source: str | None, key: str = "") -> str:
        """Return statements that insert a marker. They use the sequence only if the clock has not advanced."""
        return f"""{self._mark_sql(publication, source, key, marker_id=_MARKER_ID)} ON CONFLICT DO NOTHING;
            IF NOT FOUND THEN {self._mark_sql(publication, source, key)}; END IF;"""
