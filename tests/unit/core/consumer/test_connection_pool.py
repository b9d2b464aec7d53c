"""When a full pool opens another connection. The tests control the pool's clock."""

from contextlib import closing
from types import SimpleNamespace

import pytest
from sqlalchemy import NullPool, create_engine
from sqlalchemy.exc import OperationalError

from pillarbox.core.consumer.transactions import connection_pool
from pillarbox.core.consumer.transactions.connection_pool import Borrower, ConnectionPool, OpenConnection
from pillarbox.guards.handling.transaction_guard import TransactionGuard


@pytest.mark.parametrize(("is_connecting", "expected_wait"), [(False, 0.5), (True, 5.0)])
def test_a_full_pool_grows_soon_behind_a_slow_transaction_and_late_behind_a_slow_login(
    is_connecting: bool, expected_wait: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine, waits = create_engine("sqlite://", poolclass=NullPool), list[float]()
    monkeypatch.setattr(connection_pool, "time", SimpleNamespace(monotonic=lambda: sum(waits)))
    monkeypatch.setattr(connection_pool, "wait_for_future", lambda _, seconds: waits.append(seconds))

    def connect() -> OpenConnection:
        connection = engine.connect()
        return OpenConnection(connection, TransactionGuard(connection), None)

    def connect_slowly() -> OpenConnection:
        pool.take(second, connect)
        return connect()

    with closing(ConnectionPool(1)) as pool:
        first, second = Borrower(pool), Borrower(pool)
        assert pool.take(first, connect_slowly if is_connecting else connect) is not pool.take(second, connect)
        pool.give_back(first)
        pool.give_back(second)
    assert sum(waits) == expected_wait


def test_an_outage_is_raised_although_another_borrower_is_still_connecting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_pool, "CONNECT_RETRY_SECONDS", 0.0)
    pool, attempts = ConnectionPool(2), list[None]()

    def time_out() -> OpenConnection:
        attempts.append(None)
        assert len(attempts) <= 2
        raise OperationalError("(connecting)", None, TimeoutError())

    with pytest.raises(OperationalError):
        pool.take(Borrower(pool), lambda: pool.take(Borrower(pool), time_out))
    assert len(attempts) == 2
