"""``after_commit`` in a suite that rolls back each test and uses no Pillarbox fixture."""

from collections.abc import Iterator

import pytest
from sqlalchemy import Connection
from sqlalchemy.orm import Session

from pillarbox import after_commit, sqlite_engine


@pytest.fixture
def session() -> Iterator[Session]:
    engine = sqlite_engine("sqlite://")
    with engine.connect() as connection:
        connection.begin()
        with Session(connection, join_transaction_mode="create_savepoint") as session:
            yield session
    engine.dispose()


def is_called(session: Session) -> bool:
    called: list[int] = []
    with session.begin():
        session.connection()
        after_commit(session, lambda: called.append(1))
    return bool(called)


def test_hooks_run_inside_an_outer_transaction_that_a_fixture_began(session: Session) -> None:
    assert is_called(session)


def test_hooks_do_not_run_inside_an_outer_transaction_that_the_tested_code_began(session: Session) -> None:
    assert isinstance(session.bind, Connection)
    session.bind.rollback()
    session.bind.begin()
    assert not is_called(session)
