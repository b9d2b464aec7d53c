"""Servers that are set up for one test: real replicas that take over, encrypted logs, a pooler."""

from collections.abc import Callable
from pathlib import Path

import pytest
from sqlalchemy import make_url

from pillarbox.errors import LogUnfit
from services.mysql import MySQL, mariadb, mysql9, mysql57
from services.place import Place
from tests.integration.log.world import World, check_loss_is_said_and_cured, findings, until, world_at
from tests.own_mysql import own_mysql
from tests.own_pgbouncer import own_pgbouncer
from tests.own_postgres import own_postgres

OLD = "CHANGE MASTER TO MASTER_HOST='127.0.0.1', MASTER_PORT={}, MASTER_USER='pillarbox', MASTER_PASSWORD='pillarbox', "
NEW = OLD.replace("MASTER_", "SOURCE_").replace("MASTER", "REPLICATION SOURCE")
FOLLOW = {
    mysql9: ("RESET BINARY LOGS AND GTIDS", NEW + "SOURCE_AUTO_POSITION=1, GET_SOURCE_PUBLIC_KEY=1", "START REPLICA"),
    mysql57: ("RESET MASTER", OLD + "MASTER_AUTO_POSITION=1", "START SLAVE"),
    mariadb: ("RESET MASTER", OLD + "MASTER_USE_GTID=slave_pos", "START SLAVE"),
}


def after_failover(old: World, url: str) -> World:
    """Once the replica has everything."""
    new = World(url)
    new.broker, new.added = old.broker, old.added
    old.sql("CREATE TABLE last_word (n INT)")
    until(lambda: new.sql("SELECT 1 FROM information_schema.tables WHERE table_name = 'last_word'"))
    return new


def test_a_pooler_before_the_relay_is_refused_and_one_before_the_application_will_do(postgres_url: str) -> None:
    with world_at(postgres_url) as world, own_pgbouncer(postgres_url) as url, world_at(url, log=False) as pooled:
        pooled.add()
        with pytest.raises(LogUnfit, match="PgBouncer"):
            pooled.drain()
        assert world.drain() == [1]


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize("kind", FOLLOW)
def test_after_a_failover_the_relay_goes_on_by_gtid(kind: Callable[[Place], MySQL]) -> None:
    reset, change, start = FOLLOW[kind]
    with own_mysql(kind=kind) as primary, own_mysql("--server-id=2", "--log-slave-updates", kind=kind) as replica:
        primary.execute(reset)
        replica.execute(reset, "FLUSH BINARY LOGS", change.format(make_url(primary.url).port), start)
        with world_at(primary.url) as old:
            old.add(3)
            old.drain()
            old.add(2)
            new = after_failover(old, replica.url)
        primary.kill()
        new.add()
        assert new.drain() == [1, 2, 3, 4, 5, 6]
        new.add()
        assert (new.drain()[6:], new.count("outbox_receipt")) == ([7], 0)


@pytest.mark.long
def test_without_gtids_the_log_is_read_but_not_on_another_server() -> None:
    with own_mysql("--gtid-mode=OFF", "--binlog-checksum=NONE", kind=mysql57) as server, world_at(server.url) as world:
        world.add(2)
        assert (world.drain(), world.count("outbox_receipt")) == ([1, 2], 0)
        assert "gtid_mode" in findings(world)["log-failover"]
        world.add(2)
        ((folder,),) = world.sql("SELECT @@datadir")
        server.kill()
        Path(folder, "auto.cnf").unlink()  # as a copy of the files is started: with another uuid
        server.start()
        world.engine.dispose()

        check_loss_is_said_and_cured(world, "without GTIDs")


@pytest.mark.long
@pytest.mark.timeout(400)
def test_a_failover_of_postgresql_is_announced_and_loses_nothing() -> None:
    with (
        own_postgres(wal_level="logical") as primary,
        world_at(primary.url) as old,
        own_postgres(primary, wal_level="logical") as standby,
    ):
        until(lambda: "log-failover" in findings(old))
        old.add(3)
        old.drain()
        old.add(2)
        new = after_failover(old, standby.url)
        primary.kill()
        new.sql("SELECT pg_promote()")

        check_loss_is_said_and_cured(new, "does not exist")
        assert new.arrived == [1, 2, 3, 4, 5, 6]
