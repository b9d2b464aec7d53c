"""Ten relays and ten pruners cause no deadlocks with an application at the server's default isolation level.

The lock that allows only one pruner at a time is disabled. The tests read the server's deadlock reports, because
Pillarbox retries a deadlocked transaction without raising an error.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest
from sqlalchemy import Engine, create_engine

from pillarbox.core.outbox.sql import insert
from pillarbox.core.relay.runner import RelayRunner
from pillarbox.core.relay.sql.store import SqlStore
from pillarbox.core.retention.pruner import Pruner
from pillarbox.db.connections.engines import Timeouts, create_own_engine
from pillarbox.events.destination import Topic
from pillarbox.support.config.models import RetentionConfig
from services.waiting import wait_until
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.outbox.event_specs import event_ids, receipt_ids
from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.relay_intervals import settings_with_intervals
from tests.support.store.harness import event

RELAYS = PRUNERS = 10
WRITERS = 6

pytestmark = [pytest.mark.services, pytest.mark.matrix("each_case_and_database")]
each_server = pytest.mark.parametrize("shared_outbox", ["mysql", "mysql57", "mariadb", "postgres"], indirect=True)


@pytest.mark.matrix("once")
@each_server
def test_relays_and_pruners_cause_no_deadlocks(outbox: SqlOutbox) -> None:
    run_workload(outbox, seconds=4.0)


@pytest.mark.long
@each_server
def test_relays_and_pruners_cause_no_deadlocks_in_a_long_run(outbox: SqlOutbox) -> None:
    run_workload(outbox, seconds=20.0)


def run_workload(outbox: SqlOutbox, seconds: float) -> None:
    """Run all threads for at least ``seconds``, check for deadlocks, and then publish the remaining events."""
    before = deadlock_report(outbox)
    workload = Workload(outbox)
    with workload.running():
        time.sleep(seconds)
        wait_until(
            lambda: workload.failures or workload.all_roles_made_progress(),
            what=lambda: f"progress in all roles: {workload.counts}",
        )
    assert workload.failures == []
    assert workload.all_roles_made_progress(), (workload.counts, len(workload.publisher.arrived))
    after = deadlock_report(outbox)
    assert after == before, after
    assert_nothing_was_lost(outbox, workload)


def deadlock_report(outbox: SqlOutbox) -> object:
    """Return PostgreSQL's deadlock counter, or MySQL's latest deadlock report if it mentions the outbox tables."""
    with outbox.engine.connect() as connection:
        if outbox.dialect == "postgresql":
            connection.exec_driver_sql("SELECT pg_stat_clear_snapshot()")
            sql = "SELECT deadlocks FROM pg_stat_database WHERE datname = current_database()"
            return connection.exec_driver_sql(sql).scalar_one()
        status = connection.exec_driver_sql("SHOW ENGINE INNODB STATUS").one()[2]
        name = connection.exec_driver_sql("SELECT DATABASE()").scalar_one()
    _, found, report = status.partition("LATEST DETECTED DEADLOCK")
    report = report.partition("\nTRANSACTIONS\n")[0]
    return report if found and f"`{name}`.`pillarbox_" in report else None


def assert_nothing_was_lost(outbox: SqlOutbox, workload: "Workload") -> None:
    """Publish the remaining events, and assert that every event arrived, including those that were pruned."""
    relay = workload.relay("last")
    relay.run(until_empty=True)
    arrived = {(message.event_id, message.destination) for message in workload.publisher.arrived}
    remaining = event_ids(outbox)
    assert max(workload.added) in remaining
    pruned = workload.added.keys() - remaining
    assert len(pruned) == workload.counts["removed"]
    assert {(event_id, to) for event_id in workload.added.values() for to in ("things", "audit")} <= arrived
    assert receipt_ids(outbox) == remaining


class Workload:
    """The writer, relay and pruner threads, and their counters."""

    def __init__(self, outbox: SqlOutbox) -> None:
        self.publisher = MemoryPublisher()
        self.failures: list[str] = []
        self.counts = {"added": 0, "removed": 0}
        self.added: dict[int, str] = {}
        self._outbox = outbox
        self._stop = threading.Event()
        self._lock = threading.Lock()
        self._engines: list[Engine] = []
        with outbox.engine.begin() as connection:
            connection.exec_driver_sql("DROP TABLE IF EXISTS account")
            connection.exec_driver_sql("CREATE TABLE account (id INT PRIMARY KEY, balance BIGINT NOT NULL)")
            for number in range(100):
                connection.exec_driver_sql(f"INSERT INTO account VALUES ({number}, 0)")

    def all_roles_made_progress(self) -> bool:
        return min(*self.counts.values(), len(self.publisher.arrived)) > 10

    @contextmanager
    def running(self) -> Iterator[None]:
        roles = [*[self._relay] * RELAYS, *[self._pruner] * PRUNERS, *[self._writer] * WRITERS]
        threads = [
            threading.Thread(target=self._guarded, args=(role, number), daemon=True)
            for number, role in enumerate(roles)
        ]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            self._stop.set()
            for thread in threads:
                thread.join(30)
            assert not any(thread.is_alive() for thread in threads)
            for engine in self._engines:
                engine.dispose()

    def _guarded(self, role: Callable[[int], None], number: int) -> None:
        try:
            role(number)
        except Exception as error:  # noqa: BLE001 - reported by the test
            self.failures.append(f"{role.__name__}: {error!r}"[:500])

    def _engine(self, **options: object) -> Engine:
        engine = create_own_engine(self._outbox.url, pool_size=2, **options)  # type: ignore[arg-type]
        self._engines.append(engine)
        return engine

    def _count(self, name: str, number: int) -> None:
        with self._lock:
            self.counts[name] += number

    def _writer(self, number: int) -> None:
        """Run business transactions that update accounts in a fixed order and add two events for two destinations."""
        engine = create_engine(self._outbox.url)
        self._engines.append(engine)
        turn = number
        while not self._stop.is_set():
            turn += 7
            with engine.begin() as connection:
                for account in sorted({turn % 100, (turn * 13) % 100}):
                    connection.exec_driver_sql(f"UPDATE account SET balance = balance + 1 WHERE id = {account}")
                messages = [event(key=f"account-{turn % 100}"), event(key=f"other-{turn % 9}")]
                ids = insert.insert(connection, [insert.build_row(message, [Topic("audit")]) for message in messages])
            with self._lock:
                self.added.update(zip(ids, [message.event_id for message in messages], strict=True))
            self._count("added", len(ids))
            self._stop.wait(0.01)

    def relay(self, name: str) -> RelayRunner:
        settings = settings_with_intervals(batch=50, lease=30.0, broker_timeout=10.0, due_interval=0.1)
        return RelayRunner(SqlStore(self._engine(), relay_id=name, lease=30.0), self.publisher, settings)

    def _relay(self, number: int) -> None:
        relay = self.relay(f"relay-{number}")
        stopper = threading.Thread(target=lambda: (self._stop.wait(), relay.stop()), daemon=True)
        stopper.start()
        relay.run()

    def _pruner(self, number: int) -> None:
        pruner = Pruner(
            self._engine(timeouts=Timeouts(lock=1)),
            RetentionConfig(keep=0.0, batch=20),
            exclusive=False,
        )
        while not self._stop.is_set():
            self._count("removed", pruner.step().removed)
            self._stop.wait(0.005)
