"""Each rule gives the same result on a session, a connection, a Django view, and the handlers of both frameworks.

The programs are in ``tests/support/programs/guard_rules.py``.
"""

import json
import re
from functools import cache
from pathlib import Path

import pytest
from sqlalchemy import Engine, NullPool, create_engine, text

from pillarbox import Event, Outbox, errors, install, sqlite_engine
from pillarbox.guards import rules
from pillarbox.guards.rules import RULES
from tests.support.frameworks.django_example import Project, database, run_script
from tests.support.paths import ROOT

PLACES = ("session", "connection", "django_view", "handler", "django_handler")

SETUP = {
    "postgresql": [
        "CREATE FUNCTION read_price() RETURNS int LANGUAGE sql AS 'SELECT 1'",
        "CREATE FUNCTION set_price(text) RETURNS void LANGUAGE sql AS 'UPDATE item SET price = 1 WHERE name = $1'",
    ],
    "mysql": [
        "CREATE FUNCTION read_price() RETURNS int DETERMINISTIC RETURN 1",
        "CREATE FUNCTION set_price(item_name text) RETURNS int DETERMINISTIC"
        " BEGIN UPDATE item SET price = 1 WHERE name = item_name; RETURN 1; END",
        "CREATE PROCEDURE give_up() ROLLBACK",
    ],
}


def has_snapshot_isolation(engine: Engine) -> bool:
    """It is the default since MariaDB 11.6."""
    sql = "SHOW VARIABLES WHERE Variable_name = 'innodb_snapshot_isolation' AND Value = 'ON'"
    with engine.connect() as connection:
        return engine.name == "mysql" and bool(connection.exec_driver_sql(sql).all())


def expect(place: str, server: str, driver: str) -> dict[str, list[object]]:
    """Return each program's error, its row's final price, and the prices in its events."""
    is_handler = place.endswith("handler")
    reveals_rollback = server == "mysql" and (driver == "pymysql" or not place.startswith("django"))
    loss = "PB-023" if reveals_rollback else "PB-029"
    return {
        "add_and_write": ["", 1, [1]],
        "be_overtaken": ["", 1, [2, 1]],
        "commit_in_sql": ["PB-023", 0, []],
        "exceed_the_limit": ["PB-025", 0, []],
        "roll_back_a_savepoint": ["", 1, [1]],
        "roll_back_a_savepoint_in_sql": ["", 1, [1]],
        # A handler's inbox record is lost too, which the consumer notices first.
        "lose_the_transaction": ["PB-043" if is_handler and not reveals_rollback else loss, 0, []],
        "read_on_a_second_connection": ["", 0, []],
        "write_on_a_second_connection": ["PB-064", 0, []] if is_handler else ["", 1, []],
    }


@pytest.mark.parametrize(
    ("database_name", "driver"),
    [("postgres", "psycopg"), ("postgres", "psycopg2"), ("mysql", "pymysql"), ("mariadb", "mysqldb")],
    indirect=["database_name"],
)
@pytest.mark.matrix("each_case_on_mysql_and_postgres")
def test_each_program_has_the_same_outcome_in_each_place(
    database_url: str, driver: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    if driver == "mysqldb":
        request.getfixturevalue("mysqldb")

    engine = create_engine(database_url, poolclass=NullPool)
    with engine.begin() as connection:
        for statement in ["CREATE TABLE item (name varchar(80) PRIMARY KEY, price int)", *SETUP[engine.name]]:
            connection.exec_driver_sql(statement)

    project = Project(tmp_path, database_url, driver, MAX_TRANSACTION_BYTES=5_000)
    project.migrate()
    project.settings["DATABASES"]["second"] = database(database_url)
    url = database_url.replace("+psycopg", f"+{driver}")  # The project hides the other driver of PostgreSQL.
    output = run_script(project, f"from tests.support.programs.guard_rules import main; main({url!r})")

    (outcomes,) = map(json.loads, re.findall(r"^outcomes: (.*)", output, re.MULTILINE))
    expected = {
        f"{program}.{place}": outcome
        for place in PLACES
        for program, outcome in expect(place, engine.name, driver).items()
    }
    if has_snapshot_isolation(engine):  # The server refuses an overtaken write, and a handler then runs again.
        for name in (f"be_overtaken.{place}" for place in PLACES):
            error, price, prices = outcomes.pop(name)
            assert (price, "Record has changed" in error) == (prices[-1], price != expected.pop(name)[1]), name

    assert outcomes == expected


def test_a_rule_runs_everywhere_unless_it_says_where(monkeypatch: pytest.MonkeyPatch) -> None:
    engine, seen = sqlite_engine("sqlite://"), []
    install(engine)
    trials = [
        rules.Rule("", "", before_statement=lambda *_, only=only: seen.append(only), only=only)
        for only in (None, "events", "handler", "sqlite")
    ]
    monkeypatch.setattr(rules, "RULES", trials)
    monkeypatch.setattr(rules, "_select_hooks", cache(rules._select_hooks.__wrapped__))  # noqa: SLF001

    with engine.begin() as connection:
        seen.clear()
        connection.execute(text("SELECT 1"))
        assert seen == [None, "sqlite"]

        Outbox().add(connection, Event({}, type="t"), to="orders")
        seen.clear()
        connection.execute(text("SELECT 1"))
        assert seen == [None, "events", "sqlite"]


def test_each_rule_has_an_error_and_either_a_hook_or_a_module() -> None:
    codes = {getattr(value, "code", None) for value in vars(errors).values()}
    package = ROOT / "src" / "pillarbox"
    for rule in RULES:
        has_module = any((folder / rule.started_by).is_file() for folder in (package, package / "guards"))
        assert rule.code in codes
        assert has_module != bool(rule.before_statement or rule.before_add or rule.before_commit), rule.code
