"""Upgrade to a made-up next release, which adds columns and an index. Each release runs in its own processes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from sqlalchemy import Engine, text

from pillarbox import install
from pillarbox.core.retention.sql.archive import create_archive
from pillarbox.db.migrations.scripts import REVISION_TABLES
from tests.support.cli.processes import Started
from tests.support.databases.migrations import columns, execute, insert_ready_event, on_databases, scalar
from tests.support.databases.releases import create_releases
from tests.support.databases.revisions import CURRENT, NEXT
from tests.support.outbox.shop import open_engine

RUN = ("pillarbox", "--app", "shop:pillarbox", "run")


@pytest.fixture
def engine(database_url: str) -> Iterator[Engine]:
    engine = open_engine(database_url)
    install(engine)
    yield engine
    engine.dispose()


@pytest.mark.long
@on_databases("sqlite", "postgres", "mysql")
@pytest.mark.parametrize("archive_exists", [True, False], ids=["old-archive", "new-archive"])
def test_events_are_archived_after_columns_were_added(
    engine: Engine, database_url: str, tmp_path: Path, archive_exists: bool
) -> None:
    _, new = create_releases(tmp_path, database_url)
    insert_ready_event(engine, "published")
    execute(
        engine,
        "INSERT INTO pillarbox_receipt (id, destination_no, sent_at, relay, token)"
        " SELECT id, 0, recorded_at, 'old', 1 FROM pillarbox_event",
    )
    if archive_exists:
        with engine.begin() as connection:
            create_archive(connection)

    new.migrate("init")

    assert "made_up" in columns(engine, "pillarbox_event") & columns(engine, "pillarbox_receipt")
    assert new.run("archive_events").split() == ["1", "1"]


def count(engine: Engine, table: str, revision: int | None = None) -> int:
    """Count the rows that the release with this revision wrote, or all rows."""
    return int(scalar(engine, f"SELECT COUNT(*) FROM {table} WHERE revision = {revision or 'revision'}"))


def wait_for_more_rows(process: Started, engine: Engine, table: str, revision: int) -> None:
    target = count(engine, table, revision) + 10
    process.until(lambda: count(engine, table, revision) >= target)


def read_numbers_by_key(engine: Engine, table: str) -> dict[str, list[int]]:
    numbers = defaultdict(list)
    with engine.connect() as connection:
        for key, number in connection.execute(text(f"SELECT event_key, number FROM {table} ORDER BY id")):
            numbers[key].append(number)
    return numbers


def stop(process: Started) -> None:
    process.process.terminate()
    assert process.ended().code == 0, process.err


@pytest.mark.long
@pytest.mark.timeout(300)
@on_databases("postgres", "mysql")
def test_a_rolling_upgrade_fails_no_add_and_handles_each_event_once_and_in_order(
    engine: Engine, database_url: str, tmp_path: Path
) -> None:
    old, new = create_releases(tmp_path, database_url)
    for table in ("placed", "handled"):
        execute(engine, f"CREATE TABLE {table} (id SERIAL, event_key TEXT, number INTEGER, revision INTEGER)")

    with ExitStack() as stack:
        # Both releases add events from the start, because `add` must work before the migration too.
        writers = [stack.enter_context(release.started("place_orders")) for release in (old, new)]
        old_worker = stack.enter_context(old.started(*RUN))
        wait_for_more_rows(writers[1], engine, "placed", NEXT)
        wait_for_more_rows(old_worker, engine, "handled", CURRENT)

        new.migrate("init")
        assert [scalar(engine, f"SELECT MAX(revision) FROM {table}") for table in REVISION_TABLES.values()] == [
            NEXT
        ] * 2
        wait_for_more_rows(old_worker, engine, "handled", CURRENT)

        new_worker = stack.enter_context(new.started(*RUN))
        wait_for_more_rows(new_worker, engine, "handled", NEXT)
        stop(old_worker)
        wait_for_more_rows(new_worker, engine, "handled", NEXT)

        (old.application / "stop").touch()
        for writer in writers:
            assert writer.ended().code == 0, writer.err
        new_worker.until(lambda: count(engine, "handled") >= count(engine, "placed"))
        stop(new_worker)

    assert read_numbers_by_key(engine, "handled") == read_numbers_by_key(engine, "placed")
