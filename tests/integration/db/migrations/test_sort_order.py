"""PostgreSQL's collation changes below the data, as with another image or libc: text keys are found all the same."""

from __future__ import annotations

import logging
import uuid
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine, event, text
from sqlalchemy.exc import IntegrityError

from pillarbox.db.engines import relay_engine
from pillarbox.db.migrations import bytewise
from pillarbox.db.migrations.install import downgrade, install
from pillarbox.errors import MigrationLockedError, SchemaMismatchError
from pillarbox.inbox.inbox import Inbox
from pillarbox.relay.polling.store import PollingStore
from tests.integration.db.migrations.test_migration import old_schema, one, put, run, sent, states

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


@pytest.mark.parametrize("large", [False, True])
def test_an_inbox_that_already_forgot_finds_its_marks_again(
    engine: Engine, large: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    old_schema(engine, "0002", "inbox")
    assert apply(engine, *CONSUMERS) == len(MARKS) * 3
    change_sort_order(engine)
    twice = apply(engine, *CONSUMERS)
    assert twice > 0, "this is what the old order does"
    if large:
        monkeypatch.setattr(bytewise, "LARGE", 0)
    with caplog.at_level(logging.WARNING, "pillarbox.db"):
        assert install(engine, ["inbox"]) == ["Migrated the inbox from 0002 to 0003."]
    assert f"inbox_event had {twice} rows whose key was there already" in caplog.text
    assert apply(engine, *CONSUMERS) == 0
    assert one(engine, "SELECT count(*) FROM inbox_event") == len(MARKS) * 3
    downgrade(engine, "0002", part="inbox")
    assert apply(engine, *CONSUMERS) == 0


def test_a_large_table_is_locked_neither_for_its_rows_nor_for_its_index(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    old_schema(engine, "0003")
    put(engine, "before")
    monkeypatch.setattr(bytewise, "LARGE", 0)
    files = "SELECT array[pg_relation_filenode('outbox_event'), pg_relation_filenode('{}')]"
    built: list[Any] = []

    @event.listens_for(engine, "before_cursor_execute")
    def look(connection: Any, _cursor: Any, statement: str, *_rest: Any) -> None:
        if statement.startswith("LOCK TABLE"):
            put(engine, "written while the index was built")
        elif "DROP CONSTRAINT" in statement and not built:
            built.append(
                connection.connection.cursor().execute(files.format("outbox_event_event_id_bytewise")).fetchone()[0]
            )

    assert install(engine, ["outbox"]) == ["Migrated the outbox from 0003 to 0006."]
    assert one(engine, files.format("outbox_event_event_id")) == built[0]
    assert sent(engine) == ["before", "written while the index was built"]


def test_what_cannot_be_had_without_a_long_lock_is_refused_with_the_way_out(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    old_schema(engine, "0002", "inbox")
    apply(engine, "stock")
    monkeypatch.setattr(bytewise, "LARGE", 0)
    with engine.begin() as connection:
        with pytest.raises(MigrationLockedError, match=r"PB-009.*inbox_event is large.*`pillarbox init` by itself"):
            install(connection, ["inbox"])
        connection.execute(text("SELECT 1"))  # their transaction goes on
    monkeypatch.undo()
    run(engine, "CREATE VIEW mine AS SELECT event_id FROM inbox_event")
    with pytest.raises(SchemaMismatchError, match=r"PB-007.*yours depends.*inbox_event.*mine.*create it anew"):
        install(engine, ["inbox"])
    run(engine, "DROP VIEW mine")
    assert install(engine, ["inbox"]) == ["Migrated the inbox from 0002 to 0003."]


def test_of_events_with_one_id_the_later_goes_when_it_was_sent(engine: Engine) -> None:
    old_schema(engine, "0003")
    names = [f"order-{n}-{s}" for n in range(30) for s in ("paid", "Paid2")]
    for name in names:
        put(engine, name)
    change_sort_order(engine)
    for name in names:
        with suppress(IntegrityError):  # some the old index still finds
            put(engine, name)
    count = "SELECT count(*) FROM outbox_event"
    assert one(engine, count) > len(names)
    with pytest.raises(SchemaMismatchError, match=r"PB-007.*same id.*still to be sent.*order-.*Run it again when"):
        install(engine, ["outbox"])
    run(engine, "INSERT INTO outbox_receipt SELECT id, 0, now(), 'r', 1 FROM outbox_ready")
    run(engine, "DELETE FROM outbox_ready")
    assert install(engine, ["outbox"]) == ["Migrated the outbox from 0003 to 0006."]
    assert one(engine, count) == len(names)
    assert set(states(engine)) == {*names, None}


def test_new_writers_do_not_wait_behind_a_migration_that_waits(engine: Engine) -> None:
    old_schema(engine, "0003")
    writer = create_engine(engine.url, connect_args={"options": "-c lock_timeout=5s"})
    with engine.connect() as long_one:
        long_one.execute(text("SELECT count(*) FROM outbox_event"))
        waits: list[str] = []

        @event.listens_for(engine, "handle_error")
        def failed(_context: Any) -> None:
            waits.append("gave way")
            put(writer, f"event-{len(waits)}")

        with pytest.raises(MigrationLockedError, match=r"PB-009.*outbox_event.*more than 1 s.*no long transaction"):
            install(engine, ["outbox"], deadline=1.0)
    assert waits
    writer.dispose()
    assert install(engine, ["outbox"]) == ["Migrated the outbox from 0003 to 0006."]
