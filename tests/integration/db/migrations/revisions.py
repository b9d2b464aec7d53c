"""Schemas other than the current one: a second revision that exists only in tests, and an earlier checkout's tables."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import psycopg
import pymysql
import pytest
from alembic.script import ScriptDirectory
from sqlalchemy import create_engine, make_url

from pillarbox.db.migrations import install, metadata

SECOND_REVISION = """
from sqlalchemy import Column, Integer

from pillarbox.db import inspection

revision, down_revision = "2", "1"

def upgrade(op):
    for name in ("first_addition", "second_addition"):
        if op.get_context().as_sql or name not in inspection.columns(op.get_bind(), "{part}_event"):
            op.add_column("{part}_event", Column(name, Integer))
"""
ADDED_COLUMNS = {"first_addition", "second_addition"}


def add_second_revision(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Simulate a newer release, whose migration adds ``ADDED_COLUMNS`` to ``outbox_event`` and ``inbox_event``."""
    for part in install.PARTS:
        (tmp_path / part).mkdir()
        (tmp_path / part / "v2_add_columns.py").write_text(SECOND_REVISION.format(part=part))

    def load_scripts(part: str) -> ScriptDirectory:
        packaged = str(Path(install.__file__).parent / part)
        return ScriptDirectory(packaged, version_locations=[packaged, str(tmp_path / part)])

    for module in (install, metadata):
        monkeypatch.setattr(module, "load_scripts", load_scripts)


def create_tables_of_earlier_checkout(url: str) -> None:
    dialect = make_url(url).get_backend_name().replace("mariadb", "mysql")
    run_script(url, (Path(__file__).parent / "earlier_checkout" / f"{dialect}.ddl").read_text())


def run_script(url: str, script: str) -> None:
    """Run a multi-statement SQL script, as ``psql``, ``mysql`` or ``sqlite3`` would."""
    parsed = make_url(url)
    if parsed.get_backend_name() == "sqlite":
        engine = create_engine(url)
        with closing(engine.raw_connection()) as connection:
            connection.driver_connection.executescript(script)  # type: ignore[union-attr]
        engine.dispose()
    elif parsed.get_backend_name() == "postgresql":
        plain = parsed.set(drivername="postgresql").render_as_string(hide_password=False)
        with psycopg.connect(plain, autocommit=True) as server:
            server.execute(script)  # type: ignore[call-overload]
    else:
        with (
            pymysql.connect(
                host=parsed.host,
                port=parsed.port or 3306,
                user=parsed.username,
                password=parsed.password or "",
                database=parsed.database,
                client_flag=pymysql.constants.CLIENT.MULTI_STATEMENTS,
            ) as client,
            client.cursor() as cursor,
        ):
            # DELIMITER is a command of the mysql client. The server finds the end of a procedure by itself.
            cursor.execute(script.replace("DELIMITER //\n", "").replace("//\nDELIMITER ;", ";"))
            while cursor.nextset():
                pass
