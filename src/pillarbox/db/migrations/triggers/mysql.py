"""Triggers on MySQL and MariaDB.

A trigger runs as its *definer*, and each write to its table fails if that account is gone or lacks a privilege.
So the user who migrates takes over the triggers, after the server has shown that this user can run them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from sqlalchemy.exc import DBAPIError

from pillarbox.db.errors import is_missing_privilege, mysql_error_code
from pillarbox.db.migrations.table_locks import MYSQL_TIMEOUTS, run_mysql_statement, run_statement
from pillarbox.db.migrations.triggers import base
from pillarbox.db.migrations.triggers.base import NAME, KeyColumn, Trigger, Triggers, Watch, digest, name_prefix, refuse
from pillarbox.db.naming import PLAIN
from pillarbox.errors import MigrationLockedError

_ER_NO_SUCH_TABLE: Final = 1146
_ER_SPECIFIC_ACCESS_DENIED: Final = 1227
_ER_TRG_DOES_NOT_EXIST: Final = 1360
_ER_BINLOG_CREATE_ROUTINE_NEED_SUPER: Final = 1419

# The relay must know a trigger's name, but may see neither its definer nor all columns. So the name depends on neither.
_DEFINER: Final = "@DEFINER@"
_IS_UNCHANGED: Final = "@IS_UNCHANGED@"

_SELECT_FOREIGN_KEYS: Final = """
    SELECT k.column_name, k.referenced_table_name, k.referenced_column_name, r.delete_rule, r.update_rule
    FROM information_schema.key_column_usage k
    JOIN information_schema.referential_constraints r
    ON r.constraint_schema = DATABASE() AND r.table_name = k.table_name AND r.constraint_name = k.constraint_name
    WHERE k.table_schema = DATABASE() AND k.table_name = ? AND k.referenced_table_schema = DATABASE()
"""
_OF_TABLE: Final = "WHERE table_schema = DATABASE() AND table_name = ?"
_SELECT_COLUMNS: Final = (
    f"SELECT column_name, data_type, extra FROM information_schema.columns {_OF_TABLE} ORDER BY ordinal_position"
)
_SELECT_PARTITIONS: Final = f"SELECT DISTINCT partition_name FROM information_schema.partitions {_OF_TABLE}"
_SELECT_ENGINE_WITHOUT_TRANSACTIONS: Final = f"""
    SELECT engine FROM information_schema.tables JOIN information_schema.engines USING (engine)
    {_OF_TABLE} AND transactions <> 'YES'
"""
_SELECT_OWN_DATABASE: Final = "SELECT 1 FROM information_schema.schemata WHERE schema_name = DATABASE()"
_DOES_NOTHING: Final = "AFTER DELETE ON {} FOR EACH ROW BEGIN END"
# With trigger_schema instead, MariaDB and MySQL 5.7 would open the trigger files of every database on the server.
_FROM_TRIGGERS: Final = "FROM information_schema.triggers WHERE event_object_schema = DATABASE()"


class MysqlTriggers(Triggers):
    SELECT_TRIGGERS = f"SELECT trigger_name, event_object_table {_FROM_TRIGGERS}"

    _definer = "CURRENT_USER()"

    def has_column(self, column: KeyColumn) -> bool:
        return column.name.lower() in {name.lower() for name, *_ in self._query(_SELECT_COLUMNS, column.table)}

    def find_missing(self, triggers: Sequence[Trigger]) -> list[Trigger]:
        listed = self.list_names()
        unlisted = super().find_missing(triggers)
        return [trigger for trigger in unlisted if trigger.name in listed or not self._is_only_hidden(trigger.name)]

    def may_hide(self, publication: str, state: set[str] | None) -> bool:
        listed = self.list_names(publication)
        if state is None:
            return not listed and not self._may_create_triggers()
        return any(self._is_only_hidden(name) for name in state - listed if name.startswith(name_prefix(self.naming)))

    def _may_create_triggers(self) -> bool:
        """Try one on a missing table, because the server checks privileges first. This commits the transaction."""
        try:
            self._query(f"CREATE TRIGGER pillarbox_trial {_DOES_NOTHING.format('pillarbox_no_such_table')}")
        except DBAPIError as error:
            if is_missing_privilege(error) or mysql_error_code(error) == _ER_BINLOG_CREATE_ROUTINE_NEED_SUPER:
                return False
            if mysql_error_code(error) != _ER_NO_SUCH_TABLE:
                raise
        return True

    def _is_only_hidden(self, name: str) -> bool:
        """Return True if an unlisted trigger exists. MySQL lists them only to users with the TRIGGER privilege."""
        try:
            self._query(f"SHOW CREATE TRIGGER {self._quote(name)}")
        except DBAPIError as error:
            if mysql_error_code(error) not in (_ER_TRG_DOES_NOT_EXIST, _ER_SPECIFIC_ACCESS_DENIED):
                raise
            return mysql_error_code(error) == _ER_SPECIFIC_ACCESS_DENIED
        return True

    def find_outdated(self, triggers: Sequence[Trigger]) -> list[Trigger]:
        is_own = f"TRIM(TRAILING '@' FROM definer) = CAST({self._definer} AS BINARY)"  # A role has no host.
        rows = self._query(f"SELECT trigger_name, {is_own}, action_statement {_FROM_TRIGGERS}")
        bodies = {name: body if has_own_definer else "" for name, has_own_definer, body in rows}

        listed = [trigger for trigger in triggers if trigger.name in bodies]
        return [each for each in listed if not bodies[each.name] or self._compare_sql(each) not in bodies[each.name]]

    def require_supported(self, trigger: Trigger) -> None:
        table = trigger.column.table
        for (engine,) in self._query(_SELECT_ENGINE_WITHOUT_TRANSACTIONS, table):
            fix = f"Run `ALTER TABLE {self._quote(table)} ENGINE=InnoDB`, and migrate again."
            raise refuse(table, f"{engine} keeps a change whose marker is rolled back.", fix)

    def read_state(self, triggers: Sequence[Trigger]) -> set[str]:
        """No catalog shows a TRUNCATE without the PROCESS privilege, so one fact is that a table has rows."""
        names = {trigger.name for trigger in triggers}
        created = self._query(f"SELECT trigger_name, created {_FROM_TRIGGERS} ORDER BY trigger_name")
        state = {digest([(name, str(time)) for name, time in created if name in names]), *names}

        for table in {trigger.column.table for trigger in triggers}:
            for (partition,) in self._query(_SELECT_PARTITIONS, table):
                source = self._quote(table) + (f" PARTITION ({self._quote(partition)})" if partition else "")
                if self._query(f"SELECT 1 FROM {source} LIMIT 1"):
                    state.add(digest(source)[:8])
        return state

    @contextmanager
    def changing(self) -> Iterator[None]:
        """Let one process at a time change triggers, or else MySQL deadlocks or misses its trigger files."""
        lock = PLAIN.mysql_lock("pillarbox.triggers.")
        (previous,) = self._query("SELECT " + ", ".join(f"@@{name}" for name in MYSQL_TIMEOUTS))
        if self._query(f"SELECT GET_LOCK({lock}, {base.RETRY_SECONDS:.0f} * 10)")[0][0] != 1:
            raise MigrationLockedError("Another process is still changing the triggers of published models.")

        try:
            self._set_timeouts(list(MYSQL_TIMEOUTS.values()))
            yield
        finally:
            if not self.connection.invalidated:
                self._set_timeouts(previous)
                self._query(f"SELECT RELEASE_LOCK({lock})")

    def _set_timeouts(self, values: Sequence[int]) -> None:
        settings = ", ".join(f"{name} = {value:d}" for name, value in zip(MYSQL_TIMEOUTS, values, strict=True))
        run_statement(self.connection, f"SET SESSION {settings}")

    @contextmanager
    def acting_as_definer(self) -> Iterator[None]:
        """On MySQL, a trigger has its definer's default roles. On MariaDB, it has its own privileges, or a role's."""
        is_mariadb = getattr(self.connection.dialect, "is_mariadb", False)
        role = (
            "CURRENT_ROLE()"
            if is_mariadb
            else "/*!80000 IF(@@activate_all_roles_on_login, NULL, CURRENT_ROLE()), */ NULL"
        )
        active = self._query(f"SELECT {role}")[0][0]
        if active in (None, "NONE"):
            yield
            return

        active = self._quote(active) if is_mariadb else active
        try:
            self._set_role("NONE" if is_mariadb else "DEFAULT")
            if is_mariadb and not self._query(_SELECT_OWN_DATABASE):  # The user itself has no privilege in it.
                self._set_role(active)
                self._definer = "CURRENT_ROLE()"
            yield
        finally:
            if not self.connection.invalidated:
                self._set_role(active)

    def _set_role(self, role: str) -> None:
        """After SET ROLE, MySQL 8.0 ignores the privileges on the current database until it is selected again."""
        run_statement(self.connection, f"SET ROLE {role}")
        if self._query(_SELECT_OWN_DATABASE):
            ((database,),) = self._query("SELECT DATABASE()")
            run_statement(self.connection, f"USE {self._quote(database)}")

    def create(self, publication: str, trigger: Trigger) -> None:
        if not self.find_missing([trigger]) and not self.find_outdated([trigger]):
            return  # Another process was faster.

        table = self._quote(trigger.column.table)
        (create,) = trigger.statements
        create = create.replace(_DEFINER, self._definer).replace(_IS_UNCHANGED, self._compare_sql(trigger))
        try:
            # The definer must be able to do what the trigger does.
            self._run(self.naming(self._mark_sql(publication, None)), table)
            self._run(f"DO (SELECT {self._quote(trigger.column.name)} FROM {table} WHERE FALSE)", table)
            if trigger.name in self.list_names():  # The server may refuse a new trigger, so try that first.
                trial = f"{trigger.name}_trial"
                self.drop(trial)
                self._run(f"CREATE DEFINER = {self._definer} TRIGGER {trial} {_DOES_NOTHING.format(table)}", table)
                self.drop(trial)
                self.drop(trigger.name)
            self._run(create, table)
        except DBAPIError as error:
            needs_administrator = mysql_error_code(error) == _ER_BINLOG_CREATE_ROUTINE_NEED_SUPER
            if needs_administrator and not self.find_missing([trigger]):
                return
            raise refuse(trigger.column.table, error.orig, self._advise(error)) from error

    def drop(self, name: str) -> None:
        for table in [table for listed, table in self.list_installed() if listed == name]:
            self._run(f"DROP TRIGGER IF EXISTS {name}", table)

    def _run(self, statement: str, table: str) -> None:
        run_mysql_statement(self.connection, statement, base.RETRY_SECONDS, in_use=True, tables=table)

    def _advise(self, error: DBAPIError) -> str:
        if mysql_error_code(error) == _ER_BINLOG_CREATE_ROUTINE_NEED_SUPER:
            return (
                "As an administrator, run `SET GLOBAL log_bin_trust_function_creators = 1`, and migrate again."
                " On a managed server, set that parameter in the provider's console."
            )

        if not is_missing_privilege(error):
            return "Remove that cause, and migrate again."

        ((database, account),) = self._query(f"SELECT DATABASE(), {self._definer}")
        grantee = "@".join(f"'{part}'" for part in account.rsplit("@", 1))
        return f"Run `GRANT TRIGGER, SELECT, INSERT ON {self._quote(database)}.* TO {grantee}`, and migrate again."

    def _compare_sql(self, trigger: Trigger) -> str:
        """Return a condition for an update that has changed only ignored columns.

        A trigger cannot compare whole rows, so this lists the columns. It fails once one is added, renamed or dropped.
        Each update then gets a marker, until the next migration replaces the trigger.
        """
        if not trigger.ignored:
            return ""

        columns = self._query(_SELECT_COLUMNS, trigger.column.table)
        ignored = {name.lower() for name in trigger.ignored}
        conditions = []
        for name, data_type, _ in columns:
            old, new = f"OLD.{self._quote(name)}", f"NEW.{self._quote(name)}"
            if name.lower() in ignored:
                conditions.append(f"ISNULL({new}) >= 0")
            elif data_type in ("float", "double"):  # Their text is rounded.
                conditions.append(f"{old} <=> {new}")
            else:  # A collation ignores case.
                conditions.append(f"CAST({old} AS BINARY) <=> CAST({new} AS BINARY)")

        nulls = ", ".join("NULL" for *_, extra in columns if "INVISIBLE" not in extra.upper())
        conditions.append(f"({nulls}) NOT IN (SELECT * FROM {self._quote(trigger.column.table)} WHERE FALSE)")
        return " AND ".join(conditions)

    def _define(self, publication: str, watch: Watch) -> Iterator[Trigger]:
        request_check = f"{self._mark_sql(publication, None)};"

        def define(write: str, column: KeyColumn, body: str, ignored: tuple[str, ...] = ()) -> Trigger:
            ignore_missing_table = "DECLARE EXIT HANDLER FOR 1146 BEGIN END;"
            report_missing_column = f"DECLARE EXIT HANDLER FOR 1054 {request_check}"
            body = self.naming(f"BEGIN {ignore_missing_table} BEGIN {report_missing_column} {body} END; END")
            when = f"AFTER {write} ON {self._quote(column.table)} FOR EACH ROW"
            return Trigger(column, [f"CREATE DEFINER = {_DEFINER} TRIGGER {NAME} {when} {body}"], ignored)

        def if_changed(column: KeyColumn, statement: str) -> str:
            name = self._quote(column.name)
            return f"IF NOT (CAST(OLD.{name} AS BINARY) <=> CAST(NEW.{name} AS BINARY)) THEN {statement} END IF;"

        def mark(row: str) -> str:
            key = f"{row}.{self._quote(watch.column.name)}"
            return f"IF {key} IS NOT NULL THEN {self._mark_sql(publication, watch.source, key)}; END IF;"

        mark_update = f"{if_changed(watch.column, mark('OLD'))} {mark('NEW')}"
        if watch.ignored:
            compare = f"DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN END; IF {_IS_UNCHANGED} THEN LEAVE marking; END IF;"
            mark_update = f"marking: BEGIN BEGIN {compare} END; {mark_update} END;"

        yield define("INSERT", watch.column, mark("NEW"))
        yield define("UPDATE", watch.column, mark_update, watch.ignored)
        yield define("DELETE", watch.column, mark("OLD"))

        # MySQL runs no trigger for a cascade, so the write that starts one requests a check. Marking the children
        # instead would have to lock them, which causes deadlocks.
        children = [watch.column.table]
        for child in children:
            for own, parent, key, on_delete, on_update in self._query(_SELECT_FOREIGN_KEYS, child):
                if (child, own, parent) == (watch.column.table, watch.column.name, watch.parent):
                    continue  # The published row has a marker of its own.

                referenced = KeyColumn(parent, key)
                if on_update in ("CASCADE", "SET NULL"):
                    yield define("UPDATE", referenced, if_changed(referenced, request_check))
                if on_delete in ("CASCADE", "SET NULL"):
                    yield define("DELETE", referenced, request_check)
                if "CASCADE" in (on_delete, on_update) and parent not in children:
                    children.append(parent)
