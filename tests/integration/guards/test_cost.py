"""The guards cost little in a transaction that has no event."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import NullPool, create_engine, text

from bench.commands.add import SCRIPT, create_tables
from pillarbox import Outbox
from pillarbox.errors import EngineMismatchError
from tests.support.outbox.shop import count_events, insert_order, installed, order_created

pytestmark = pytest.mark.services

COUNT_STATUS_QUERIES = text("SHOW SESSION STATUS LIKE 'Com_show_status'")
WRITE_IN_A_FUNCTION = "CREATE FUNCTION pay() RETURNS int DETERMINISTIC BEGIN INSERT INTO paid VALUES (1); RETURN 1; END"


@contextmanager
def flask_request(url: str, **binds: str) -> Iterator[Any]:
    app = Flask("shop")
    app.config.update(SQLALCHEMY_DATABASE_URI=url, SQLALCHEMY_BINDS=binds)
    db = SQLAlchemy(app, engine_options={"poolclass": NullPool})
    with app.test_request_context():
        yield db


def test_a_request_of_flask_sqlalchemy_that_only_reads_runs_no_hidden_statement(mysql_url: str) -> None:
    with flask_request(mysql_url) as db:
        before = int(db.session.execute(COUNT_STATUS_QUERIES).one()[1])
        db.session.execute(text("SELECT ifnull(NULL, 1), concat('a', 'b')"))
        after = int(db.session.execute(COUNT_STATUS_QUERIES).one()[1])

    assert after - before == 1  # The test's own query counts too.


@pytest.mark.parametrize("is_configured", [True, False], ids=["in-binds", "unknown-to-flask"])
def test_flask_sqlalchemy_still_refuses_a_hidden_write_beside_an_event_in_another_database(
    mysql_url: str, tmp_path: Path, is_configured: bool
) -> None:
    with create_engine(mysql_url, poolclass=NullPool).begin() as connection:
        connection.exec_driver_sql("CREATE TABLE paid (id int)")
        connection.exec_driver_sql(WRITE_IN_A_FUNCTION)

    other_url = f"sqlite:///{tmp_path}/other.db"
    binds = {"other": other_url} if is_configured else {}
    with installed(other_url) as other, flask_request(mysql_url, **binds) as db:
        db.session.execute(text("SELECT pay()"))
        insert_order(db.session.connection(bind_arguments={"bind": other}), "lamp")
        Outbox().add(db.session, order_created("lamp"), to="orders")
        with pytest.raises(EngineMismatchError, match=r"PB-021.*function"):
            db.session.commit()

        assert count_events(other, "lamp") == 0


def test_flask_sqlalchemy_with_two_databases_ignores_the_writes_of_earlier_transactions(
    mysql_url: str, tmp_path: Path
) -> None:
    other_url = f"sqlite:///{tmp_path}/other.db"
    with installed(other_url) as other, flask_request(mysql_url, other=other_url) as db, db.engine.connect() as pooled:
        pooled.exec_driver_sql("CREATE TABLE paid (id int)")
        pooled.exec_driver_sql("INSERT INTO paid VALUES (1)")
        pooled.commit()

        db.session.execute(text("SELECT ifnull(NULL, 1)"), bind_arguments={"bind": pooled})
        insert_order(db.session.connection(bind_arguments={"bind": db.engines["other"]}), "lamp")
        Outbox().add(db.session, order_created("lamp"), to="orders")
        db.session.commit()

        assert count_events(other, "lamp") == 1


def test_a_django_transaction_without_an_event_makes_at_most_25_more_calls(postgres_url: str) -> None:
    def count_calls(side: str, kind: str) -> int:
        command = [sys.executable, "-P", str(SCRIPT), postgres_url, "Django", side, "1"]
        output = subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout
        return int(json.loads(output)[kind]["calls"])

    create_tables(postgres_url)

    assert count_calls("pillarbox", "no event") - count_calls("hand-written", "without") <= 25
