"""Tenants in PostgreSQL schemas: events reach a relay, or the status reports that they do not."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from sqlalchemy import Engine, MetaData, create_engine, inspect, make_url, text

from pillarbox import Event, Inbox, Outbox, install, relay_for, tables
from pillarbox.effects import Effects
from pillarbox.ops.status.monitor import Monitor

pytestmark = pytest.mark.matrix("each_case_on_mysql_and_postgres")


@pytest.fixture
def engine(postgres_url: str) -> Iterator[Engine]:
    engine = create_engine(postgres_url)
    with engine.begin() as connection:
        connection.execute(text("CREATE SCHEMA acme"))
    yield engine
    engine.dispose()


def test_status_reports_events_in_a_schema_that_no_relay_has_read(engine: Engine, tmp_path: Path) -> None:
    def evidence() -> str:
        return " ".join(line for finding in Monitor(engine).status().findings for line in finding.evidence)

    install(engine)
    install(engine, schema="acme")
    assert "acme" not in evidence()
    with engine.begin() as connection:
        connection.execute(text("SET LOCAL search_path TO acme, public"))
        Outbox().add(connection, Event({}, type="order.placed"), to="orders")
    assert "no relay has ever read the outbox in schema 'acme'" in evidence()

    tenant_url = make_url(engine.url).update_query_dict({"options": "-csearch_path=acme"})
    relay_for(tenant_url, f"database+sqlite:///{tmp_path}/log.db").run(until_empty=True)
    assert "acme" not in evidence()


def test_a_schema_translate_map_does_not_move_the_tables(engine: Engine, tmp_path: Path) -> None:
    tenant, metadata = engine.execution_options(schema_translate_map={None: "acme"}), MetaData()
    tables(metadata)
    with tenant.begin() as connection:
        metadata.create_all(connection)
        assert connection.get_execution_options()["schema_translate_map"][None] == "acme"
        Outbox().add(connection, Event({}, type="order.placed"), to="orders")
        assert Inbox("stock").once(connection, "event-1")
    assert Effects("stock", tenant).call("event-1", "charge", lambda key: "paid") == "paid"
    assert inspect(engine).get_table_names("acme") == []

    relay = relay_for(tenant, f"database+sqlite:///{tmp_path}/log.db")
    relay.run(until_empty=True)
    assert relay.stats.sent == 1
