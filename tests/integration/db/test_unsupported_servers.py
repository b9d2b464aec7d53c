"""Servers that behave differently from the supported ones get an accurate error.

TiDB, OceanBase and ShardingSphere do not run in this suite. Their behavior is imitated on PostgreSQL and MySQL.
"""

from collections.abc import Iterator
from typing import Any

import pymysql
import pytest
from sqlalchemy import Engine, create_engine, event, make_url, text

from pillarbox import Event, Outbox, install
from pillarbox.db.connections import persistent_connection as relay_connection
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.connections.transactions import Transactions
from pillarbox.errors import (
    AccessDeniedError,
    DatabaseUnavailableError,
    ImplicitCommitError,
    StatementRejectedError,
    UnorderedIdsError,
)
from pillarbox.ops.doctor import Options, Verdict, examine
from pillarbox.support.config import Config
from pillarbox_lab.brokers import open_publisher
from services.waiting import wait_until
from tests.support.relay.outbox_harness import open_outbox_harness


@pytest.fixture
def rewrite_sql() -> Iterator[dict[str, str]]:
    """Statements that start with a key of this dict are replaced by its value, on every engine."""
    replacements: dict[str, str] = {}

    def rewrite(_connection: Any, _cursor: Any, statement: str, parameters: Any, *_: Any) -> tuple[str, Any]:
        return next(
            ((new, ()) for old, new in replacements.items() if statement.startswith(old)), (statement, parameters)
        )

    event.listen(Engine, "before_cursor_execute", rewrite, retval=True)
    yield replacements
    event.remove(Engine, "before_cursor_execute", rewrite)


@pytest.mark.parametrize("database_name", ["sqlite", "postgres", "mysql"], indirect=True)
def test_a_rejected_statement_is_not_reported_as_an_unreachable_server(database_url: str) -> None:
    engine = create_own_engine(database_url)
    with pytest.raises(
        StatementRejectedError, match=r"PB-157.*`SELECT unsupported\(\)` with error.*unsupported"
    ) as error:
        Transactions(engine).read(lambda connection: connection.execute(text("SELECT unsupported()")))
    engine.dispose()
    assert "host and port" not in str(error.value)


def test_a_statement_timeout_is_not_reported_as_an_unreachable_server(postgres_url: str) -> None:
    engine, sql = create_own_engine(postgres_url), "SET LOCAL statement_timeout = 1; SELECT pg_sleep(5)"
    with pytest.raises(DatabaseUnavailableError, match=r"PB-004.*57014.*statement timeout") as error:
        Transactions(engine).read(lambda connection: connection.execute(text(sql)))
    engine.dispose()
    assert "host and port" not in str(error.value)


def test_a_refused_rabbitmq_login_includes_the_brokers_reply(rabbitmq_url: str) -> None:
    with pytest.raises(AccessDeniedError, match="Login was refused using authentication mechanism"):
        open_publisher(rabbitmq_url.replace("guest:guest", "guest:wrong"))
    with pytest.raises(AccessDeniedError, match=r"NOT_ALLOWED.*not found"):
        open_publisher(f"{rabbitmq_url}-missing")


class WithoutTransactionFlag(pymysql.Connection):
    """Never reports an open transaction, like a connection through ShardingSphere-Proxy."""

    @property
    def server_status(self) -> int:
        return self._status & ~pymysql.constants.SERVER_STATUS.SERVER_STATUS_IN_TRANS

    @server_status.setter
    def server_status(self, status: int) -> None:
        self._status = status


def test_an_event_is_not_reported_as_committed_when_the_transaction_flag_is_wrong(mysql_url: str) -> None:
    login = make_url(mysql_url).translate_connect_args(username="user")
    engine = create_engine(mysql_url, creator=lambda: WithoutTransactionFlag(**login))
    with open_outbox_harness(mysql_url) as world:
        with (
            pytest.raises(ImplicitCommitError, match="rolled the transaction back; 0 of"),
            engine.begin() as connection,
        ):
            Outbox(bind=engine).add(connection, Event({}, type="t"), to="orders")
        engine.dispose()
        assert world.count("pillarbox_event") == 0


def test_an_error_in_one_check_does_not_stop_the_doctor(mysql_url: str, rewrite_sql: dict[str, str]) -> None:
    install(mysql_url)
    rewrite_sql["EXPLAIN"] = "SELECT 'TABLE RANGE SCAN' AS `Query Plan`"  # OceanBase's format
    report = examine(Config(database=mysql_url), Options(only=["indexes", "auto-increment"]))
    verdicts = {result.name: result.verdict for result in report.results}
    assert verdicts == {"indexes": Verdict.UNKNOWN, "auto-increment": Verdict.PASS}
    assert [error.code for error in report.errors] == ["PB-158"]


def test_a_cached_sequence_is_refused_by_init_writers_and_relays(postgres_url: str) -> None:
    refusal = r"PB-156.*ALTER SEQUENCE pillarbox_shop_event_id_seq CACHE 1"
    with open_outbox_harness(postgres_url, prefix="shop_") as world:
        world.sql("ALTER SEQUENCE pillarbox_shop_event_id_seq CACHE 30000")
        with pytest.raises(UnorderedIdsError, match=refusal):
            world.add()
        with pytest.raises(UnorderedIdsError, match=refusal), world.app.begin() as connection:
            Outbox(table_prefix="shop_", schema="public").add(connection, Event({}, type="t"), to="orders")
        with pytest.raises(UnorderedIdsError, match=refusal):
            world.drain()
        with pytest.raises(UnorderedIdsError, match=refusal):
            install(postgres_url, table_prefix="shop_")
        assert world.count("pillarbox_event") == 0


def test_a_running_relay_stops_while_the_sequence_is_cached(postgres_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay_connection, "MAX_CONNECTION_AGE", 0.2)
    with open_outbox_harness(postgres_url) as world, world.relay().running() as relay:
        world.add()
        wait_until(lambda: world.arrived == [1])
        world.sql("ALTER SEQUENCE pillarbox_event_id_seq CACHE 30000")
        wait_until(lambda: "PB-156" in str(relay.health()))
        world.sql("ALTER SEQUENCE pillarbox_event_id_seq CACHE 1")
        world.add()
        wait_until(lambda: 2 in world.arrived)


def test_a_server_that_identifies_as_tidb_needs_auto_id_cache_1(mysql_url: str, rewrite_sql: dict[str, str]) -> None:
    with open_outbox_harness(mysql_url) as world:
        rewrite_sql["SELECT VERSION()"] = "SELECT '8.0.11-TiDB-v8.5.0'"
        # MySQL has no such table option, so a comment puts TiDB's text into SHOW CREATE TABLE.
        world.sql("ALTER TABLE pillarbox_event COMMENT '/*T![auto_id_cache] AUTO_ID_CACHE=100 */'")
        for action in (world.add, world.drain):
            with pytest.raises(UnorderedIdsError, match=r"PB-156.*AUTO_ID_CACHE=1.*not been tested on TiDB"):
                action()
        assert examine(Config(database=mysql_url), Options(only=["auto-increment"])).with_verdict(Verdict.FAIL)
        world.sql("ALTER TABLE pillarbox_event COMMENT '/*T![auto_id_cache] AUTO_ID_CACHE=1 */'")
        world.add()
        assert len(world.drain()) == 1
