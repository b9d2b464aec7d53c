"""PostgreSQL's collation changes below the data, as with another image or libc: text keys are found all the same."""

from __future__ import annotations

import uuid
from collections.abc import Iterator

import pytest
from sqlalchemy import Engine, create_engine, text

from pillarbox.db.engines import relay_engine
from pillarbox.db.migrations.install import install
from pillarbox.inbox import Inbox
from pillarbox.relay.polling.store import PollingStore
from tests.integration.db.migrations.test_migration import one, put, run

pytestmark = pytest.mark.matrix("each_case_on_mysql_and_postgres")

MARKS = [str(uuid.uuid4()) for _ in range(100)] + [f"order-{n}-{s}" for n in range(100) for s in ("paid", "Paid2")]


@pytest.fixture
def engine(postgres_url: str) -> Iterator[Engine]:
    found = create_engine(postgres_url)
    yield found
    found.dispose()


def change_sort_order(engine: Engine) -> None:
    """From that of bytes to that of English, for the same data and the same indexes."""
    assert one(engine, "SELECT 'a-b' < 'aa'")
    name = "daticulocale" if one(engine, "SHOW server_version_num") < "170000" else "datlocale"
    this = f"datlocprovider = 'i', {name} = 'en-US-u-ka-shifted' WHERE datname = current_database()"
    run(engine, f"UPDATE pg_database SET {this}")
    engine.dispose()  # connections that are open keep the old order
    assert not one(engine, "SELECT 'a-b' < 'aa'")


def apply(engine: Engine, *consumers: str) -> int:
    """How many of the marks are new to these consumers."""
    new = 0
    for name in consumers:
        with engine.begin() as connection:
            new += len(Inbox(name).once_each(connection, MARKS))
    return new


def enter(engine: Engine, relay_id: str) -> None:
    store = PollingStore(relay_engine(engine.url), relay_id=relay_id, lease=60.0)
    store.register(60.0)
    store.close()


CONSUMERS = ("stock", "stock-v2", "stockroom")


def test_nothing_is_applied_twice_or_lost_when_the_sort_order_changes(engine: Engine) -> None:
    install(engine)
    assert apply(engine, *CONSUMERS) == len(MARKS) * 3
    for name in ("a-b", "aa", "A-c"):
        put(engine, name)
        enter(engine, name)
    change_sort_order(engine)
    assert apply(engine, *CONSUMERS) == 0
    for name in ("a-b", "aa", "A-c"):
        enter(engine, name)
    assert one(engine, "SELECT count(*) FROM outbox_relay") == 3
    with engine.connect() as connection:
        connection.execute(text("SET enable_seqscan = off"))
        for name in ("a-b", "aa", "A-c"):
            found = connection.execute(text("SELECT count(*) FROM outbox_event WHERE event_id = :name"), {"name": name})
            assert found.scalar() == 1
    assert (
        one(
            engine,
            "SELECT count(*) FROM pg_index i, unnest(i.indcollation) AS used, pg_class c WHERE c.oid = i.indrelid"
            " AND c.relname ~ '^(out|in)box_' AND c.relname !~ 'alembic' AND used NOT IN (0, '\"C\"'::regcollation)",
        )
        == 0
    ), "every text key of ours is bytewise"
