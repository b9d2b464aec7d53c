"""After a failover to a real replica, the relay either continues without losing events or reports a finding."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from sqlalchemy import make_url

from pillarbox.cdc import reader
from pillarbox.cdc.switching import use_log
from services.layout import Layout
from services.mysql import MySQL, mariadb, mysql, mysql57
from services.versions import get_version
from tests.integration.cdc.harness import CdcHarness, assert_loss_is_reported_and_recovered, findings, open_cdc_harness
from tests.integration.cdc.test_postgres import NEXT_SEGMENT, configure
from tests.own_mysql import get_reset_statement, own_mysql
from tests.own_postgres import OwnPostgres, own_postgres
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

CHANGE_MASTER = (
    "CHANGE MASTER TO MASTER_HOST='127.0.0.1', MASTER_PORT={}, MASTER_USER='pillarbox', MASTER_PASSWORD='pillarbox', "
)
CHANGE_SOURCE = CHANGE_MASTER.replace("MASTER_", "SOURCE_").replace("MASTER", "REPLICATION SOURCE")
REPLICATION_STATEMENTS = {
    mysql: (
        get_reset_statement(),
        CHANGE_SOURCE + "SOURCE_AUTO_POSITION=1, GET_SOURCE_PUBLIC_KEY=1",
        "START REPLICA",
    ),
    mysql57: ("RESET MASTER", CHANGE_MASTER + "MASTER_AUTO_POSITION=1", "START SLAVE"),
    mariadb: ("RESET MASTER", CHANGE_MASTER + "MASTER_USE_GTID=slave_pos", "START SLAVE"),
}


def switch_to_replica(old: CdcHarness, url: str) -> CdcHarness:
    """Wait until the replica has caught up, and return a harness that is connected to it."""
    new = CdcHarness(url)
    new.broker, new.added = old.broker, old.added
    old.sql("CREATE TABLE last_word (n INT)")
    wait_until(lambda: new.sql("SELECT 1 FROM information_schema.tables WHERE table_name = 'last_word'"))
    return new


@pytest.mark.parametrize("kind", REPLICATION_STATEMENTS)
def test_relay_continues_by_gtid_after_a_failover(kind: Callable[[Layout], MySQL]) -> None:
    reset, change, start = REPLICATION_STATEMENTS[kind]
    with own_mysql(kind=kind) as primary, own_mysql("--server-id=2", "--log-slave-updates", kind=kind) as replica:
        primary.execute(reset)
        replica.execute(reset, "FLUSH BINARY LOGS", change.format(make_url(primary.url).port), start)
        with open_cdc_harness(primary.url) as old:
            old.add(3)
            old.drain()
            old.add(2)
            new = switch_to_replica(old, replica.url)
        primary.kill()
        new.add()
        assert new.drain() == [1, 2, 3, 4, 5, 6]
        new.add()
        assert (new.drain()[6:], new.count("outbox_receipt")) == ([7], 0)


@pytest.mark.parametrize("kind", REPLICATION_STATEMENTS)
def test_replica_whose_log_lacks_the_position_is_reported(kind: Callable[[Layout], MySQL]) -> None:
    reset, change, start = REPLICATION_STATEMENTS[kind]
    with own_mysql(kind=kind) as primary, own_mysql("--server-id=2", "--log-slave-updates=0", kind=kind) as replica:
        primary.execute(reset)
        replica.execute(reset, change.format(make_url(primary.url).port), start)
        with open_cdc_harness(primary.url) as old:
            old.add(3)
            old.drain()
            old.add(2)
            new = switch_to_replica(old, replica.url)
        primary.kill()
        new.add()

        assert_loss_is_reported_and_recovered(new, "cannot send its log")


@pytest.mark.parametrize(
    ("kind", "case"),
    [(mysql, "tagged"), *((kind, case) for kind in (mysql, mariadb) for case in ("short runs", "errant"))],
)
def test_a_failover_after_old_binary_logs_have_expired_needs_no_operator(
    kind: Callable[[Layout], MySQL], case: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if case == "tagged" and get_version("mysql") == "8.0":
        pytest.skip("GTIDs have tags since MySQL 8.3")
    if case == "short runs":
        monkeypatch.setattr(reader, "HEARTBEAT_SECONDS", 600.0)
    reset, change, start = REPLICATION_STATEMENTS[kind]
    with own_mysql(kind=kind) as primary, own_mysql("--server-id=2", "--log-slave-updates", kind=kind) as replica:
        primary.execute(reset)
        replica.execute(reset, change.format(make_url(primary.url).port), start)
        if case == "tagged":
            primary.execute("SET gtid_next = 'AUTOMATIC:mysqlsh'", "CREATE TABLE long_ago (n INT)")
        if case == "errant":
            replica.execute("DO 0" if kind is mysql else "SET gtid_domain_id = 7", "CREATE USER monitoring")
        with open_cdc_harness(primary.url) as old:
            old.add(3)
            old.drain()
            new = switch_to_replica(old, replica.url)
            new.sql("FLUSH BINARY LOGS")
            newest = new.sql("SHOW BINARY LOGS")[-1][0]
            wait_until(lambda: len(new.sql(f"PURGE BINARY LOGS TO '{newest}'", "SHOW BINARY LOGS")) == 1)
            old.add(2)
            old.drain()
            old.add()
            wait_until(lambda: new.count("outbox_event") == 6)
        primary.kill()
        new.added = 6
        new.add()

        assert new.drain() == [1, 2, 3, 4, 5, 6, 7]
        assert ("log-recovered" in findings(new)) == (case == "errant")


def test_without_gtids_the_log_position_is_valid_only_on_the_same_server() -> None:
    with (
        own_mysql("--gtid-mode=OFF", "--binlog-checksum=NONE", kind=mysql57) as server,
        open_cdc_harness(server.url) as harness,
    ):
        harness.add(2)
        assert (harness.drain(), harness.count("outbox_receipt")) == ([1, 2], 0)
        assert "gtid_mode" in findings(harness)["log-failover"]
        harness.add(2)
        ((folder,),) = harness.sql("SELECT @@datadir")
        server.kill()
        Path(folder, "auto.cnf").unlink()  # the server gets a new UUID, like one started from a copy
        server.start()
        harness.engine.dispose()

        assert_loss_is_reported_and_recovered(harness, "GTIDs are off")


def test_postgresql_failover_is_warned_about_and_loses_no_events() -> None:
    with (
        own_postgres(wal_level="logical") as primary,
        open_cdc_harness(primary.url) as old,
        own_postgres(primary, wal_level="logical") as standby,
    ):
        wait_until(lambda: "log-failover" in findings(old))
        old.add(3)
        old.drain()
        old.add(2)
        new = switch_to_replica(old, standby.url)
        primary.kill()
        new.sql("SELECT pg_promote()")

        assert_loss_is_reported_and_recovered(new, "does not exist")
        assert new.arrived == [1, 2, 3, 4, 5, 6]


class ReplicatedPostgres:
    """A primary and a standby that synchronizes replication slots, set up as in the runbook.

    Relays created by ``old`` have both hosts in their URL.
    """

    def __init__(self, primary: OwnPostgres, standby: OwnPostgres, old: CdcHarness) -> None:
        self.primary, self.standby, self.old, self.new = primary, standby, old, CdcHarness(standby.url)
        hosts = "&".join(f"host=127.0.0.1:{make_url(server.url).port}" for server in (primary, standby))
        old.url = f"postgresql+psycopg://pillarbox@/postgres?{hosts}&target_session_attrs=read-write"

    def wait_for_standby(self) -> None:
        synced_slots = "SELECT 1 FROM pg_replication_slots WHERE synced AND NOT temporary"
        wait_until(lambda: self.old.sql("SELECT pg_log_standby_snapshot()") and self.new.sql(synced_slots))
        ((end,),) = self.old.sql("SELECT pg_current_wal_lsn()")
        wait_until(lambda: self.new.sql(f"SELECT 1 WHERE pg_last_wal_replay_lsn() >= '{end}'"))

    def promote(self) -> CdcHarness:
        self.new.sql("SELECT pg_promote()")
        self.new.broker, self.new.added = self.old.broker, self.old.added
        return self.new


@pytest.fixture(params=[17, 18])
def pair(request: pytest.FixtureRequest) -> Iterator[ReplicatedPostgres]:
    shared_settings = {"version": request.param, "wal_level": "logical"}
    standby_settings = {"primary_slot_name": "standby", "hot_standby_feedback": "on", "sync_replication_slots": "on"}
    with own_postgres(**shared_settings) as primary, open_cdc_harness(primary.url, log=False) as old:
        old.sql("SELECT pg_create_physical_replication_slot('standby', true)")
        with own_postgres(primary, **shared_settings, **standby_settings) as standby:
            use_log(old.engine)
            yield ReplicatedPostgres(primary, standby, old)


def test_relay_continues_on_the_failover_slot_with_synchronized_standby_slots(pair: ReplicatedPostgres) -> None:
    old = pair.old
    configure(old, "synchronized_standby_slots", "standby")
    with old.relay(lease=5, broker_timeout=2).started():
        old.add(3)
        wait_until(lambda: old.states() == {"SENT": 3})
        pair.wait_for_standby()
        assert not findings(old)
        old.broker.down = True
        old.add(2)
        pair.wait_for_standby()
        pair.primary.kill()
        new = pair.promote()
        new.add()
        old.broker.down = False

        wait_until(lambda: new.states() == {"SENT": 6})
        wait_until(lambda: not findings(new))
    new.assert_all_arrived_in_order()


def test_events_missing_on_a_synchronized_standby_are_not_published_and_status_explains_why(
    pair: ReplicatedPostgres,
) -> None:
    old = pair.old
    configure(old, "synchronized_standby_slots", "standby")
    with old.relay(lease=5, broker_timeout=2).started():
        old.add(3)
        wait_until(lambda: old.states() == {"SENT": 3})
        pair.wait_for_standby()
        pair.standby.kill()
        old.add(2)
        wait_until(lambda: "names standby" in findings(old).get("log-unreadable", ""))
        wait_until(lambda: old.sql("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'WaitForStandbyConfirmation'"))
    pair.primary.kill()
    pair.standby.start()
    new = pair.promote()
    new.add()

    assert new.drain() == [1, 2, 3, 6]


def test_events_published_ahead_of_an_unsynchronized_standby_are_reported_and_none_is_skipped(
    pair: ReplicatedPostgres,
) -> None:
    old = pair.old
    wait_until(lambda: "synchronized_standby_slots is empty" in findings(old).get("log-failover", ""))
    with old.relay(lease=5, broker_timeout=2).started():
        old.add(3)
        wait_until(lambda: old.states() == {"SENT": 3})
        pair.wait_for_standby()
        pair.standby.kill()
        old.add(50)
        wait_until(lambda: old.states() == {"SENT": 53})
        pair.primary.kill()
        pair.standby.start()
        new = pair.promote()
        new.add(100)  # these reuse the row IDs and log positions of the lost events

        wait_until(lambda: "database-rewound" in findings(new))
        wait_until(lambda: new.states() == {"SENT": 103})
        wait_until(lambda: findings(new).keys() == {"database-rewound"})
    new.assert_all_arrived_in_order()


def test_relay_whose_position_was_ahead_of_the_standby_skips_no_events(pair: ReplicatedPostgres) -> None:
    old = pair.old
    with old.relay(lease=5, broker_timeout=2).started():
        old.add(3)
        wait_until(lambda: old.states() == {"SENT": 3})
        pair.wait_for_standby()
        pair.standby.kill()
        ((end,),) = old.sql(*NEXT_SEGMENT)
        wait_until(lambda: old.sql(f"SELECT 1 FROM outbox_cdc WHERE CAST(log_position AS pg_lsn) >= '{end}'"))
        pair.primary.kill()
        pair.standby.start()
        new = pair.promote()
        new.add(2)
        new.sql(*NEXT_SEGMENT * 2)
        new.add(2)

        wait_until(lambda: new.states() == {"SENT": 7})
        wait_until(lambda: not findings(new))
    new.assert_all_arrived_in_order()
