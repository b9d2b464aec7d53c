"""The tables beside the events and the inbox records keep their rows as long as docs/reference/retention.md says."""

from collections.abc import Iterator

import pytest
from sqlalchemy import Engine, Table, insert

from pillarbox import relay_for
from pillarbox.core.inbox.sql import heartbeats
from pillarbox.core.relay.sql.journal import prune_journal
from pillarbox.core.relay.sql.registration import Registration
from pillarbox.db import schema
from tests.support.cli.fixtures import inline as inline
from tests.support.cli.processes import Inline
from tests.support.databases.aging import add_event, days_ago, open_database, read, set_age


@pytest.fixture
def sqlite(sqlite_url: str) -> Iterator[Engine]:
    yield from open_database(sqlite_url)


def add_row(engine: Engine, table: Table, **values: object) -> None:
    with engine.begin() as connection:
        connection.execute(insert(table).values(values))


def publish_old_events(engine: Engine) -> None:
    add_event(engine)
    add_event(engine)
    relay_for(engine, "database", retention=None).run(until_empty=True)
    set_age(engine, 8, schema.outbox_event.c.recorded_at, schema.outbox_receipt.c.sent_at)


def test_failed_attempts_are_deleted_with_their_event(sqlite: Engine, sqlite_url: str, inline: Inline) -> None:
    publish_old_events(sqlite)
    for row_id in (1, 2):
        attempt = {"destination_no": 0, "attempted_at": days_ago(8), "relay": "", "outcome": "rejected", "error": ""}
        add_row(sqlite, schema.outbox_attempt, id=row_id, **attempt)

    assert inline.run("prune", "--database", sqlite_url).code == 0
    assert read(sqlite, schema.outbox_attempt.c.id) == read(sqlite, schema.outbox_event.c.id) == {2}


def test_statistics_are_deleted_after_14_days(sqlite: Engine) -> None:
    for days in (14.1, 13.9):
        counts = {"waiting": 0, "oldest_ms": 0, "sent": 0, "dead": 0}
        add_row(sqlite, schema.outbox_stats, period_start=days_ago(days), destination=str(days), **counts)

    for _ in range(2):  # One call deletes at most three hours.
        with sqlite.begin() as connection:
            prune_journal(connection)

    assert read(sqlite, schema.outbox_stats.c.destination) == {"13.9"}


def test_a_new_relay_deletes_the_row_of_one_that_has_crashed_long_ago(sqlite: Engine) -> None:
    for name in ("crashed", "new"):
        set_age(sqlite, 2, schema.outbox_relay.c.alive_until)
        with sqlite.begin() as connection:
            Registration(name).register(connection, 15)

    assert read(sqlite, schema.outbox_relay.c.relay_id) == {"new"}


def test_retiring_a_consumer_deletes_only_its_own_rows(sqlite: Engine, sqlite_url: str, inline: Inline) -> None:
    rows = {
        schema.inbox_subscription: {"source": "orders", "log_name": "", "next_offset": 0},
        schema.inbox_pruning: {"due_at": days_ago(0), "after_event_id": "", "problem": ""},
        schema.inbox_event_type: {"event_type": "order.placed", "had_handler": True},
    }
    for name in ("old", "other"):
        with sqlite.begin() as connection:
            heartbeats.write(connection, name, "host", heartbeats.Report("database", ["orders"], stopped=True))
        for table, values in rows.items():
            add_row(sqlite, table, consumer=name, **values)

    assert inline.run("retire", "old", "--reason", "removed", "--database", sqlite_url).code == 0
    assert [read(sqlite, table.c.consumer) for table in (*rows, schema.inbox_consumer)] == [{"other"}] * 4


@pytest.mark.parametrize(
    ("by_relay", "options", "left"), [("true", {}, 1), ("false", {}, 2), ("true", {"retention": None}, 2)]
)
def test_a_relay_prunes_unless_that_is_turned_off(
    sqlite: Engine,
    sqlite_url: str,
    inline: Inline,
    monkeypatch: pytest.MonkeyPatch,
    by_relay: str,
    options: dict,
    left: int,
) -> None:
    publish_old_events(sqlite)
    application = f"from pillarbox import Pillarbox\nbox = Pillarbox({sqlite_url!r}, broker='database', **{options!r})"
    name = f"shop_{by_relay}_{left}"
    (inline.folder / f"{name}.py").write_text(application)
    monkeypatch.syspath_prepend(inline.folder)

    finished = inline.run(
        "--app", f"{name}:box", "relay", "--until-empty", env={"PILLARBOX_RETENTION__BY_RELAY": by_relay}
    )

    assert (finished.code, len(read(sqlite, schema.outbox_event.c.id))) == (0, left), finished.err
