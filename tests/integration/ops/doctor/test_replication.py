"""The check `replicas` passes only if no event can be published before a replica has it."""

import re
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from typing import NamedTuple

import pytest
from sqlalchemy import NullPool, create_engine, make_url

from pillarbox import Event, Outbox
from pillarbox.ops.doctor.sql import server
from pillarbox_lab.proxy import FaultProxy
from services.layout import Layout
from services.mysql import MySQL, mariadb, mysql
from services.own_mysql import OwnMySQL, get_reset_statement, own_mysql
from services.own_postgres import own_postgres
from services.waiting import wait_until
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.ops.doctor import DoctorHarness
from tests.support.paths import ROOT
from tests.support.relay.running import running_relay
from tests.support.servers.mysql_clusters import galera

pytestmark = [pytest.mark.services, pytest.mark.timeout(240)]

EVENTS = 20
DEFAULT_TIMEOUT_SECONDS = 10


class Pair(NamedTuple):
    """A primary and a semi-synchronous replica, and the network between them."""

    primary: OwnMySQL
    replica: OwnMySQL
    link: FaultProxy
    doctor: DoctorHarness


@contextmanager
def semisync_pair(kind: Callable[[Layout], MySQL], *options: str) -> Iterator[Pair]:
    """Start both servers with these options, or else with only those that semi-synchronous replication needs."""
    if kind is mariadb:
        primary_options = []
        replica_options = ["--rpl-semi-sync-slave-enabled=ON"]
        reset = "RESET MASTER"
        follow = "CHANGE MASTER TO MASTER_HOST='127.0.0.1', MASTER_PORT={}, MASTER_USER='pillarbox',"
        follow += " MASTER_PASSWORD='pillarbox', MASTER_SSL=0"
    else:
        primary_options = ["--plugin-load-add=semisync_source.so"]
        replica_options = ["--plugin-load-add=semisync_replica.so", "--rpl-semi-sync-replica-enabled=ON"]
        reset = get_reset_statement()
        follow = "CHANGE REPLICATION SOURCE TO SOURCE_HOST='127.0.0.1', SOURCE_PORT={}, SOURCE_USER='pillarbox',"
        follow += " SOURCE_PASSWORD='pillarbox', GET_SOURCE_PUBLIC_KEY=1"

    with ExitStack() as stack:
        primary = stack.enter_context(own_mysql(*(options or primary_options), kind=kind))
        replica = stack.enter_context(own_mysql("--server-id=2", *(options or replica_options), kind=kind))
        link = stack.enter_context(FaultProxy("127.0.0.1", make_url(primary.url).port or 0))
        primary.execute(reset)
        replica.execute(reset, follow.format(make_url(link.through(primary.url)).port), "START REPLICA")

        role = "master" if kind is mariadb else "source"
        primary.execute(f"SET GLOBAL rpl_semi_sync_{role}_enabled = ON")
        doctor = DoctorHarness(primary.url)
        stack.callback(doctor.engine.dispose)
        yield Pair(primary, replica, link, doctor)


def read_event_ids(url: str) -> set[str]:
    with create_engine(url, poolclass=NullPool).connect() as connection:
        return set(connection.exec_driver_sql("SELECT event_id FROM pillarbox_event").scalars())


def count_ghosts_after_a_failover(pair: Pair, break_link: Callable[[], None]) -> int:
    """Break the link, add events, and kill the primary. Count the published events that the replica lacks."""
    all_published = threading.Event()

    def notice_last_event(_message: object) -> None:
        if len(publisher.arrived) + 1 == 2 * EVENTS:
            all_published.set()

    publisher = MemoryPublisher(notice_last_event)
    engine = create_engine(pair.primary.url, poolclass=NullPool)

    def add() -> None:
        with engine.begin() as connection:
            events = [Event({}, type="order.placed", key=str(number)) for number in range(EVENTS)]
            Outbox().add_all(connection, events, to="orders")

    with running_relay(pair.primary.url, publisher, lease=60) as relay, ThreadPoolExecutor(1) as pool:
        add()
        wait_until(lambda: relay.stats.sent == EVENTS and len(read_event_ids(pair.replica.url)) == EVENTS)

        break_link()
        pool.submit(add)  # It fails if the primary is killed while the commit waits.
        all_published.wait(2.5 * DEFAULT_TIMEOUT_SECONDS)  # Safe settings must outlast the default timeout.
        pair.primary.kill()

    return len({message.event_id for message in publisher.arrived} - read_event_ids(pair.replica.url))


on_both_vendors = pytest.mark.parametrize("kind", [mysql, mariadb], ids=["mysql", "mariadb"])


@pytest.mark.long
@on_both_vendors
def test_semisync_with_the_defaults_publishes_ghosts_and_does_not_pass(kind: Callable[[Layout], MySQL]) -> None:
    with semisync_pair(kind) as pair:
        result = pair.doctor.run_check("replicas")
        assert count_ghosts_after_a_failover(pair, pair.link.freeze) == EVENTS
        assert result.verdict == "warn"


@pytest.mark.long
@on_both_vendors
def test_semisync_with_the_doctors_fixes_publishes_no_ghost(kind: Callable[[Layout], MySQL]) -> None:
    with semisync_pair(kind) as pair:
        pair.doctor.apply_fix(pair.doctor.run_check("replicas"))
        pair.doctor.assert_verdict("replicas", "pass", "commits wait")
        assert count_ghosts_after_a_failover(pair, pair.link.refuse) == 0


@pytest.mark.long
@on_both_vendors
def test_semisync_with_the_guides_settings_passes_and_publishes_no_ghost(kind: Callable[[Layout], MySQL]) -> None:
    guide = (ROOT / "docs/operations/poolers-and-failover.md").read_text()
    for_mysql, for_mariadb = re.findall(r"```ini\n(.+?)```", guide, re.S)
    settings = re.findall(r"^(\w+) = (\S+)", for_mariadb if kind is mariadb else for_mysql, re.M)

    with semisync_pair(kind, *(f"--{name}={value}" for name, value in settings)) as pair:
        pair.doctor.assert_verdict("replicas", "pass", "commits wait")
        assert count_ghosts_after_a_failover(pair, pair.link.freeze) == 0


@pytest.mark.long
@pytest.mark.parametrize("kind", [pytest.param(mysql, marks=pytest.mark.long), mariadb], ids=["mysql", "mariadb"])
def test_each_setting_that_defeats_semisync_is_detected_and_fixed(kind: Callable[[Layout], MySQL]) -> None:
    prefix, replica = ("rpl_semi_sync_master", "slave") if kind is mariadb else ("rpl_semi_sync_source", "replica")
    with semisync_pair(kind) as pair:
        doctor = pair.doctor
        doctor.apply_fix(doctor.assert_verdict("replicas", "warn", "stop waiting for a replica after 10 s"))
        doctor.assert_detects_and_fixes("replicas", "warn", f"SET GLOBAL {prefix}_wait_point = AFTER_COMMIT")
        doctor.assert_detects_and_fixes("replicas", "warn", f"SET GLOBAL {prefix}_wait_no_{replica} = OFF")
        doctor.assert_detects_and_fixes("replicas", "warn", f"SET GLOBAL {prefix}_timeout = 3599999")

        # The timeout has expired once. Raising it does not make commits wait again.
        pair.link.freeze()
        doctor.execute(f"SET GLOBAL {prefix}_timeout = 1")
        doctor.order(1)
        doctor.execute(f"SET GLOBAL {prefix}_timeout = 3600000")
        doctor.assert_verdict("replicas", "warn", "no replica confirms")

        pair.link.thaw()
        doctor.assert_verdict("replicas", "pass", within=30)

        doctor.execute("UPDATE pillarbox_meta SET mode = 'debezium'")
        doctor.assert_verdict("replicas", "warn", "Debezium reads a commit")


@pytest.mark.long
def test_each_way_around_a_synchronous_postgres_standby_is_detected() -> None:
    with own_postgres() as primary, own_postgres(primary) as standby:
        doctor = DoctorHarness(primary.url)
        doctor.execute("SELECT pg_create_physical_replication_slot('spare')")
        doctor.apply_fix(doctor.assert_verdict("replicas", "warn", "async", within=30))
        doctor.assert_verdict("replicas", "pass", "commits wait", within=30)

        doctor.assert_detects_and_fixes(
            "replicas", "warn", "CREATE USER shop", "ALTER USER shop SET synchronous_commit = local"
        )
        for value in ("off", "false", "no", "0"):
            doctor.assert_detects_and_fixes("replicas", "warn", f"ALTER USER shop SET synchronous_commit = '{value}'")
        doctor.assert_detects_and_fixes(
            "replicas", "warn", "ALTER SYSTEM SET synchronous_commit = local", "SELECT pg_reload_conf()", within=30
        )

        doctor.execute("UPDATE pillarbox_meta SET mode = 'debezium'")
        doctor.assert_verdict("replicas", "warn", "Debezium reads a commit")

        standby.kill()
        doctor.assert_verdict("replicas", "warn", "expects one: ANY 1", within=30)
        doctor.execute("ALTER SYSTEM RESET synchronous_standby_names", "SELECT pg_reload_conf()")
        doctor.assert_verdict("replicas", "warn", "expects one: spare", within=30)
        doctor.engine.dispose()


def test_mysqls_names_for_the_semisync_and_cluster_settings_are_checked(
    mysql_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The long tests read these settings from real replicas and clusters, which take too long to start in CI."""
    doctor = DoctorHarness(mysql_url)

    def check(readers: list[str], *, is_cluster: bool = False, **changes: str) -> str:
        safe = {"enabled": "ON", "wait_point": "AFTER_SYNC", "timeout": "3600000", "wait_no_replica": "ON"}
        semisync = {f"rpl_semi_sync_source_{name}": value for name, value in (safe | changes).items()}
        replication = server.MysqlReplication(readers, semisync, is_waiting=True, is_cluster=is_cluster)
        monkeypatch.setattr(server, "read_mysql_replication", lambda connection: replication)
        return doctor.run_check("replicas").verdict

    assert check(["replica"]) == "pass"
    assert check([]) == check(["replica"], timeout="10000") == check(["replica"], wait_no_replica="OFF") == "warn"
    assert check([], enabled="OFF", is_cluster=True) == "unknown"

    doctor.execute("UPDATE pillarbox_meta SET mode = 'debezium'")
    assert check(["debezium"], enabled="OFF") == "unknown"
    assert check(["debezium", "replica"], enabled="OFF") == "warn"
    doctor.engine.dispose()


@pytest.mark.long
def test_a_cluster_does_not_pass_unchecked() -> None:
    with galera() as (node, _):
        doctor = DoctorHarness(node.url)
        doctor.assert_verdict("replicas", "unknown", "Galera")
        doctor.engine.dispose()
