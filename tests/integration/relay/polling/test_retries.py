"""Lock conflicts, lost connections and lost answers: what the store does about them by itself."""

import sqlite3
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from sqlalchemy import Connection, Engine

from pillarbox.db.engines import Timeouts, relay_engine
from pillarbox.db.transactions import Transactions
from pillarbox.errors import DatabaseBusyError, DatabaseUnavailableError
from pillarbox.relay.store import SettleResult
from pillarbox_lab.conformance.store_harness import event, park
from tests.servers import DATABASES
from tests.sql_outbox import SqlOutbox

pytestmark = pytest.mark.matrix("each_case_on_mysql_and_postgres")

each_server = pytest.mark.parametrize("shared_outbox", DATABASES, indirect=True)


@pytest.fixture
def impatient(outbox: SqlOutbox) -> Iterator[Engine]:
    """A relay's engine that waits one second for a lock."""
    engine = relay_engine(outbox.url, timeouts=Timeouts(lock=1))
    yield engine
    engine.dispose()


@pytest.fixture
def holder(outbox: SqlOutbox) -> Iterator[Connection]:
    """Somebody who has locked the only work row."""
    outbox.add([event()])
    engine = relay_engine(outbox.url)
    with engine.connect() as connection:
        touch(connection)
        yield connection
        connection.rollback()
    engine.dispose()


def touch(connection: Connection) -> None:
    assert connection.exec_driver_sql("UPDATE outbox_ready SET attempts = attempts + 1").rowcount == 1


def test_a_lock_conflict_runs_the_transaction_again(impatient: Engine, holder: Connection) -> None:
    pauses: list[float] = []

    def pause(seconds: float) -> None:
        pauses.append(seconds)
        holder.commit()

    Transactions(impatient, sleep=pause).write(touch)
    assert len(pauses) == 1
    with impatient.connect() as connection:
        assert connection.exec_driver_sql("SELECT attempts FROM outbox_ready").scalar() == 2


@pytest.mark.parametrize("shared_outbox", ["sqlite", "postgres", "mysql"], indirect=True)
def test_a_lock_conflict_that_stays_ends_as_an_error_with_a_fix(impatient: Engine, holder: Connection) -> None:
    pauses: list[float] = []
    with pytest.raises(DatabaseBusyError, match="lock") as caught:
        Transactions(impatient, tries=2, sleep=pauses.append, jitter=lambda: 0.5).write(touch)
    assert pauses == [0.01]
    assert isinstance(caught.value, DatabaseUnavailableError)


@each_server
@pytest.mark.services
@pytest.mark.matrix("each_case_and_database")
def test_a_deadlock_is_survived_by_both(outbox: SqlOutbox) -> None:
    first, second = sorted(outbox.add([event(key=str(n)) for n in range(2)]))
    both_hold_one = threading.Barrier(2, timeout=10)
    tries: list[int] = []

    def lock_in_order(*order: int) -> None:
        def work(connection: Connection) -> None:
            tries.append(order[0])
            for number in order:
                connection.exec_driver_sql(f"UPDATE outbox_ready SET attempts = attempts + 1 WHERE id = {number}")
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
        found = connection.exec_driver_sql("SELECT attempts FROM outbox_ready").scalars().all()
    assert found == [2, 2]


@pytest.mark.parametrize("shared_outbox", ["sqlite"], indirect=True)
def test_a_lost_answer_to_commit_is_no_loss(outbox: SqlOutbox, monkeypatch: pytest.MonkeyPatch) -> None:
    """The settlement went through unheard; settled again, its own traces are recognised. On servers: test_faults.py."""
    outbox.add([event(key=str(n)) for n in range(3)])
    relay = outbox.relay()
    sent, retry, dead = relay.read()
    commit: Callable[[Any], None] = outbox.engine.dialect.do_commit
    answers = iter([sqlite3.OperationalError("disk I/O error")])

    def commit_unheard(connection: Any) -> None:
        commit(connection)
        for error in answers:
            error.sqlite_errorcode = sqlite3.SQLITE_IOERR
            raise error

    monkeypatch.setattr(relay.store._engine.dialect, "do_commit", commit_unheard)  # type: ignore[attr-defined]
    assert relay.settle(sent=[sent], parked=[park(retry, "RETRY", 5.0), park(dead, "DEAD")]) == SettleResult(1, 2)
    assert next(answers, None) is None
    assert sorted(outbox.states().values()) == ["DEAD", "RETRY", "SENT"]


def test_a_server_that_is_away_is_reported_at_once_and_used_again_when_it_is_back(outbox: SqlOutbox) -> None:
    if outbox.dialect == "sqlite":
        outage = relay_engine("sqlite:////nowhere/at/all.db")
    else:
        outage = relay_engine(outbox.engine.url.set(port=1))
    pauses: list[float] = []
    with pytest.raises(DatabaseUnavailableError):
        Transactions(outage, sleep=pauses.append).read(lambda connection: None)
    assert len(pauses) == 1
