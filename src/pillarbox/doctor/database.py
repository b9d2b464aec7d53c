"""A database as checks ask it: an answer, or NotVisible with what would help."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import Literal, TypeVar, TypeVarTuple

from sqlalchemy import Connection, Engine, exc

from pillarbox.db.engines import BEGIN_OPTION
from pillarbox.db.errors import translate_error
from pillarbox.db.inspection import Capabilities, check_schema, detect_capabilities
from pillarbox.db.naming import naming_of
from pillarbox.doctor.check import DoesNotApply, NotVisible
from pillarbox.doctor.patience import Patience
from pillarbox.doctor.sql import activity, grants
from pillarbox.errors import AccessDeniedError, DatabaseUnavailableError, TablesMissingError
from pillarbox.relay_factory import refuse_missing_file

T = TypeVar("T")
More = TypeVarTuple("More")


class Database:
    """The outbox's or the inbox's. Each question is a short transaction that is rolled back."""

    def __init__(self, engine: Engine, part: Literal["outbox", "inbox"], patience: Patience) -> None:
        self.url = engine.url
        self.kind = engine.dialect.name.replace("mariadb", "mysql")
        self.table = naming_of(engine).name
        self.quote = engine.dialect.identifier_preparer.quote
        self._engine = engine.execution_options(**{BEGIN_OPTION: "DEFERRED"})
        self._errors = (exc.SQLAlchemyError, DatabaseUnavailableError, OSError, engine.dialect.loaded_dbapi.Error)
        self.part = part
        self._patience = patience
        self._tables_fit = False

    def ask(self, question: Callable[[Connection, *More], T], *more: *More, right: str = "") -> T:
        """About the server. ``right`` is what to GRANT if it refuses; by default, to read the tables."""
        self._patience.before_asking(self.url)
        try:
            with self._connect() as connection:
                return question(connection, *more)
        except self._errors as error:
            found = translate_error(error, self.url)
        if isinstance(found, AccessDeniedError) and question is not grants.account:
            raise NotVisible(found.message, self.grant(right or self._to_read))
        if isinstance(found, TablesMissingError) and self.part == "inbox":  # consumers usually have their own database
            raise NotVisible(found.message, "pillarbox doctor --inbox URL_OF_THE_CONSUMERS_DATABASE")
        raise self._patience.no_answer(found)

    def read(self, question: Callable[[Connection, *More], T], *more: *More) -> T:
        """About our tables, which have to be those of this release."""
        if not self._tables_fit:
            self.ask(check_schema, self.part)
            self._tables_fit = True
        return self.ask(question, *more)

    def watch(self, question: Callable[[Connection], T]) -> T:
        """About the sessions of others: who may not see them is shown none, which proves nothing."""
        right = "pg_read_all_stats" if self.kind == "postgresql" else "PROCESS ON *.*"
        if not self.ask(activity.sees_others, right=right):
            raise NotVisible("this user may not see the sessions of others", self.grant(right))
        return self.ask(question, right=right)

    @cached_property
    def server(self) -> Capabilities:
        """Its kind and version."""
        return self.ask(detect_capabilities)

    def needs_a_server(self) -> None:
        """Raise DoesNotApply on SQLite."""
        if self.kind == "sqlite":
            raise DoesNotApply("not for SQLite")

    def grant(self, right: str) -> str:
        """The statement that gives it to the doctor's user."""
        if self.kind == "sqlite":
            return f"chmod u+rw {self.url.database}"
        return f"GRANT {right} TO {self.ask(grants.account)};"

    def setting(self, name: str, value: object) -> str:
        """The statement that changes a setting of the server, for good where it can."""
        if self.kind == "postgresql":
            return f"ALTER SYSTEM SET {name} = {value};\nSELECT pg_reload_conf();"
        if self.server.server == "MySQL" and self.server.version >= (8,):
            return f"SET PERSIST {name} = {value};"
        return f"SET GLOBAL {name} = {value}; -- and in my.cnf"

    @property
    def _to_read(self) -> str:
        if self.kind == "postgresql":
            return f"SELECT ON ALL TABLES IN SCHEMA {self.quote(self._engine.dialect.default_schema_name or 'public')}"
        return f"SELECT ON {self.quote(self.url.database or '')}.*"

    def _connect(self) -> Connection:
        try:
            refuse_missing_file(self.url)
            return self._engine.connect()
        except self._errors as error:
            raise self._patience.give_up(self.url, translate_error(error, self.url)) from error
