"""A plan that PostgreSQL makes for a nearly empty outbox stays fast. `test_rows_read.py` starts with full tables."""

import json
import re
from collections.abc import Callable
from contextlib import closing
from typing import Any

import pytest
from sqlalchemy import Connection, Engine
from sqlalchemy import event as sqlalchemy_event

from pillarbox.core.relay.sql.store import SqlStore
from pillarbox.core.relay.store import Span
from pillarbox.db.connections.engines import create_own_engine
from tests.support.databases.listeners import show_direct_statements
from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.store.harness import ManualRelay
from tests.support.store.harness import event as message

BATCH = 200


@pytest.mark.parametrize("statistics", ["SELECT 1", "ANALYZE"], ids=["no statistics", "analyzed"])
def test_a_plan_for_a_nearly_empty_outbox_looks_up_each_event_by_its_id(
    postgres_url: str, statistics: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """PostgreSQL keeps that plan. If it compared each ready row with every event, a later backlog would be slow."""
    show_direct_statements(monkeypatch)
    engine = create_own_engine(postgres_url)
    with closing(SqlOutbox(postgres_url)) as outbox, closing(SqlStore(engine, relay_id="a", lease=600.0)) as store:
        ManualRelay(store, 600.0).enter()
        outbox.add([message(key="one")])
        with outbox.engine.begin() as connection:
            connection.exec_driver_sql(statistics)
        statements = statements_of(engine, lambda: store.read([Span(n, 0) for n in range(16)], BATCH, 10**7, ()))
    engine.dispose()
    (plan,) = (plan for statement, _, plan in statements if "pillarbox_event" in statement)
    assert "Join Filter" not in json.dumps(plan)


def statements_of(engine: Engine, action: Callable[[], object]) -> list[tuple[str, Any, Any]]:
    """Return the action's statements with their parameters and plans. Each plan is taken just before execution."""
    statements: list[tuple[str, Any, Any]] = []

    def listen(connection: Connection, cursor: Any, statement: str, parameters: Any, *rest: object) -> None:
        if not re.match("WITH|SELECT|INSERT|UPDATE|DELETE", statement) or (statements and statements[-1][0] == "busy"):
            return
        if isinstance(parameters, list):  # a multi-row INSERT, which reads no rows
            return
        statements.append(("busy", None, None))
        driver = connection.connection.driver_connection
        with driver.transaction(force_rollback=True), driver.cursor() as explain_cursor:
            explain_cursor.execute(f"EXPLAIN (ANALYZE, FORMAT JSON) {statement}", parameters)
            statements[-1] = (statement, parameters, explain_cursor.fetchone()[0])

    sqlalchemy_event.listen(engine, "before_cursor_execute", listen)
    try:
        action()
    finally:
        sqlalchemy_event.remove(engine, "before_cursor_execute", listen)
    assert statements
    return statements
