"""The pytest plugin shows a lost event as a warning, and fails the test if it uses ``pillarbox_outbox``."""

import re
import subprocess
import sys

import pytest

USERS_TESTS = """
import gc
import logging

import pytest
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from pillarbox import AsyncOutbox, Event, Outbox, install, sqlite_engine

logging.disable(logging.CRITICAL)
gc.disable()
engine = sqlite_engine("sqlite:///shop.db")
install(engine)
forgotten_sessions = []
collections = []


def commit_and_add(session, event_type):
    session.commit()
    Outbox().add(session, Event({}, type=event_type), to="orders")


@pytest.fixture
def session():
    with engine.connect() as connection, connection.begin() as transaction:
        with Session(connection) as session:
            yield session
        transaction.rollback()


def test_without_the_fixture():
    with Session(engine) as session:
        Outbox().add(session, Event({}, type="without.fixture"), to="orders")


def test_closed(pillarbox_outbox):
    with Session(engine) as session:
        commit_and_add(session, "closed")


def test_abandoned(pillarbox_outbox):
    commit_and_add(Session(engine), "abandoned")
    gc.collect()


def test_outer_transaction(pillarbox_outbox, session):
    commit_and_add(session, "outer.transaction")


def test_request_in_an_outer_transaction(pillarbox_outbox, session):
    with Session(session.get_bind()) as request_session:
        commit_and_add(request_session, "request")


def test_failed_request_in_an_outer_transaction(session):
    with Session(session.get_bind()) as request_session:
        commit_and_add(request_session, "failed.test")
    assert False


def test_application_that_rolls_back_its_own_connection(pillarbox_outbox):
    with engine.connect() as connection, connection.begin() as transaction:
        with Session(connection) as session:
            commit_and_add(session, "correct")
        transaction.rollback()


def test_not_awaited(pillarbox_outbox):
    AsyncOutbox().add(AsyncSession(), Event({}, type="unused"), to="orders")


def test_that_leaves_its_session_open():
    gc.callbacks.append(lambda *_: collections.append(1))
    forgotten_sessions.append(Session(engine))
    Outbox().add(forgotten_sessions[0], Event({}, type="left.open"), to="orders")


def test_correct(pillarbox_outbox):
    forgotten_sessions[0].close()
    with Session(engine) as session:
        commit_and_add(session, "correct")
        session.commit()


def test_the_plugin_has_not_collected_garbage():
    assert not collections
"""


@pytest.fixture(scope="module")
def output(tmp_path_factory: pytest.TempPathFactory) -> str:
    folder = tmp_path_factory.mktemp("users_tests")
    (folder / "test_shop.py").write_text(USERS_TESTS)
    command = [sys.executable, "-m", "pytest", "-rfE", "--tb=no"]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=100, check=False).stdout


def test_only_the_tests_that_lose_an_event_and_use_the_fixture_fail(output: str) -> None:
    failed = set(re.findall(r"^(?:FAILED|ERROR) test_shop.py::(\w+)", output, re.MULTILINE))

    assert failed == {
        "test_closed",
        "test_abandoned",
        "test_outer_transaction",
        "test_request_in_an_outer_transaction",
        "test_failed_request_in_an_outer_transaction",  # It has an assertion that fails.
        "test_not_awaited",
    }, output


def test_each_loss_is_in_the_warnings_although_logging_is_disabled(output: str) -> None:
    lost_types = re.findall(r"PillarboxWarning: .*\[PB-032\].* sent: (\S+) ", output)

    expected = ["without.fixture", "closed", "abandoned", "outer.transaction", "request", "failed.test", "left.open"]
    assert lost_types == expected, output
    assert "PillarboxWarning: [PB-026] add() was never awaited" in output


def test_a_loss_that_appears_later_names_the_test_that_caused_it(output: str) -> None:
    assert "In the earlier test test_shop.py::test_that_leaves_its_session_open: [PB-032]" in output
