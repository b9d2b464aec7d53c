"""Old inbox records are pruned in small batches, without affecting recent records or running consumers."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

import pytest
from sqlalchemy import Engine, bindparam, create_engine, text, update

from pillarbox import Event, Outbox
from pillarbox.core.inbox.sql.records import insert_record, insert_records
from pillarbox.core.retention.inbox_pruner import DAY, InboxPruner, InboxPruneSettings
from pillarbox.core.retention.sql.inbox_selection import Page, iter_consumers, read_page
from pillarbox.db.connections.engines import Timeouts, create_own_engine
from pillarbox.db.migrations.install import install
from pillarbox.db.schema import inbox_effect
from pillarbox.effects import Effects
from pillarbox.errors import ConfigError
from pillarbox.ops.repair.pruning import choose_inbox_keep
from pillarbox.support.config import Config
from pillarbox.support.config.models import RetentionConfig

pytestmark = pytest.mark.matrix("each_case_on_mysql_and_postgres")

LONG_AGO, RECENT = "2020-01-01 00:00:00.000", "2099-01-01 00:00:00.000"


@pytest.fixture
def engine(database_url: str) -> Iterator[Engine]:
    engine = create_own_engine(database_url, timeouts=Timeouts(lock=1))
    install(engine, ["inbox"])
    yield engine
    engine.dispose()


def insert_records_at(engine: Engine, consumer: str, ids: list[str], at: str) -> None:
    with engine.begin() as connection:
        insert_records(connection, consumer, ids)
        stamp = "CAST(:at AS timestamptz)" if engine.dialect.name == "postgresql" else ":at"
        connection.execute(
            text(
                f"UPDATE pillarbox_inbox_event SET applied_at = {stamp} WHERE consumer = :consumer AND event_id IN :ids"
            ).bindparams(bindparam("ids", expanding=True)),
            {"at": at, "consumer": consumer, "ids": ids},
        )


def remaining_records(engine: Engine) -> list[tuple[str, str]]:
    with engine.connect() as connection:
        rows = connection.execute(text("SELECT consumer, event_id FROM pillarbox_inbox_event")).all()
    return sorted((str(consumer), str(event_id)) for consumer, event_id in rows)


def run(pruner: InboxPruner) -> list[int]:
    steps = []
    while True:
        steps.append(pruner.step())
        if steps[-1].finished:
            return [step.removed for step in steps]
        assert len(steps) < 1_000


def test_old_records_of_every_consumer_are_pruned_in_batches_and_recent_ones_are_kept(engine: Engine) -> None:
    ids = [f"e-{number:04}" for number in range(90)]
    insert_records_at(engine, "mail", ids[::2], LONG_AGO)
    insert_records_at(engine, "mail", ids[1::2], RECENT)
    insert_records_at(engine, "stock", ids[:30], LONG_AGO)
    insert_records_at(engine, "Ztock", ids[:1], RECENT)
    assert sum(run(InboxPruner(engine, InboxPruneSettings(RetentionConfig(), batch=20), dry_run=True))) == 75
    assert len(remaining_records(engine)) == 121
    pruner = InboxPruner(engine, InboxPruneSettings(RetentionConfig(), batch=20))
    assert max(run(pruner)) == 20
    assert {name: count for name, count in pruner.removed.items() if count} == {"mail": 45, "stock": 30}
    assert remaining_records(engine) == sorted([("mail", event_id) for event_id in ids[1::2]] + [("Ztock", ids[0])])
    assert sum(run(InboxPruner(engine, InboxPruneSettings(RetentionConfig())))) == 0


def test_pruning_can_be_limited_to_one_consumer_and_accepts_an_empty_inbox(engine: Engine) -> None:
    assert sum(run(InboxPruner(engine, InboxPruneSettings(RetentionConfig())))) == 0
    insert_records_at(engine, "mail", ["a"], LONG_AGO)
    insert_records_at(engine, "stock", ["a"], LONG_AGO)
    assert run(InboxPruner(engine, InboxPruneSettings(RetentionConfig(), consumer="nobody"))) == [0]
    assert run(InboxPruner(engine, InboxPruneSettings(RetentionConfig(), consumer="mail"))) == [1]
    assert remaining_records(engine) == [("stock", "a")]


def test_uncommitted_records_between_old_ones_do_not_block_the_pruner(engine: Engine) -> None:
    """The pruner does not wait for a consumer's transaction, and takes no lock that a consumer needs."""
    if engine.dialect.name == "sqlite":
        pytest.skip("SQLite has one writer at a time")
    insert_records_at(engine, "stock", [f"e-{number:02}" for number in range(40)], LONG_AGO)
    with engine.begin() as connection:
        assert insert_record(connection, "stock", "e-20-new")
        assert sum(run(InboxPruner(engine, InboxPruneSettings(RetentionConfig(), batch=15)))) == 40
        assert insert_record(connection, "stock", "e-21-new")
    assert [event_id for _, event_id in remaining_records(engine)] == ["e-20-new", "e-21-new"]


@pytest.mark.matrix("once")
def test_completed_external_effects_are_pruned_with_the_inbox_records(engine: Engine) -> None:
    effects = Effects("billing", engine)
    for number in range(5):
        effects.call(f"e-{number}", "charge", lambda key: "ok")
    with pytest.raises(TimeoutError):
        effects.call("doubtful", "charge", fail)
    with engine.begin() as connection:
        connection.execute(text("UPDATE pillarbox_inbox_effect SET started_at = '2020-01-01 00:00:00'"))
    effects.call("young", "charge", lambda key: "ok")
    insert_records_at(engine, "billing", ["e-1"], LONG_AGO)
    dry_run = InboxPruner(engine, InboxPruneSettings(RetentionConfig(), batch=2), dry_run=True)
    run(dry_run)
    assert (dry_run.removed, dry_run.effects_removed) == ({"billing": 1}, 5)
    pruner = InboxPruner(engine, InboxPruneSettings(RetentionConfig(), batch=2))
    assert max(run(pruner)) == 2
    assert (pruner.removed, pruner.effects_removed) == ({"billing": 1}, 5)
    with engine.connect() as connection:
        remaining = connection.scalars(text("SELECT event_id FROM pillarbox_inbox_effect")).all()
    assert sorted(remaining) == ["doubtful", "young"]


@pytest.mark.matrix("once")
def test_an_effect_in_doubt_is_not_counted_as_pruned_with_its_consumers_record(engine: Engine) -> None:
    effects = Effects("billing", engine)
    effects.call("e-1", "charge", lambda key: "ok")
    with pytest.raises(TimeoutError):
        effects.call("e-1", "email", fail)
    insert_records_at(engine, "billing", ["e-1"], LONG_AGO)

    pruner = InboxPruner(engine, InboxPruneSettings(RetentionConfig(), consumer="billing"))
    run(pruner)

    with engine.connect() as connection:
        remaining = connection.scalars(text("SELECT step FROM pillarbox_inbox_effect")).all()
    assert (remaining, pruner.effects_removed) == (["email"], 1)


def fail(key: str) -> None:
    raise TimeoutError


@pytest.mark.parametrize(("keep", "outbox_keep"), [(5 * DAY, 0.0), (7 * DAY, 7 * DAY), (30 * DAY, 90 * DAY)])
def test_retention_must_be_longer_than_the_redelivery_window(keep: float, outbox_keep: float) -> None:
    outboxes = [Config(), Config(retention=RetentionConfig(keep=outbox_keep))]
    with pytest.raises(ConfigError, match="may be delivered again"):
        choose_inbox_keep(outboxes, create_engine("sqlite://"), InboxPruneSettings(RetentionConfig(), keep))


def test_scan_finds_every_consumer_and_does_not_select_a_record_that_was_just_written(engine: Engine) -> None:
    insert_records_at(engine, "stock", ["old"], LONG_AGO)
    with engine.begin() as connection:
        for consumer in ("mail", "stock"):
            insert_records(connection, consumer, ["new"])
        assert [*iter_consumers(connection)] == ["mail", "stock"]
        assert read_page(connection, "stock", "", DAY).expired == ["old"]
        assert read_page(connection, "mail", "", DAY) == Page(size=1, last="new", expired=[])


@pytest.mark.matrix("once")
def test_pruning_all_consumers_keeps_a_stored_events_record_and_an_effect_within_the_period(engine: Engine) -> None:
    install(engine, ["outbox"])
    with engine.begin() as connection:
        event_id = Outbox().add(connection, Event({}, type="order.placed"), to="orders").id
    insert_records_at(engine, "billing", [event_id, "gone"], LONG_AGO)
    Effects("billing", engine).call("e-1", "charge", lambda key: "ok")
    with engine.begin() as connection:
        connection.execute(update(inbox_effect).values(started_at=datetime.now(UTC) - timedelta(days=59)))

    pruner = InboxPruner(engine, InboxPruneSettings(RetentionConfig(), keep=60 * DAY))
    run(pruner)

    assert (remaining_records(engine), pruner.effects_removed) == ([("billing", event_id)], 0)


@pytest.mark.matrix("once")
def test_pruning_one_consumer_keeps_the_effect_of_another_that_has_not_finished_the_event(engine: Engine) -> None:
    Effects("mail", engine).call("e-1", "send", lambda key: "ok")
    with engine.begin() as connection:
        connection.execute(text("UPDATE pillarbox_inbox_effect SET started_at = '2020-01-01 00:00:00'"))
    insert_records_at(engine, "billing", ["e-1"], LONG_AGO)
    insert_records_at(engine, "mail", ["e-0"], LONG_AGO)

    pruner = InboxPruner(engine, InboxPruneSettings(RetentionConfig(), consumer="billing"))
    run(pruner)

    assert (remaining_records(engine), pruner.effects_removed) == ([("mail", "e-0")], 0)
