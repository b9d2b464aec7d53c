"""The week's benchmark runs on a short history, and notices timeouts. These tests do not check performance."""

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.exc import OperationalError

from bench.commands.week import format_table
from bench.week.history import build_history
from bench.week.key_index import measure_key_index
from bench.week.operations import collect_timeouts, measure_operations
from services.own_mysql import own_mysql
from services.own_postgres import own_postgres

pytestmark = [pytest.mark.long, pytest.mark.services]

SLOW_STATEMENTS = {
    "mysql": "SELECT /*+ MAX_EXECUTION_TIME(1) */ 1 FROM pillarbox_event WHERE SLEEP(1)",
    "postgres": "SET LOCAL statement_timeout = 50; SELECT pg_sleep(10)",
}


@pytest.mark.parametrize("name", ["mysql", "postgres"])
def test_the_shop_works_on_the_generated_history_and_a_timeout_is_counted(name: str) -> None:
    with own_mysql() if name == "mysql" else own_postgres() as server:

        def restart_server() -> None:
            server.kill()
            server.start()

        engine = create_engine(server.url)
        build_history(engine, 3_200)
        with engine.connect() as connection:
            assert connection.scalar(text("SELECT COUNT(*) FROM pillarbox_receipt")) == 3_200
            assert connection.scalar(text("SELECT COUNT(*) FROM pillarbox_parked WHERE state = 'CANCELED'")) == 320

        result = measure_operations(engine, restart_server, orders=5)
        costs = measure_key_index(engine, orders=50)
        assert costs["without"]["add_log_bytes"] > 300
        assert "0 (0)" in format_table({"week": result, "empty": result, "key_index": costs})

        with collect_timeouts() as timeouts, engine.connect() as connection, pytest.raises(OperationalError):
            connection.execute(text(SLOW_STATEMENTS[name]))
        assert timeouts == [SLOW_STATEMENTS[name]]
        engine.dispose()
