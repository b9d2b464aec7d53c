"""``deliver_to`` with another service's events, the connections that it opens, and ``clear``."""

import asyncio
from dataclasses import dataclass

import pytest
from sqlalchemy import event as sqlalchemy_event
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

from pillarbox import Consumer, Event, Outbox, Received, event_type, install, sqlite_engine
from pillarbox.db.connections.sqlite import use_explicit_begin
from pillarbox.errors import DeserializationError, InvalidEventError, NoDestinationError, UnknownEventTypeError

EVENT_ID = "0193a5c2-7b1e-7cde-8f00-0123456789ab"
RESERVE = text("INSERT INTO reserved VALUES (:key)")


@event_type("alone.placed", aggregate="order", to="orders")
@dataclass
class Placed:
    order_id: int


@pytest.fixture
def engine(tmp_path):
    engine = sqlite_engine(f"sqlite:///{tmp_path}/stock.db")
    install(engine, ["inbox"])
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE reserved (order_key TEXT)"))
    yield engine
    engine.dispose()


@pytest.fixture
def outer_connection(engine):
    with engine.connect() as connection, connection.begin() as transaction:
        yield connection
        transaction.rollback()


def create_consumer(database, sources=("orders",)):
    consumer = Consumer("stock", database=database, broker="database", sources=sources)

    @consumer.on
    def reserve(event: Received[Placed], session: Session) -> None:
        session.execute(RESERVE, {"key": event.key})

    return consumer


def create_async_consumer(database):
    consumer = Consumer("stock", database=database, broker="database", sources=["orders"])

    @consumer.on
    async def reserve(event: Received[Placed], session: AsyncSession) -> None:
        await session.execute(RESERVE, {"key": event.key})

    return consumer


def read_reserved(bind):
    with Session(bind) as session:
        return session.scalars(text("SELECT order_key FROM reserved")).all()


def test_another_services_events_need_only_the_inbox(engine, pillarbox_outbox):
    consumer = create_consumer(engine)
    as_json = Event({"order_id": 8}, type="alone.placed", key="eight")

    assert pillarbox_outbox.deliver_to(consumer, Placed(7), as_json).applied == 2
    assert pillarbox_outbox.deliver_to(consumer).received == 0
    assert pillarbox_outbox.deliver_to(consumer, again=True).duplicates == 2
    assert read_reserved(engine) == ["7", "eight"]
    assert not pillarbox_outbox.committed()


def test_an_event_with_the_same_id_is_a_duplicate(engine, pillarbox_outbox):
    event = Event(Placed(7), id=EVENT_ID)
    stats = pillarbox_outbox.deliver_to(create_consumer(engine), event, event)
    assert (stats.applied, stats.duplicates) == (1, 1)


@pytest.mark.parametrize(
    ("sources", "event", "to", "error", "pattern"),
    [
        (["order"], Placed(7), None, NoDestinationError, r"goes to \['orders'\], but .* reads \['order'\]"),
        (["orders"], Placed(7), "other", NoDestinationError, r"goes to \['other'\]"),
        (["a", "b"], Event({}, type="alone.placed"), None, NoDestinationError, "Pass to="),
        (["orders"], {"order_id": 7}, None, InvalidEventError, "got dict"),
        (["orders"], Event({}, type="alone.placed"), None, DeserializationError, "order_id"),
        (["orders"], Event({}, type="alone.other"), None, UnknownEventTypeError, "alone.other"),
    ],
)
def test_an_event_that_the_handler_would_not_get_fails(engine, pillarbox_outbox, sources, event, to, error, pattern):
    with pytest.raises(error, match=pattern):
        pillarbox_outbox.deliver_to(create_consumer(engine, sources), event, to=to)
    assert read_reserved(engine) == []


def test_a_destination_without_events_is_refused(engine, pillarbox_outbox):
    with pytest.raises(NoDestinationError, match="no events"):
        pillarbox_outbox.deliver_to(create_consumer(engine), to="orders")


def test_the_handlers_write_in_a_fixtures_outer_transaction(engine, outer_connection, pillarbox_outbox):
    pillarbox_outbox.deliver_to(create_consumer(engine), Placed(7))

    assert read_reserved(outer_connection) == ["7"]
    outer_connection.exec_driver_sql("ROLLBACK")
    assert read_reserved(engine) == []


def test_the_handlers_write_in_the_outer_transaction_of_their_sessionmaker(engine, pillarbox_outbox):
    with engine.connect() as connection, connection.begin() as transaction:
        pillarbox_outbox.deliver_to(create_consumer(sessionmaker(connection)), Placed(7))
        assert read_reserved(connection) == ["7"]
        transaction.rollback()

    assert read_reserved(engine) == []


def test_async_handlers_write_in_the_outer_transaction(engine, pillarbox_outbox):
    database = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"))
    use_explicit_begin(database.sync_engine)

    async def deliver_and_roll_back():
        async with database.connect() as connection, connection.begin() as transaction:
            consumer = create_async_consumer(async_sessionmaker(connection))
            await pillarbox_outbox.deliver_to_async(consumer, Placed(7))
            assert await connection.run_sync(read_reserved) == ["7"]
            await transaction.rollback()
        await database.dispose()

    asyncio.run(deliver_and_roll_back())
    assert read_reserved(engine) == []


@pytest.mark.parametrize("is_async", [False, True])
def test_the_inbox_is_opened_and_checked_once_for_all_events(engine, pillarbox_outbox, is_async):
    checks = []
    if is_async:
        database = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"))
        use_explicit_begin(database.sync_engine)
        consumer = create_async_consumer(database)
    else:
        database = engine
        consumer = create_consumer(engine)

    def count_checks(*events):
        checks.clear()
        assert pillarbox_outbox.deliver_to(consumer, *events).applied == len(events)
        return len(checks)

    @sqlalchemy_event.listens_for(getattr(database, "sync_engine", database), "before_cursor_execute")
    def record_schema_check(_connection, _cursor, statement, *_):
        if "sqlite_master" in statement or "table_info" in statement or "table_xinfo" in statement:
            checks.append(statement)

    assert count_checks(*map(Placed, range(20))) == count_checks(Placed(20)) > 0
    if is_async:
        asyncio.run(database.dispose())


def test_clear_forgets_the_earlier_events(engine, pillarbox_outbox):
    install(engine)
    consumer = create_consumer(engine)
    pillarbox_outbox.deliver_to(consumer, Placed(0))
    with engine.begin() as connection:
        Outbox().add(connection, Placed(1))

    pillarbox_outbox.clear()
    with pytest.raises(AssertionError, match=r"committed types: none$"):
        pillarbox_outbox.one()

    with engine.begin() as connection:
        Outbox().add(connection, Placed(2))
    assert pillarbox_outbox.one(Placed).payload == Placed(2)
    assert pillarbox_outbox.deliver_to(consumer, again=True).received == 1
    assert read_reserved(engine) == ["0", "2"]


def test_a_later_commit_in_an_outer_transaction_does_not_restore_cleared_events(engine, pillarbox_outbox):
    install(engine)
    with engine.connect() as connection, connection.begin() as transaction:
        for number in (1, 2):
            pillarbox_outbox.clear()
            with Session(connection) as session:
                Outbox().add(session, Placed(number))
                session.commit()

        assert pillarbox_outbox.one(Placed).payload == Placed(2)
        transaction.rollback()
