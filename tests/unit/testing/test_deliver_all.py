"""`deliver_all` runs all of an application's consumers until no event is left."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session

from pillarbox import Event, Pillarbox, Received, install
from pillarbox.db.connections.sqlite import use_explicit_begin
from pillarbox.errors import InvalidConsumerError, SessionTypeError


@pytest.fixture
def box(sqlite_url):
    box = Pillarbox(create_engine(sqlite_url), broker="database")
    box.install()
    yield box
    box.database.dispose()


def add(box, name, **options):
    with box.database.begin() as connection:
        return box.add(connection, Event({}, type=name), to=name, **options)


def forward(box, calls, name, source, follow_up=None):
    """Create a consumer that records each event of a topic, and may add one to another topic."""

    @box.consumer(name, sources=[source]).on(source)
    def handle(event: Received, session: Session):
        calls.append(name)
        if follow_up:
            box.add(session, Event({}, type=follow_up), to=follow_up)


def test_follow_up_events_reach_each_of_their_consumers_once(box, pillarbox_outbox):
    calls = []
    forward(box, calls, "mail", "shipped")
    forward(box, calls, "shipping", "paid", follow_up="shipped")
    forward(box, calls, "billing", "placed", follow_up="paid")
    forward(box, calls, "search", "placed")
    add(box, "placed")
    pillarbox_outbox.deliver_to(box.consumers["search"])

    assert pillarbox_outbox.deliver_all(box).applied == 3
    assert pillarbox_outbox.deliver_all(box).received == 0
    assert calls == ["search", "billing", "shipping", "mail"]


def test_one_consumer_can_cancel_the_timer_of_another(box, pillarbox_outbox):
    calls, tomorrow = [], datetime.now(UTC) + timedelta(days=1)
    forward(box, calls, "reminder", "overdue")
    canceled, _kept = (add(box, "overdue", available_at=tomorrow) for _ in range(2))
    add(box, "paid")

    @box.consumer("billing", sources=["paid"]).on("paid")
    def cancel_reminder(event: Received, session: Session):
        box.cancel(session, canceled.id)

    pillarbox_outbox.deliver_all(*box.consumers.values(), at=tomorrow)
    assert calls == ["reminder"]


def test_consumers_that_keep_calling_each_other_fail_the_test(box, pillarbox_outbox, monkeypatch):
    monkeypatch.setattr("pillarbox.testing.delivery_order.MAX_CHAIN_LENGTH", 10)
    forward(box, [], "left", "ping", follow_up="pong")
    forward(box, [], "right", "pong", follow_up="ping")
    add(box, "ping")

    with pytest.raises(AssertionError, match="follow-up events"):
        pillarbox_outbox.deliver_all(box)


def test_an_application_without_consumers_is_refused(box, pillarbox_outbox):
    with pytest.raises(InvalidConsumerError, match="no consumer"):
        pillarbox_outbox.deliver_all(box)


def test_async_handlers_write_in_the_outer_transaction(sqlite_url, pillarbox_outbox):
    install(sqlite_url)
    engine = create_async_engine(sqlite_url.replace("sqlite", "sqlite+aiosqlite", 1))
    use_explicit_begin(engine.sync_engine)
    box = Pillarbox(engine, broker="database")
    box.consumer("mail", sources=["paid"]).ignore("paid")

    @box.consumer("billing", sources=["placed"]).on("placed")
    async def charge(event: Received, session: AsyncSession):
        await box.add(session, Event({}, type="paid"), to="paid")

    async def run_test():
        async with engine.connect() as connection:
            await connection.begin()
            async with async_sessionmaker(connection, join_transaction_mode="create_savepoint").begin() as session:
                await box.add(session, Event({}, type="placed"), to="placed")

            with pytest.raises(SessionTypeError, match="deliver_all_async"):
                pillarbox_outbox.deliver_all(box)
            stats = await pillarbox_outbox.deliver_all_async(box)
            assert (stats.applied, stats.unhandled) == (1, 1)

            await connection.rollback()
            assert await connection.scalar(text("SELECT COUNT(*) FROM pillarbox_event")) == 0
        await engine.dispose()

    asyncio.run(run_test())
