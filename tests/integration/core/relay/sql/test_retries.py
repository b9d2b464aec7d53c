"""How the store handles lock conflicts, lost connections and lost responses."""

import sqlite3
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest
from sqlalchemy import Connection, Engine

from pillarbox.core.relay.sql.store import SqlStore
from pillarbox.core.relay.store import SettleResult
from pillarbox.db.connections.engines import Timeouts, create_own_engine
from pillarbox.db.connections.transactions import Transactions
from pillarbox.errors import DatabaseBusyError, DatabaseUnavailableError
from services.access import DATABASES
from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.store.harness import event, park

pytestmark = pytest.mark.matrix("each_case_on_mysql_and_postgres")

each_server = pytest.mark.parametrize("shared_outbox", DATABASES, indirect=True)


@pytest.fixture
def engine_with_lock_timeout(outbox: SqlOutbox) -> Iterator[Engine]:
    """Yield a relay engine with a lock timeout of one second."""
    engine = create_own_engine(outbox.url, timeouts=Timeouts(lock=1))
    yield engine
    engine.dispose()


@pytest.fixture
def lock_holder(outbox: SqlOutbox) -> Iterator[Connection]:
    """Yield a connection that has locked the only ready row."""
    outbox.add([event()])
    engine = create_own_engine(outbox.url)
    with engine.connect() as connection:
        touch(connection)
        yield connection
        connection.rollback()
    engine.dispose()


def touch(connection: Connection) -> None:
    assert connection.exec_driver_sql("UPDATE pillarbox_ready SET attempts = attempts + 1").rowcount == 1


def test_a_lock_conflict_runs_the_transaction_again(engine_with_lock_timeout: Engine, lock_holder: Connection) -> None:
    pauses: list[float] = []

    def pause(seconds: float) -> None:
        pauses.append(seconds)
        lock_holder.commit()

    Transactions(engine_with_lock_timeout, sleep=pause).write(touch)
    assert len(pauses) == 1
    with engine_with_lock_timeout.connect() as connection:
        assert connection.exec_driver_sql("SELECT attempts FROM pillarbox_ready").scalar() == 2


@pytest.mark.parametrize("shared_outbox", ["sqlite", "postgres", "mysql"], indirect=True)
def test_persistent_lock_conflict_raises_database_busy_error(
    engine_with_lock_timeout: Engine, lock_holder: Connection
) -> None:
    pauses: list[float] = []
    with pytest.raises(DatabaseBusyError, match="lock") as caught:
        Transactions(engine_with_lock_timeout, tries=2, sleep=pauses.append, jitter=lambda: 0.5).write(touch)
    assert pauses == [0.01]
    assert isinstance(caught.value, DatabaseUnavailableError)


@each_server
@pytest.mark.services
@pytest.mark.matrix("each_case_and_database")
def test_both_transactions_of_a_deadlock_succeed(outbox: SqlOutbox) -> None:
    first, second = sorted(outbox.add([event(key=str(n)) for n in range(2)]))
    with outbox.engine.connect() as connection:
        partitions = {row.id: row.partition_no for row in connection.exec_driver_sql("SELECT * FROM pillarbox_ready")}
    both_hold_one = threading.Barrier(2, timeout=10)
    tries: list[int] = []

    def lock_in_order(*order: int) -> None:
        def work(connection: Connection) -> None:
            tries.append(order[0])
            for number in order:
                # Use the primary key. On MariaDB 11, a scan would wait for the other thread's row.
                row = f"partition_no = {partitions[number]} AND id = {number} AND destination_no = 0"
                connection.exec_driver_sql(f"UPDATE pillarbox_ready SET attempts = attempts + 1 WHERE {row}")
                if number == order[0] and tries.count(number) == 1:
                    both_hold_one.wait()

        Transactions(outbox.engine).write(work)

    threads = [threading.Thread(target=lock_in_order, args=order) for order in ((first, second), (second, first))]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
    assert len(tries) == 3
    with outbox.engine.connect() as connection:
        attempts = connection.exec_driver_sql("SELECT attempts FROM pillarbox_ready").scalars().all()
    assert attempts == [2, 2]


@pytest.mark.parametrize("shared_outbox", ["postgres"], indirect=True)
def test_due_retry_does_not_overtake_an_earlier_one_that_is_locked(
    outbox: SqlOutbox, engine_with_lock_timeout: Engine
) -> None:
    first, _ = outbox.add([event(), event()])
    relay = outbox.relay("a")
    relay.settle(parked=[park(delivery, "RETRY", -1) for delivery in relay.read()])

    with outbox.engine.connect() as operator:
        operator.exec_driver_sql(f"SELECT 1 FROM pillarbox_parked WHERE id = {first} FOR UPDATE")
        store = SqlStore(engine_with_lock_timeout, relay_id="a", lease=60.0, pause=lambda _: operator.rollback())
        with closing(store):
            store.move_due(relay.leases, 10)

    assert outbox.ordered_states() == ["PENDING", "PENDING"]


@pytest.mark.parametrize("shared_outbox", ["sqlite"], indirect=True)
def test_lost_response_to_commit_loses_nothing(outbox: SqlOutbox, monkeypatch: pytest.MonkeyPatch) -> None:
    """The repeated settlement recognizes the rows that it wrote. tests/integration/db/test_faults.py covers servers."""
    outbox.add([event(key=str(n)) for n in range(3)])
    relay = outbox.relay()
    sent, retry, dead = relay.read()
    commit: Callable[[Any], None] = outbox.engine.dialect.do_commit
    errors = iter([sqlite3.OperationalError("disk I/O error")])

    def commit_and_lose_response(connection: Any) -> None:
        commit(connection)
        for error in errors:
            error.sqlite_errorcode = sqlite3.SQLITE_IOERR
            raise error

    monkeypatch.setattr(outbox.relay_engine.dialect, "do_commit", commit_and_lose_response)
    assert relay.settle(sent=[sent], parked=[park(retry, "RETRY", 5.0), park(dead, "DEAD")]) == SettleResult(1, 2)
    assert next(errors, None) is None
    assert sorted(outbox.states().values()) == ["DEAD", "RETRY", "SENT"]


def test_unavailable_server_is_reported_after_one_retry(outbox: SqlOutbox) -> None:
    if outbox.dialect == "sqlite":
        engine = create_own_engine("sqlite:////nowhere/at/all.db")
    else:
        engine = create_own_engine(outbox.engine.url.set(port=1))
    pauses: list[float] = []
    with pytest.raises(DatabaseUnavailableError):
        Transactions(engine, sleep=pauses.append).read(lambda connection: None)
    assert len(pauses) == 1
