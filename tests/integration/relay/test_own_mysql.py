"""A MySQL server that crashes, refuses writes and runs out of disk under either kind of relay: it is waited for,
nothing is lost, nothing is charged, and the relay goes on by itself."""

import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from sqlalchemy import create_engine
from sqlalchemy.exc import DBAPIError

from pillarbox import Event, Outbox
from pillarbox.brokers.memory.publisher import MemoryPublisher
from pillarbox.db.engines import relay_engine
from pillarbox.db.migrations.install import install
from pillarbox.inbox import deduplication_sql as inbox
from pillarbox.retention.policy import RetentionPeriods
from pillarbox.retention.pruner import Pruner, PruneSettings, run
from services.process import ServiceError
from tests.crash.relay_harness import Lab
from tests.integration.db.migrations.revisions import add_second_revision
from tests.integration.relay.test_late_commits import prepared
from tests.integration.relay.working import relay, wrong
from tests.own_mysql import OwnMySQL, own_mysql
from tests.waiting import wait_until

pytestmark = [pytest.mark.services, pytest.mark.timeout(180)]


@pytest.fixture(scope="module")
def server() -> Iterator[OwnMySQL]:
    try:
        with own_mysql() as server:
            yield server
    except (FileNotFoundError, ServiceError) as error:
        if os.environ.get("PILLARBOX_REQUIRE_SERVICES") == "1":
            raise
        pytest.skip(f"MySQL's programs are not there: {error}")


@pytest.fixture
def own(server: OwnMySQL, tmp_path: Path) -> Iterator[Lab]:
    """An empty database on it."""
    lab = Lab(server.url, "orders", tmp_path)
    yield lab
    lab.close()
    server.execute("DROP DATABASE pillarbox", "CREATE DATABASE pillarbox")


def going_on(own: Lab) -> None:
    sent = own.sent()
    wait_until(lambda: own.sent() > sent + 50, 30, "going on")


def is_well(own: Lab, broker: MemoryPublisher) -> None:
    """All is sent, nothing was given up, and the order held."""
    wait_until(lambda: own.waiting() == 0, 30, "the end")
    assert wrong(own, broker) == []


def test_a_server_that_is_killed_twice_under_load_loses_nothing(
    server: OwnMySQL, own: Lab, broker: MemoryPublisher
) -> None:
    with relay(own.url, broker, "a") as one, relay(own.url, broker, "b"):
        with own.load() as load:
            for _ in range(2):
                going_on(own)
                server.kill()
                wait_until(lambda: load.lost > 0, 10, "a lost server")
                server.start()
                load.lost = 0
            going_on(own)
        is_well(own, broker)
    assert one.stats.database_errors > 0
    assert one.stats.retried == one.stats.dead == 0


def test_a_prepared_transaction_that_outlives_its_server_keeps_its_place(
    server: OwnMySQL, own: Lab, broker: MemoryPublisher
) -> None:
    """After the restart it has another name; whoever forgot it would read on behind its event."""
    with relay(own.url, broker, lease=10.0) as one:
        with own.load() as load:
            going_on(own)
            with prepared(own):
                going_on(own)
                server.kill()
                wait_until(lambda: load.lost > 0, 10, "a lost server")
                server.start()
                going_on(own)
                time.sleep(3)  # not for a result: so long a watermark needs to pass it
            own.add("late")
            going_on(own)
        is_well(own, broker)
    assert one.stats.stragglers == 0


def test_a_server_that_takes_no_writes_for_a_while_is_waited_for(
    server: OwnMySQL, own: Lab, broker: MemoryPublisher
) -> None:
    """As after a failover to a replica: its connections stay, and error 1290 meets every write."""
    with relay(own.url, broker) as one:
        with own.load() as load:
            going_on(own)
            server.execute("SET GLOBAL super_read_only = ON")
            wait_until(lambda: load.lost > 0 and one.stats.database_errors > 1, 20, "a refused write")
            before = own.sent()
            time.sleep(1)  # not for a result: longer than a third of the lease without a write
            assert own.sent() == before
            server.execute("SET GLOBAL super_read_only = OFF", "SET GLOBAL read_only = OFF")
            going_on(own)
        is_well(own, broker)
    assert one.stats.retried == one.stats.dead == 0


def test_a_server_that_cuts_answers_short_cuts_none_of_ours(
    server: OwnMySQL, own: Lab, broker: MemoryPublisher
) -> None:
    server.execute("SET GLOBAL sql_select_limit = 3")
    engine = create_engine(own.url)
    try:
        install(engine)
        events = [Event({}, type="order.created", aggregate=("order", str(n))) for n in range(60)]
        ids = [f"e{n}" for n in range(20)]
        with engine.begin() as connection:
            Outbox().add_all(connection, events, to="orders")
            for one in ids:
                inbox.insert_record(connection, "stock", one)
            assert inbox.find_records(connection, "stock", ids) == set(ids)
        with relay(own.url, broker) as working:
            wait_until(lambda: working.stats.sent == 60)
    finally:
        server.execute("SET GLOBAL sql_select_limit = DEFAULT")
        engine.dispose()


def test_a_server_that_protects_people_at_a_prompt_does_not_stop_us(
    server: OwnMySQL, own: Lab, broker: MemoryPublisher, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """With sql_safe_updates it refuses each UPDATE and DELETE in which it sees no key (error 1175)."""
    server.execute("SET GLOBAL sql_safe_updates = 1")
    try:
        with relay(own.url, broker) as one:
            with own.load():
                going_on(own)
            is_well(own, broker)
        assert one.stats.database_errors == 0
        pruner = Pruner(relay_engine(own.url), PruneSettings(RetentionPeriods(sent=0, dead=0)))
        assert run(pruner).finished
        assert pruner.removed > 50
        add_second_revision(monkeypatch, tmp_path)
        assert install(relay_engine(own.url))[0].startswith("Migrated")
    finally:
        server.execute("SET GLOBAL sql_safe_updates = 0")


def test_a_server_without_autocommit_misleads_neither_outbox_nor_relay(server: OwnMySQL, own: Lab) -> None:
    """It tells each new connection that autocommit is on."""
    server.execute("SET GLOBAL autocommit = 0")
    theirs, ours = create_engine(own.url), relay_engine(own.url)
    try:
        with theirs.begin() as connection:
            Outbox().add(connection, Event({}, type="t"), to="orders")
        with ours.connect().execution_options(isolation_level="AUTOCOMMIT") as kept, ours.connect() as other:
            assert [one.exec_driver_sql("SELECT @@autocommit").scalar() for one in (kept, other)] == [1, 0]
    finally:
        server.execute("SET GLOBAL autocommit = 1")
        theirs.dispose()
        ours.dispose()


def test_a_disk_that_is_full_for_a_while_is_waited_for(server: OwnMySQL, own: Lab, broker: MemoryPublisher) -> None:
    """Error 1114 from a settlement: its receipts have no room, and writers go on."""
    space = server.small_tablespace()
    own.execute(f"ALTER TABLE outbox_receipt TABLESPACE {space}")
    try:
        with relay(own.url, broker) as one:
            with own.load():
                going_on(own)
                fill(own, space)
                wait_until(lambda: one.stats.database_errors > 0, 30, "a full disk")
                own.execute("DROP TABLE filler")
                going_on(own)
            is_well(own, broker)
        assert one.stats.retried == one.stats.dead == 0
    finally:
        own.execute("DROP TABLE IF EXISTS filler")
        own.execute("DROP TABLE outbox_receipt")
        server.drop_small_tablespace()


def fill(own: Lab, space: str) -> None:
    """Large pieces, and then smaller ones, until no page is left."""
    own.execute(f"CREATE TABLE filler (id INT AUTO_INCREMENT PRIMARY KEY, f LONGBLOB) TABLESPACE {space}")
    for size in (60_000, 10_000, 200):
        with pytest.raises(DBAPIError, match="1114"):
            insert_for_ever(own, size)


def insert_for_ever(own: Lab, size: int) -> None:
    while True:
        own.execute(f"INSERT INTO filler (f) VALUES (REPEAT('x', {size}))")
