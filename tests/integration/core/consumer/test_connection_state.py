"""The state that one event leaves on its connection does not reach another event."""

from typing import Any

import pytest
from sqlalchemy import Engine, NullPool, create_engine, func, select, text
from sqlalchemy.orm import Session

from pillarbox import Inbox, Received
from pillarbox.core.inbox.once import OnceHandler
from pillarbox.guards.handling.connection_state import ConnectionState
from pillarbox.guards.statement import read_statement
from pillarbox_lab.conformance.consumer_harness import Thing, write_effect
from tests.support.consumer import any_driver
from tests.support.consumer.any_driver import Service
from tests.support.consumer.notes import on_main_drivers, on_sync_drivers, on_sync_servers
from tests.support.servers.own_pgbouncer import own_pgbouncer

driver, database, service = any_driver.driver, any_driver.database, any_driver.service

on_postgres = pytest.mark.parametrize("driver", ["postgres+psycopg"], indirect=True)

TENANT_SQL = {
    "postgresql": ("SET search_path = acme, public", "SELECT current_setting('search_path') = 'acme, public'"),
    "mysql": ("SET @tenant = 'acme'", "SELECT @tenant IS NOT NULL"),
    "sqlite": ("CREATE TEMP TABLE tenant (name TEXT)", "SELECT COUNT(*) FROM sqlite_temp_master"),
}


@pytest.mark.matrix("once")
@on_main_drivers
@pytest.mark.parametrize("batch", [1, 10])
def test_plain_set_does_not_reach_another_event(service: Service, batch: int) -> None:
    select_tenant, has_tenant = TENANT_SQL[service.engine.name]
    seen = []

    def work(session: Session, event: Received[Thing]) -> None:
        seen.append(bool(session.scalar(text(has_tenant))))
        session.execute(text(select_tenant))
        write_effect(session, event.id, "saved")

    engine = service.engine if service.engine.name != "sqlite" else create_engine(service.engine.url, pool_size=1)
    stats = service.consume(service.consumer(work, database=engine, workers=1, batch=batch), 4).stats
    assert (any(seen), stats.retried, service.harness.notes()) == (False, 0, ["saved"] * 4)


@on_postgres
@pytest.mark.parametrize(
    "statement", [text("SET LOCAL app.tenant = 'a'"), select(func.set_config("app.tenant", "a", True))]
)
def test_set_local_splits_only_the_first_batch_and_keeps_the_connection(service: Service, statement: Any) -> None:
    seen, backends = [], set()

    def work(session: Session, event: Received[Thing]) -> None:
        seen.append(session.scalar(text("SELECT current_setting('app.tenant', true)")))
        backends.add(session.scalar(text("SELECT pg_backend_pid()")))
        session.execute(statement)

    stats = service.consume(service.consumer(work, workers=1, batch=4), 12).stats
    assert (any(seen), len(seen), len(backends), stats.batches_split, stats.applied) == (False, 13, 1, 1, 12)


@on_postgres
def test_plain_set_is_refused_behind_a_pooler(service: Service) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        session.execute(text("SET app.tenant = 'a'" if event.attempt == 1 else "SET LOCAL app.tenant = 'a'"))

    with own_pgbouncer(service.engine.url.render_as_string(hide_password=False)) as url:
        engine = create_engine(url, poolclass=NullPool, connect_args={"prepare_threshold": None})
        stats = service.consume(service.consumer(work, database=engine)).stats
    assert (stats.retried, stats.applied) == (1, 1)


@on_postgres
def test_batch_handler_with_set_local_keeps_its_batches(service: Service) -> None:
    transactions = set()

    def work(session: Session, event: Received[Thing]) -> None:
        session.execute(text("SET LOCAL app.tenant = 'a'"))
        transactions.add(session.scalar(text("SELECT txid_current()")))

    stats = service.consume(service.consumer(work, batched=True, workers=1, batch=4), 12).stats
    assert (stats.batches_split, len(transactions) < 6) == (0, True)


@on_postgres
def test_batch_handler_for_two_types_with_set_local_gets_a_transaction_for_each_call(service: Service) -> None:
    consumer = service.harness.consumer(database=service.sessions, workers=1, batch=12)
    calls = []

    def handle(events: list[Received], session: Session) -> None:
        calls.append((len(events), session.scalar(text("SELECT current_setting('app.tenant', true)")) or None))
        session.execute(text("SET LOCAL app.tenant = 'a'"))

    for event_type in ("thing.happened", "thing.vanished"):
        consumer.on_batch(event_type)(handle)

    types = ["thing.happened", "thing.vanished"] * 12
    service.harness.send(*[service.harness.message(n, key=f"k{n}", event_type=name) for n, name in enumerate(types)])
    with consumer.start() as running:
        service.harness.wait_until_finished(running, consumer, 24)
    assert (consumer.stats.applied, {tenant for _, tenant in calls}, len(calls) < 12) == (24, {None}, True)


LOCK_SQL = {
    "postgresql": ("SELECT pg_backend_pid()", "SELECT pg_advisory_lock({})", "SELECT pg_advisory_unlock({})"),
    "mysql": ("SELECT CONNECTION_ID()", "SELECT GET_LOCK('state {}', 1)", "SELECT RELEASE_LOCK('state {}')"),
}


@on_sync_servers
@pytest.mark.matrix("each_case_and_database")
@pytest.mark.parametrize("is_released", [True, False])
def test_only_a_lock_that_is_still_held_costs_a_new_connection(service: Service, is_released: bool) -> None:
    find_id, lock, unlock = LOCK_SQL[service.engine.name]
    ids = set()

    def work(session: Session, event: Received[Thing]) -> None:
        ids.add(number := session.scalar(text(find_id)))
        session.execute(text(lock.format(number)))
        if is_released:
            session.execute(text(unlock.format(number)))

    stats = service.consume(service.consumer(work, workers=1, batch=1), 8).stats
    assert (stats.applied, len(ids) < 4 if is_released else len(ids) == 8) == (8, True)


@on_sync_drivers
def test_execution_options_do_not_reach_the_next_event_of_a_batch(service: Service) -> None:
    seen = []

    def work(session: Session, event: Received[Thing]) -> None:
        seen.append(session.connection().get_execution_options().get("schema_translate_map"))
        session.connection().execution_options(schema_translate_map={"tenant": "acme"})

    service.consume(service.consumer(work, workers=1, batch=10), 4)
    assert seen == [None] * 4


@on_sync_servers
def test_plain_set_under_once_does_not_return_to_the_pool(service: Service) -> None:
    select_tenant, has_tenant = TENANT_SQL[service.engine.name]
    engine: Engine = create_engine(service.engine.url, pool_size=1)
    with Session(engine) as session, OnceHandler(Inbox(service.harness.source), len).transaction(session, ["t-1"]):
        session.execute(text(select_tenant))
        write_effect(session, "", "saved")

    with engine.connect() as connection:
        assert (bool(connection.scalar(text(has_tenant))), service.harness.notes()) == (False, ["saved"])
    engine.dispose()


@pytest.mark.parametrize(
    ("dialect", "statement", "parameters", "expected"),
    [
        ("postgresql", "UPDATE t\nSET n = 1", None, "none"),
        ("postgresql", "SELECT pg_advisory_xact_lock(1)", None, "none"),
        ("sqlite", "PRAGMA table_info(t)", None, "none"),
        ("postgresql", "/* why */ set local role acme", None, "transaction"),
        ("postgresql", "SELECT set_config('a', %s, true)", ("b",), "transaction"),
        ("postgresql", "CREATE TEMP TABLE t (n int) ON COMMIT DROP", None, "transaction"),
        ("postgresql", "SELECT 1; SET ROLE acme", None, "connection"),
        ("postgresql", "SET local_preload_libraries = ''", None, "connection"),
        ("postgresql", "SELECT set_config('a', 'b', FALSE)", None, "connection"),
        ("postgresql", "SELECT set_config(%(a)s, %(b)s, %(c)s)", {"a": "a", "b": "b", "c": False}, "connection"),
        ("postgresql", "SELECT set_config('a', CAST(%(b)s AS text), true)", {"b": False}, "transaction"),
        ("postgresql", "SELECT set_config('a', coalesce(%s, 'off'), %s)", (False, True), "transaction"),
        ("postgresql", "SELECT set_config($1, $2, $3::BOOLEAN)", ("a", True, False), "connection"),
        ("postgresql", "SELECT set_config('a', 'b', true), set_config('c', 'd', 'f')", None, "connection"),
        ("postgresql", "SELECT set_config('a', 'b', is_local) FROM t", None, "connection"),
        ("postgresql", "UPDATE t -- not a counter; set once\nSET n = '; set x'", None, "none"),
        ("postgresql", "DO $$ BEGIN PERFORM set_config('a', 'b', false); END $$", None, "connection"),
        ("postgresql", "DO $$ BEGIN PERFORM set_config('a', 'b', true); END $$", None, "transaction"),
        ("postgresql", "DO $$ BEGIN IF true THEN SET ROLE acme; END IF; END $$", None, "connection"),
        ("postgresql", "DO $$ BEGIN UPDATE t SET n = 1; /* then set m */ END $$", None, "none"),
        ("mysql", "SET LOCAL time_zone = '+01:00'", None, "connection"),
        ("mysql", "USE acme", None, "connection"),
        ("mysql", "SELECT @n := 1", None, "connection"),
    ],
)
def test_how_long_a_statements_state_lasts(dialect: str, statement: str, parameters: Any, expected: str) -> None:
    state = ConnectionState()
    state.record(read_statement(statement, dialect, parameters))
    assert (state.is_in_transaction, state.outlasts_transaction) == (expected != "none", expected == "connection")
