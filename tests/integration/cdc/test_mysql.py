"""Every problem with the MySQL binary log is detected and reported, and no event is lost."""

from collections.abc import Iterator, Sequence

import pytest
from sqlalchemy import Engine, create_engine, exc

from pillarbox import relay_for
from pillarbox.cdc.mysql.source import as_pymysql_engine
from pillarbox.cdc.switching import use_log
from pillarbox.db.connections.engines import relay_engine
from pillarbox.db.status_view import STATUS_WITHOUT_ROWS
from pillarbox.errors import LogMisconfiguredError
from services.versions import get_version
from tests.integration.cdc.harness import CdcHarness, assert_loss_is_reported_and_recovered, findings, open_cdc_harness
from tests.own_mysql import get_reset_statement
from tests.waiting import wait_until


@pytest.fixture
def harness(mysql_url: str) -> Iterator[CdcHarness]:
    with open_cdc_harness(mysql_url) as harness:
        yield harness


def add_with_session_setting(harness: CdcHarness, setting: str, count: int = 2) -> None:
    with harness.app.begin() as connection:
        connection.exec_driver_sql(f"SET SESSION {setting}")
        harness.add(count, on=connection)
    harness.app.dispose()


def test_relay_recovers_when_the_log_is_purged_or_reset_before_it_was_read(harness: CdcHarness) -> None:
    harness.add(2)
    assert harness.sql("FLUSH BINARY LOGS") == []
    harness.add(1)
    assert harness.drain() == [1, 2, 3]
    harness.add(2)
    newest = harness.sql("FLUSH BINARY LOGS", "SHOW BINARY LOGS")[-1][0]
    wait_until(lambda: len(harness.sql(f"PURGE BINARY LOGS TO '{newest}'", "SHOW BINARY LOGS")) == 1)
    assert_loss_is_reported_and_recovered(harness, "purged before it was read")

    harness.add(2)
    harness.sql(get_reset_statement())
    assert_loss_is_reported_and_recovered(harness, "RESET")
    assert len(harness.arrived) == harness.added


def test_different_log_file_with_the_same_name_is_not_read(harness: CdcHarness) -> None:
    harness.add(2)
    harness.sql("UPDATE outbox_cdc SET log_position = JSON_SET(log_position, '$.file_created_at', 1)")

    assert_loss_is_reported_and_recovered(harness, "not the file that was read")


def test_tagged_gtids_are_passed_to_a_new_primary_after_their_binary_log_has_expired(harness: CdcHarness) -> None:
    if get_version("mysql") == "8.0":
        pytest.skip("GTIDs have tags since MySQL 8.3")
    harness.sql("SET gtid_next = 'AUTOMATIC:mysqlsh'", "CREATE TABLE long_ago (n INT)", "SET gtid_next = 'AUTOMATIC'")
    newest = harness.sql("FLUSH BINARY LOGS", "SHOW BINARY LOGS")[-1][0]
    harness.add()
    harness.drain()  # a short run, which has to store the GTIDs too
    wait_until(lambda: len(harness.sql(f"PURGE BINARY LOGS TO '{newest}'", "SHOW BINARY LOGS")) == 1)
    harness.sql("UPDATE outbox_cdc SET log_position = JSON_SET(log_position, '$.server', 'the old primary')")
    harness.add()

    assert harness.drain() == [1, 2]
    assert "log-recovered" not in findings(harness)


def test_position_older_than_half_the_log_retention_is_a_warning(harness: CdcHarness) -> None:
    assert "log-retention" not in findings(harness)
    harness.sql("UPDATE outbox_cdc SET read_at = read_at - INTERVAL 16 DAY")
    assert "keeps its files" in findings(harness)["log-retention"]


def test_relay_recovers_from_statement_logging_and_transaction_compression(harness: CdcHarness) -> None:
    add_with_session_setting(harness, "binlog_format = 'STATEMENT'")
    assert_loss_is_reported_and_recovered(harness, "logged as a statement")
    add_with_session_setting(harness, "binlog_transaction_compression = ON", 50)
    assert_loss_is_reported_and_recovered(harness, "is compressed")


def test_events_missing_from_the_log_are_published_and_reported(harness: CdcHarness) -> None:
    add_with_session_setting(harness, "sql_log_bin = 0")

    assert harness.drain() == [1, 2]
    assert "rows 1 to 2" in findings(harness)["log-incomplete"]


def test_logged_rows_that_are_rolled_back_do_not_become_ghost_messages(harness: CdcHarness) -> None:
    with harness.app.connect() as connection, harness.relay().started() as relay:
        for end in ("rollback", "commit"):
            transaction = connection.begin_twophase()
            harness.add(on=connection)
            transaction.prepare()
            wait_until(
                lambda: harness.arrived or harness.sql("SHOW STATUS LIKE 'Innodb_row_lock_current_waits'")[0][1] != "0"
            )
            assert not harness.arrived
            getattr(transaction, end)()
        wait_until(lambda: relay.stats.sent)
    assert harness.drain() == [2]


def test_event_removed_by_a_restore_is_not_published_when_its_row_id_is_reused(harness: CdcHarness) -> None:
    harness.add(2)
    harness.sql("DELETE FROM outbox_event", "ALTER TABLE outbox_event AUTO_INCREMENT = 1")
    harness.add(2, "another")

    assert harness.drain() == [3, 4]


def test_range_of_an_event_is_found_without_scanning_other_ranges(harness: CdcHarness) -> None:
    def rows_read() -> int:
        return sum(int(row[1]) for row in harness.sql("SHOW SESSION STATUS LIKE 'Handler_read%'"))

    harness.add(1_000)
    harness.sql("INSERT INTO outbox_receipt_range SELECT id, id, event_id, recorded_at, 'r' FROM outbox_event")
    before = rows_read()

    assert harness.sql(f"SELECT {STATUS_WITHOUT_ROWS} FROM outbox_event e WHERE id > 990") == [("SENT",)] * 10
    assert rows_read() - before < 1_000


def test_minimal_row_images_partitions_and_custom_columns_are_supported(harness: CdcHarness) -> None:
    add_with_session_setting(harness, "binlog_row_image = 'MINIMAL'")
    harness.sql(
        "ALTER TABLE outbox_event ADD a DECIMAL(21, 4) DEFAULT 1.5, ADD b CHAR(100) DEFAULT 'b',"
        " ADD c ENUM('c') DEFAULT 'c',"
        " ADD d BIT(9) DEFAULT 1, ADD e TIMESTAMP(3) DEFAULT NOW(3), ADD f DOUBLE DEFAULT 1, ADD g JSON DEFAULT ('[]'),"
        " ADD h CHAR(2) DEFAULT 'h', DROP INDEX outbox_event_event_id",
        "ALTER TABLE outbox_event PARTITION BY RANGE (id)"
        " (PARTITION low VALUES LESS THAN (4), PARTITION high VALUES LESS THAN MAXVALUE)",
    )
    harness.add(3)
    assert (harness.drain(), harness.count("outbox_receipt")) == ([1, 2, 3, 4, 5], 0)

    harness.sql("ALTER TABLE outbox_event ADD tenant VARCHAR(9) AFTER event_type")
    harness.add()
    with pytest.raises(LogMisconfiguredError, match="unexpected layout"):
        harness.drain()
    harness.sql("ALTER TABLE outbox_event MODIFY tenant VARCHAR(9) AFTER log_key_hash")
    assert_loss_is_reported_and_recovered(harness, "unexpected layout")


def test_reader_uses_the_password_and_ssl_mode_of_a_mysqlclient_engine(harness: CdcHarness, mysqldb: object) -> None:
    def engine(**connect_args: str) -> Engine:
        url = harness.url.replace("+pymysql", "+mysqldb").replace(":pillarbox@", "@")
        return create_engine(url, connect_args={"passwd": "pillarbox", **connect_args})

    harness.add()

    relay_for(engine(), harness.broker).run(until_empty=True)

    assert harness.arrived == [1]
    with as_pymysql_engine(engine(ssl_mode="REQUIRED")).connect() as connection:
        assert connection.exec_driver_sql("SHOW STATUS LIKE 'Ssl_cipher'").one()[1]
    with pytest.raises(exc.OperationalError, match="CERTIFICATE_VERIFY_FAILED"):
        as_pymysql_engine(engine(ssl_mode="VERIFY_IDENTITY")).connect()


def test_statements_suggested_by_init_are_sufficient(mysql_url: str) -> None:
    with open_cdc_harness(mysql_url, log=False) as harness:
        for name, value, required in (
            ("binlog_format", "MIXED", "ROW"),
            ("binlog_format", "STATEMENT", "ROW"),
            ("binlog_transaction_compression", "ON", "OFF"),
        ):
            harness.sql(f"SET GLOBAL {name} = '{value}'")
            try:
                with pytest.raises(LogMisconfiguredError, match=f"{name} is {value}.*SET .* {name} = '?{required}"):
                    use_log(harness.engine)
            finally:
                harness.sql(f"SET GLOBAL {name} = '{required}'")
        harness.sql(
            "CREATE USER humble IDENTIFIED BY 'pillarbox'", f"GRANT ALL ON {harness.app.url.database}.* TO humble"
        )
        harness.url = harness.url.replace("//pillarbox", "//humble")
        for _ in ("to look at the log", "to read it"):
            with pytest.raises(LogMisconfiguredError, match="may not read the binary log") as error:
                use_log(relay_engine(harness.url))
            harness.sql("GRANT REPLICATION CLIENT ON *.* TO humble")
        harness.sql(error.value.fix.removeprefix("As an administrator: "))
        use_log(relay_engine(harness.url))
        harness.add()

        assert harness.drain(source="log") == [1]


def test_statements_on_tables_with_similar_names_are_ignored(harness: CdcHarness) -> None:
    for name in ("`outbox_event-old`", "`outbox_event old`", "`outbox_event``s`", "outbox_event$old", "outbox_eventé"):
        harness.sql(f"CREATE TABLE {name} (n INT)", f"TRUNCATE {name}", f"DROP TABLE {name}")
    harness.add()
    assert harness.drain() == [1]
    assert "log-recovered" not in findings(harness)


@pytest.mark.parametrize(
    "statements",
    [
        ("SET sql_mode = 'ANSI_QUOTES'", 'TRUNCATE "outbox_event"', "SET sql_mode = DEFAULT"),
        (
            "CREATE TABLE old LIKE outbox_event",
            "CREATE TABLE new LIKE outbox_event",
            "DROP TABLE old, outbox_event",
            "RENAME TABLE new TO outbox_event",
        ),
    ],
    ids=["in-double-quotes", "in-a-list"],
)
def test_an_emptied_table_is_noticed_however_it_is_named(harness: CdcHarness, statements: Sequence[str]) -> None:
    harness.sql(*statements)
    harness.add()
    assert_loss_is_reported_and_recovered(harness, "truncated or dropped")
