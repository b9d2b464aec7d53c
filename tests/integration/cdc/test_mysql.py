"""What can go wrong with a binary log: each is found and said, and nothing is lost. On a server of their own."""

from collections.abc import Iterator

import pytest
from sqlalchemy import Engine, create_engine, exc

from pillarbox import relay_for
from pillarbox.cdc.mysql.source import as_pymysql_engine
from pillarbox.cdc.switching import use_log
from pillarbox.db.engines import relay_engine
from pillarbox.db.status_view import STATUS_WITHOUT_ROWS
from pillarbox.errors import LogMisconfiguredError
from tests.integration.cdc.world import World, check_loss_is_said_and_cured, findings, world_at
from tests.waiting import wait_until


@pytest.fixture
def world(mysql_url: str) -> Iterator[World]:
    with world_at(mysql_url) as found:
        yield found


def add_with(world: World, setting: str, count: int = 2) -> None:
    with world.app.begin() as connection:
        connection.exec_driver_sql(f"SET SESSION {setting}")
        world.add(count, on=connection)
    world.app.dispose()


def test_a_log_that_is_purged_or_reset_before_it_was_read(world: World) -> None:
    world.add(2)
    assert world.sql("FLUSH BINARY LOGS") == []
    world.add(1)
    assert world.drain() == [1, 2, 3]
    world.add(2)
    newest = world.sql("FLUSH BINARY LOGS", "SHOW BINARY LOG STATUS")[0][0]
    wait_until(lambda: len(world.sql(f"PURGE BINARY LOGS TO '{newest}'", "SHOW BINARY LOGS")) == 1)
    check_loss_is_said_and_cured(world, "purged before it was read")

    world.add(2)
    world.sql("RESET BINARY LOGS AND GTIDS")
    check_loss_is_said_and_cured(world, "RESET")
    assert len(world.arrived) == world.added


def test_another_file_of_the_same_name_is_not_read(world: World) -> None:
    world.add(2)
    world.sql("UPDATE outbox_log SET log_position = JSON_SET(log_position, '$.born', 1)")

    check_loss_is_said_and_cured(world, "not the file that was read")


def test_tagged_gtids_are_passed_to_a_new_primary_after_their_binary_log_has_expired(world: World) -> None:
    world.sql("SET gtid_next = 'AUTOMATIC:mysqlsh'", "CREATE TABLE long_ago (n INT)", "SET gtid_next = 'AUTOMATIC'")
    newest = world.sql("FLUSH BINARY LOGS", "SHOW BINARY LOG STATUS")[0][0]
    world.add()
    world.drain()  # a short run, which has to store the GTIDs too
    wait_until(lambda: len(world.sql(f"PURGE BINARY LOGS TO '{newest}'", "SHOW BINARY LOGS")) == 1)
    world.sql("UPDATE outbox_log SET log_position = JSON_SET(log_position, '$.server', 'the old primary')")
    world.add()

    assert world.drain() == [1, 2]
    assert "log-recovered" not in findings(world)


def test_a_position_half_as_old_as_the_log_is_kept_is_a_warning(world: World) -> None:
    assert "log-retention" not in findings(world)
    world.sql("UPDATE outbox_log SET read_at = read_at - INTERVAL 16 DAY")
    assert "keeps its files" in findings(world)["log-retention"]


def test_a_session_that_logs_statements_or_compresses(world: World) -> None:
    add_with(world, "binlog_format = 'STATEMENT'")
    check_loss_is_said_and_cured(world, "logged as a statement")
    add_with(world, "binlog_transaction_compression = ON", 50)
    check_loss_is_said_and_cured(world, "is compressed")


def test_events_that_the_log_leaves_out_are_found_sent_and_reported(world: World) -> None:
    add_with(world, "sql_log_bin = 0")

    assert world.drain() == [1, 2]
    assert "rows 1 to 2" in findings(world)["log-incomplete"]


def test_rows_that_are_in_the_log_and_were_rolled_back_are_no_ghosts(world: World) -> None:
    with world.app.connect() as connection, world.relay().started() as relay:
        for end in ("rollback", "commit"):
            transaction = connection.begin_twophase()
            world.add(on=connection)
            transaction.prepare()
            wait_until(
                lambda: world.arrived or world.sql("SHOW STATUS LIKE 'Innodb_row_lock_current_waits'")[0][1] != "0"
            )
            assert not world.arrived
            getattr(transaction, end)()
        wait_until(lambda: relay.stats.sent)
    assert world.drain() == [2]


def test_what_a_restore_took_away_is_not_sent_though_its_id_is_there_again(world: World) -> None:
    world.add(2)
    world.sql("DELETE FROM outbox_event", "ALTER TABLE outbox_event AUTO_INCREMENT = 1")
    world.add(2, "another")

    assert world.drain() == [3, 4]


def test_the_range_of_an_event_is_found_without_walking_over_the_others(world: World) -> None:
    def rows_read() -> int:
        return sum(int(row[1]) for row in world.sql("SHOW SESSION STATUS LIKE 'Handler_read%'"))

    world.add(1_000)
    world.sql("INSERT INTO outbox_range SELECT id, id, event_id, recorded_at, 'r' FROM outbox_event")
    before = rows_read()

    assert world.sql(f"SELECT {STATUS_WITHOUT_ROWS} FROM outbox_event e WHERE id > 990") == [("SENT",)] * 10
    assert rows_read() - before < 1_000


def test_a_minimal_row_image_partitions_and_columns_of_the_users_will_do(world: World) -> None:
    add_with(world, "binlog_row_image = 'MINIMAL'")
    world.sql(
        "ALTER TABLE outbox_event ADD a DECIMAL(21, 4) DEFAULT 1.5, ADD b CHAR(100) DEFAULT 'b',"
        " ADD c ENUM('c') DEFAULT 'c',"
        " ADD d BIT(9) DEFAULT 1, ADD e TIMESTAMP(3) DEFAULT NOW(3), ADD f DOUBLE DEFAULT 1, ADD g JSON DEFAULT ('[]'),"
        " ADD h CHAR(2) DEFAULT 'h', DROP INDEX outbox_event_event_id",
        "ALTER TABLE outbox_event PARTITION BY RANGE (id)"
        " (PARTITION low VALUES LESS THAN (4), PARTITION high VALUES LESS THAN MAXVALUE)",
    )
    world.add(3)
    assert (world.drain(), world.count("outbox_receipt")) == ([1, 2, 3, 4, 5], 0)

    world.sql("ALTER TABLE outbox_event ADD tenant VARCHAR(9) AFTER event_type")
    world.add()
    with pytest.raises(LogMisconfiguredError, match="unexpected layout"):
        world.drain()
    world.sql("ALTER TABLE outbox_event MODIFY tenant VARCHAR(9) AFTER log_key_hash")
    check_loss_is_said_and_cured(world, "unexpected layout")


def test_mysqlclients_password_and_ssl_mode_are_those_of_the_reader_too(world: World, mysqldb: object) -> None:
    def engine(**more: str) -> Engine:
        url = world.url.replace("+pymysql", "+mysqldb").replace(":pillarbox@", "@")
        return create_engine(url, connect_args={"passwd": "pillarbox", **more})

    world.add()

    relay_for(engine(), world.broker).run(until_empty=True)

    assert world.arrived == [1]
    with as_pymysql_engine(engine(ssl_mode="REQUIRED")).connect() as connection:
        assert connection.exec_driver_sql("SHOW STATUS LIKE 'Ssl_cipher'").one()[1]
    with pytest.raises(exc.OperationalError, match="CERTIFICATE_VERIFY_FAILED"):
        as_pymysql_engine(engine(ssl_mode="VERIFY_IDENTITY")).connect()


def test_what_init_asks_of_the_administrator_is_all_that_it_takes(mysql_url: str) -> None:
    with world_at(mysql_url, log=False) as world:
        for name, value, right in (
            ("binlog_format", "MIXED", "ROW"),
            ("binlog_format", "STATEMENT", "ROW"),
            ("binlog_transaction_compression", "ON", "OFF"),
        ):
            world.sql(f"SET GLOBAL {name} = '{value}'")
            try:
                with pytest.raises(LogMisconfiguredError, match=f"{name} is {value}.*SET .* {name} = '?{right}"):
                    use_log(world.engine)
            finally:
                world.sql(f"SET GLOBAL {name} = '{right}'")
        world.sql("CREATE USER humble IDENTIFIED BY 'pillarbox'", f"GRANT ALL ON {world.app.url.database}.* TO humble")
        world.url = world.url.replace("//pillarbox", "//humble")
        for _ in ("to look at the log", "to read it"):
            with pytest.raises(LogMisconfiguredError, match="may not read the binary log") as refusal:
                use_log(relay_engine(world.url))
            world.sql("GRANT REPLICATION CLIENT ON *.* TO humble")
        world.sql(refusal.value.how_to_fix.removeprefix("As an administrator: "))
        use_log(relay_engine(world.url))
        world.add()

        assert world.drain(source="log") == [1]
