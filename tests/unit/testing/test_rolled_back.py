"""``after_commit`` in a suite that rolls each test back, without any fixture of ours."""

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


def test_a_commit_within_the_transaction_of_a_fixture_counts(session: Session) -> None:
    assert is_called(session)


def test_within_a_transaction_of_the_code_under_test_it_counts_as_little_as_in_production(session: Session) -> None:
    assert isinstance(session.bind, Connection)
    session.bind.rollback()
    session.bind.begin()
    assert not is_called(session)
