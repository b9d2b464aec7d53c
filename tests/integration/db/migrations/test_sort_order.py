"""Text keys are still found after PostgreSQL's collation changes, as it can with a new container image or libc."""

from __future__ import annotations

import uuid
from collections.abc import Iterator

import pytest
from sqlalchemy import Engine, create_engine, text

from pillarbox import Inbox
from pillarbox.core.relay.sql.store import SqlStore
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.migrations.install import install
from tests.support.databases.migrations import execute, insert_ready_event, scalar

pytestmark = pytest.mark.matrix("each_case_on_mysql_and_postgres")

EVENT_IDS = [str(uuid.uuid4()) for _ in range(100)] + [f"order-{n}-{s}" for n in range(100) for s in ("paid", "Paid2")]


@pytest.fixture
def engine(postgres_url: str) -> Iterator[Engine]:
    engine = create_engine(postgres_url)
    yield engine
    engine.dispose()


def change_sort_order(engine: Engine) -> None:
    """Switch the collation from byte order to English without rebuilding any index."""
    assert scalar(engine, "SELECT 'a-b' < 'aa'")
    name = "daticulocale" if scalar(engine, "SHOW server_version_num") < "170000" else "datlocale"
    assignments = f"datlocprovider = 'i', {name} = 'en-US-u-ka-shifted' WHERE datname = current_database()"
    execute(engine, f"UPDATE pg_database SET {assignments}")
    engine.dispose()  # open connections keep the old collation
    assert not scalar(engine, "SELECT 'a-b' < 'aa'")


def count_new_events(engine: Engine, *consumers: str) -> int:
    """Record ``EVENT_IDS`` in each consumer's inbox, and return the number of new inbox records."""
    new = 0
    for name in consumers:
        with engine.begin() as connection:
            new += len(Inbox(name).once_each(connection, EVENT_IDS))
    return new


def register_relay(engine: Engine, relay_id: str) -> None:
    store = SqlStore(create_own_engine(engine.url), relay_id=relay_id, lease=60.0)
    store.register(60.0)
    store.close()


CONSUMERS = ("stock", "stock-v2", "stockroom")


def test_nothing_is_applied_twice_or_lost_when_the_sort_order_changes(engine: Engine) -> None:
    install(engine)
    assert count_new_events(engine, *CONSUMERS) == len(EVENT_IDS) * 3
    for name in ("a-b", "aa", "A-c"):
        insert_ready_event(engine, name)
        register_relay(engine, name)
    change_sort_order(engine)
    assert count_new_events(engine, *CONSUMERS) == 0
    for name in ("a-b", "aa", "A-c"):
        register_relay(engine, name)
    assert scalar(engine, "SELECT count(*) FROM pillarbox_relay") == 3
    with engine.connect() as connection:
        connection.execute(text("SET enable_seqscan = off"))
        for name in ("a-b", "aa", "A-c"):
            result = connection.execute(
                text("SELECT count(*) FROM pillarbox_event WHERE event_id = :name"), {"name": name}
            )
            assert result.scalar() == 1
    assert (
        scalar(
            engine,
            "SELECT count(*) FROM pg_index i, unnest(i.indcollation) AS used, pg_class c WHERE c.oid = i.indrelid"
            " AND c.relname ~ '^(out|in)box_' AND used NOT IN (0, '\"C\"'::regcollation)",
        )
        == 0
    ), "every indexed text column must use the C collation"
