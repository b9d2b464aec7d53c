"""Database users that exist for one test."""

from collections.abc import Iterator
from uuid import uuid4

import pytest
from sqlalchemy import Engine, NullPool, create_engine


class Accounts:
    """Creates users without privileges. Statements run as the administrator, each in its own transaction."""

    def __init__(self, url: str) -> None:
        self.admin = create_engine(url, poolclass=NullPool, isolation_level="AUTOCOMMIT")
        self.is_postgres = self.admin.name == "postgresql"
        self.database = self.admin.url.database
        self._created: dict[str, str] = {}
        self._engines: list[Engine] = []

    def execute(self, *statements: str) -> list:
        with self.admin.connect() as connection:
            for statement in statements:
                result = connection.exec_driver_sql(statement, execution_options={"no_parameters": True})
            return list(result) if result.returns_rows else []

    def create(self, purpose: str, kind: str = "USER") -> str:
        name = f"{purpose}_{uuid4().hex[:8]}"
        password = "PASSWORD 'x'" if self.is_postgres else "IDENTIFIED BY 'x'"
        self.execute(f"CREATE {kind} {name} {password if kind == 'USER' else ''}")
        self._created[name] = kind
        return name

    def allow_triggers(self, user: str) -> None:
        """Stand in for log_bin_trust_function_creators = 1, which a test must not set on a shared MySQL server."""
        self.execute(f"GRANT SUPER ON *.* TO {user}")

    def connect(self, user: str, **options) -> Engine:
        self._engines.append(create_engine(self.admin.url.set(username=user, password="x"), **options))
        return self._engines[-1]

    def drop(self, name: str) -> None:
        """Drop a user. On PostgreSQL, that fails if it owns anything."""
        self.execute(f"DROP {self._created[name]} {name}")
        del self._created[name]

    def close(self) -> None:
        for engine in self._engines:
            engine.dispose()
        for name in list(self._created):
            if self.is_postgres:
                self.execute(f"REASSIGN OWNED BY {name} TO CURRENT_USER", f"DROP OWNED BY {name}")
            self.drop(name)


@pytest.fixture
def accounts(database_url: str) -> Iterator[Accounts]:
    accounts = Accounts(database_url)
    yield accounts
    accounts.close()
