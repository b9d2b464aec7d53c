"""Ordinary backups of an application's database, with the real programs, still work after ``install``."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from sqlalchemy import URL, NullPool, create_engine, make_url, text

from pillarbox import Event, Outbox, install, relay_for
from services import apt, conda
from services.access import fresh_database, unique
from services.layout import Layout
from services.postgres import binaries

PAYLOAD = bytes(range(256))
pytestmark = pytest.mark.parametrize(
    "database_name",
    ["postgres", *(pytest.param(name, marks=pytest.mark.long) for name in ("mysql", "mariadb"))],
    indirect=True,
)


def execute(url: URL, *statements: str) -> list[tuple[object, ...]]:
    """Run the statements, and return the rows of the last one."""
    with create_engine(url, isolation_level="AUTOCOMMIT", poolclass=NullPool).connect() as connection:
        results = [connection.execute(text(statement)) for statement in statements]
        return list(map(tuple, results[-1])) if results[-1].returns_rows else []


def add_event(url: URL) -> None:
    with create_engine(url, poolclass=NullPool).begin() as connection:
        Outbox().add(connection, Event(PAYLOAD, type="t", content_type="application/octet-stream"), to="orders")


class Server:
    """A database with a table of the application and an unpublished event. The user ``migrator`` created them."""

    def __init__(self, name: str, admin: URL, stack: ExitStack) -> None:
        self.name, self.admin, self._stack = name, admin, stack
        self.migrator = self.create_owner(admin)
        execute(self.migrator, "CREATE TABLE users (id INTEGER PRIMARY KEY)", "INSERT INTO users VALUES (7)")
        install(self.migrator)
        add_event(self.migrator)

    def create_user(self, database: URL, *grants: str) -> URL:
        user, keyword = unique("u"), "PASSWORD" if self.name == "postgres" else "IDENTIFIED BY"
        execute(database, f"CREATE USER {user} {keyword} 'x'", *(f"GRANT {grant} TO {user}" for grant in grants))
        self._stack.callback(self.drop_user, database, user)
        return database.set(username=user, password="x")

    def create_owner(self, database: URL) -> URL:
        return self.create_user(database, "ALL ON SCHEMA public" if self.name == "postgres" else "ALL ON *")

    def drop_user(self, database: URL, user: str | None) -> None:
        if self.name == "postgres" and execute(database, f"SELECT 1 FROM pg_roles WHERE rolname = '{user}'"):
            execute(database, f"REASSIGN OWNED BY {user} TO CURRENT_USER", f"DROP OWNED BY {user}")
        execute(database, f"DROP USER IF EXISTS {user}")

    def dump(self, url: URL, *mysql_options: str) -> bytes:
        if self.name == "postgres":
            return self._run("pg_dump", url, "--no-owner", "--no-privileges")
        if self.name == "mariadb":
            return self._run("mariadb-dump", url, *mysql_options)
        # Without these options, MySQL needs server-wide privileges to dump any database.
        return self._run("mysqldump", url, "--no-tablespaces", "--set-gtid-purged=OFF", *mysql_options)

    def assert_another_user_can_restore(self, dump: bytes) -> None:
        owner = self.create_owner(
            make_url(self._stack.enter_context(fresh_database(self.admin.render_as_string(False))))
        )
        if self.name == "postgres":
            self._run("psql", owner, "-X", "--set=ON_ERROR_STOP=1", stdin=dump)
        else:
            self._run(self.name, owner, stdin=dump)
        assert execute(owner, "SELECT id FROM users") == [(7,)]
        add_event(owner)
        relay_for(owner.render_as_string(hide_password=False), "database").run(until_empty=True)
        assert execute(owner, "SELECT payload FROM pillarbox_broker_message") == [(PAYLOAD,)] * 2

    def _run(self, program: str, url: URL, *options: str, stdin: bytes = b"") -> bytes:
        if self.name == "postgres":
            arguments = [*options, url.set(drivername="postgresql").render_as_string(hide_password=False)]
        else:
            login = [f"-h{url.host}", f"-P{url.port}", f"-u{url.username}", f"-p{url.password}"]
            arguments = ["--no-defaults", *login, *options, str(url.database)]
        result = subprocess.run([self._programs() / program, *arguments], input=stdin, capture_output=True, timeout=60)
        assert result.returncode == 0, result.stderr.decode()
        return result.stdout

    def _programs(self) -> Path:
        layout = Layout.of_checkout()
        if self.name == "mysql":
            return conda.unpack(layout, "mysql-client=9", "mysql-client-9") / "bin"
        if self.name == "mariadb":
            return apt.unpack(layout, ["mariadb-client", "mariadb-client-core"], "mariadb-client") / "usr/bin"
        return binaries(layout)


@pytest.fixture
def server(database_name: str, database_url: str) -> Iterator[Server]:
    with ExitStack() as stack:
        yield Server(database_name, make_url(database_url), stack)


def test_a_read_only_user_can_make_a_backup(server: Server) -> None:
    if server.name == "postgres":
        grants = [f"SELECT ON ALL {kind} IN SCHEMA public" for kind in ("TABLES", "SEQUENCES")]
    else:
        grants = ["SELECT, LOCK TABLES ON *"]
    server.assert_another_user_can_restore(server.dump(server.create_user(server.admin, *grants), "--skip-triggers"))


def test_a_backup_with_routines_works_after_the_migration_user_is_dropped(server: Server) -> None:
    server.drop_user(server.admin, server.migrator.username)
    server.assert_another_user_can_restore(server.dump(server.admin, "--routines"))
