"""The ``pillarbox_outbox`` fixture, used as in an application's tests: with its own engine and no broker."""

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Literal
from uuid import UUID

import pytest
from freezegun import freeze_time
from sqlalchemy import Column, Engine, Integer, MetaData, String, Table, func, insert, select, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from pillarbox import (
    AsyncOutbox,
    Consumer,
    Event,
    Exchange,
    Outbox,
    Pillarbox,
    Received,
    after_commit,
    event_type,
    install,
    sqlite_engine,
)
from pillarbox.db.connections.sqlite import use_explicit_begin
from pillarbox.errors import DeserializationError, TablesMissingError
from pillarbox.testing.recorder import OutboxRecorder

EVENT_ID = "0193a5c2-7b1e-7cde-8f00-0123456789ab"

tables = MetaData()
stock = Table("stock", tables, Column("order_id", Integer, primary_key=True), Column("total", String(20)))


@event_type("order.created", version=2)
@dataclass(frozen=True, slots=True)
class OrderCreated:
    total: Decimal


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    engine = sqlite_engine(f"sqlite:///{tmp_path / 'shop.db'}")
    install(engine)
    tables.create_all(engine)
    yield engine
    engine.dispose()


@pytest.fixture
def consumer(engine: Engine) -> Consumer:
    consumer = Consumer("stock", database=engine, broker="kafka://nowhere:9092", sources=["orders"])

    @consumer.on(OrderCreated)
    def reserve(event: Received[OrderCreated], session: Session) -> None:
        assert event.aggregate is not None
        session.execute(insert(stock).values(order_id=int(event.aggregate[1]), total=str(event.payload.total)))

    return consumer


def create_order(engine: Engine, number: int, total: str = "19.90", to: str = "orders") -> None:
    outbox = Outbox(bind=engine)
    with Session(engine) as session, session.begin():
        outbox.add(session, Event(OrderCreated(Decimal(total)), aggregate=("order", number)), to=to)


def reserved(engine: Engine) -> int:
    with engine.connect() as connection:
        return int(connection.scalar(select(func.count()).select_from(stock)) or 0)


def test_a_committed_event_is_recorded_with_its_typed_payload(engine: Engine, pillarbox_outbox: OutboxRecorder) -> None:
    create_order(engine, 7)
    event = pillarbox_outbox.committed(OrderCreated).one()
    assert event.payload == OrderCreated(Decimal("19.90"))
    assert (event.type, event.version, event.aggregate, event.key) == ("order.created", 2, ("order", "7"), "7")
    assert (event.to, UUID(event.id).version, event.occurred_at.utcoffset() is not None) == ("orders", 7, True)
    assert pillarbox_outbox.committed("order.created").one().payload == {"total": "19.90"}
    assert len(pillarbox_outbox.committed()) == 1


def test_rolled_back_events_are_not_recorded(engine: Engine, pillarbox_outbox: OutboxRecorder) -> None:
    outbox = Outbox(bind=engine)
    with Session(engine) as session:
        outbox.add(session, Event(OrderCreated(Decimal(1)), aggregate=("order", 1)), to="orders")
        session.rollback()
        with session.begin_nested():
            outbox.add(session, Event(OrderCreated(Decimal(2)), aggregate=("order", 2)), to="orders")
        savepoint = session.begin_nested()
        outbox.add(session, Event(OrderCreated(Decimal(3)), aggregate=("order", 3)), to="orders")
        savepoint.rollback()
        assert len(pillarbox_outbox.committed()) == 0
        session.commit()
    assert [event.payload.total for event in pillarbox_outbox.committed(OrderCreated)] == [Decimal(2)]


@pytest.mark.parametrize("mode", ["create_savepoint", "conditional_savepoint"])
def test_session_commits_are_recorded_when_each_test_is_rolled_back(
    engine: Engine, pillarbox_outbox: OutboxRecorder, mode: Literal["create_savepoint", "conditional_savepoint"]
) -> None:
    outbox = Outbox()

    def add(session: Session, total: int) -> None:
        outbox.add(session, Event(OrderCreated(Decimal(total)), aggregate=("order", total)), to="orders")

    def totals() -> list[int]:
        return [int(event.payload.total) for event in pillarbox_outbox.committed(OrderCreated)]

    called: list[list[int]] = []
    with engine.connect() as connection, connection.begin() as outer:
        with Session(connection, join_transaction_mode=mode) as session:
            add(session, 1)
            with session.begin_nested():
                add(session, 2)
            after_commit(session, lambda: called.append(totals()))
            assert totals() == []
            session.commit()
            assert called == [[1, 2]]
            add(session, 3)
            if mode == "create_savepoint":  # in the other mode, rollback() would end the test's transaction
                session.rollback()
                add(session, 4)
            session.commit()
            with pytest.raises(DBAPIError):
                session.execute(text("SELECT nothing"))
        outer.rollback()
    assert totals() == ([1, 2, 4] if mode == "create_savepoint" else [1, 2, 3])
    with engine.connect() as connection:
        assert connection.scalar(text("SELECT count(*) FROM pillarbox_event")) == 0


def test_one_lists_the_committed_types_when_it_fails(engine: Engine, pillarbox_outbox: OutboxRecorder) -> None:
    with pytest.raises(AssertionError, match="found 0; committed types: none"):
        pillarbox_outbox.committed(OrderCreated).one()
    create_order(engine, 1)
    create_order(engine, 2)
    with pytest.raises(AssertionError, match=r"found 2; committed types: order.created, order.created"):
        pillarbox_outbox.committed(OrderCreated).one()
    with pytest.raises(AssertionError, match=r"found 0; committed types: order.created"):
        pillarbox_outbox.committed("order.paid").one()
    assert [event.aggregate for event in pillarbox_outbox.committed(OrderCreated).all()] == [
        ("order", "1"),
        ("order", "2"),
    ]


def test_events_are_delivered_once_through_the_real_inbox(
    engine: Engine, consumer: Consumer, pillarbox_outbox: OutboxRecorder
) -> None:
    create_order(engine, 1)
    create_order(engine, 2)
    assert pillarbox_outbox.deliver_to(consumer).applied == 2
    assert pillarbox_outbox.deliver_to(consumer).received == 0
    create_order(engine, 3)
    assert pillarbox_outbox.deliver_to(consumer).applied == 1
    again = pillarbox_outbox.deliver_to(consumer, again=True)
    assert (again.duplicates, again.applied) == (3, 0)
    assert reserved(engine) == 3


def test_handlers_without_a_transaction_run_in_order_and_raise_their_exceptions(
    engine: Engine, pillarbox_outbox: OutboxRecorder
) -> None:
    consumer, calls = Consumer("mail", database=engine, broker="kafka://nowhere", sources=["orders"]), list[str]()

    @consumer.on(OrderCreated)
    def send_mail(event: Received[OrderCreated]) -> None:
        calls.append(str(event.payload.total))
        with engine.begin() as connection:  # On SQLite, this would block if the consumer had a transaction.
            connection.execute(insert(stock).values(order_id=len(calls)))
        if len(calls) == 2:
            raise ConnectionError("once")

    for number in (1, 2, 3):
        create_order(engine, number, total=str(number))
    with pytest.raises(ConnectionError, match="once"):
        pillarbox_outbox.deliver_to(consumer)
    stats = pillarbox_outbox.deliver_to(consumer, again=True)
    assert (calls, stats.duplicates, stats.applied, reserved(engine)) == (["1", "2", "2", "3"], 1, 2, 4)


def test_events_for_other_topics_do_not_reach_the_consumer(
    engine: Engine, consumer: Consumer, pillarbox_outbox: OutboxRecorder
) -> None:
    create_order(engine, 1, to="elsewhere")
    assert pillarbox_outbox.deliver_to(consumer).received == 0


def test_an_event_with_several_destinations_is_one_event(engine: Engine, pillarbox_outbox: OutboxRecorder) -> None:
    outbox = Outbox(bind=engine)
    with Session(engine) as session, session.begin():
        outbox.add(session, Event({"a": 1}, type="x.happened", headers={"h": "1"}), to=[Exchange("shop", "x"), "audit"])
    event = pillarbox_outbox.committed("x.happened").one()
    assert event.to == Exchange("shop", "x")
    assert [destination.name for destination in event.destinations] == ["shop", "audit"]
    assert event.headers == {"h": "1"}


def test_on_rabbitmq_a_plain_source_gets_only_its_own_events(engine: Engine, pillarbox_outbox: OutboxRecorder) -> None:
    consumer = Consumer("stock", database=engine, broker="amqp://nowhere", sources=["payments"])
    consumer.on("order.created")(lambda event: None)
    create_order(engine, 1)
    assert pillarbox_outbox.deliver_to(consumer).received == 0


def test_a_handler_exception_propagates_to_the_test(engine: Engine, pillarbox_outbox: OutboxRecorder) -> None:
    consumer = Consumer("stock", database=engine, broker="amqp://nowhere", sources=["queue:stock"])

    @consumer.on("order.created")
    def reserve(event: Received[dict[str, str]], session: Session) -> None:
        session.execute(insert(stock).values(order_id=1, total=event.payload["total"]))
        raise ValueError("no stock left")

    create_order(engine, 1)
    with pytest.raises(ValueError, match="no stock left"):
        pillarbox_outbox.deliver_to(consumer)
    assert reserved(engine) == 0


def test_a_payload_that_cannot_be_decoded_fails_the_test(engine: Engine, pillarbox_outbox: OutboxRecorder) -> None:
    consumer = Consumer("stock", database=engine, broker="amqp://nowhere", sources=["orders"])

    @consumer.on("order.created")
    def reserve(event: Received[list[int]]) -> None: ...

    create_order(engine, 1)
    with pytest.raises(DeserializationError):
        pillarbox_outbox.deliver_to(consumer)


def test_a_missing_inbox_in_the_consumers_database_is_reported(
    engine: Engine, tmp_path: Path, pillarbox_outbox: OutboxRecorder
) -> None:
    consumer = Consumer("x", database=f"sqlite:///{tmp_path / 'other.db'}", broker="kafka://x", sources=["orders"])
    consumer.on(OrderCreated)(_ignore)
    create_order(engine, 1)
    with pytest.raises(TablesMissingError, match="--part inbox"):
        pillarbox_outbox.deliver_to(consumer)


async def _create_order_async(path: Path) -> None:
    engine = create_async_engine(f"sqlite+aiosqlite:///{path}")
    use_explicit_begin(engine.sync_engine)
    async with AsyncSession(engine) as session, session.begin():
        await AsyncOutbox(engine).add(session, Event(OrderCreated(Decimal(5)), aggregate=("order", 5)), to="orders")
    await engine.dispose()


def test_async_adds_are_recorded(engine: Engine, tmp_path: Path, pillarbox_outbox: OutboxRecorder) -> None:
    asyncio.run(_create_order_async(tmp_path / "shop.db"))
    assert pillarbox_outbox.committed(OrderCreated).one().payload.total == Decimal(5)


def test_a_failed_commit_records_nothing(engine: Engine, pillarbox_outbox: OutboxRecorder) -> None:
    outbox = Outbox(bind=engine)
    with engine.connect() as connection:
        driver = connection.connection.dbapi_connection
        assert driver is not None
        driver.execute("PRAGMA foreign_keys = ON")  # type: ignore[attr-defined]  # has no effect inside a transaction
        connection.exec_driver_sql("CREATE TABLE parent (id INTEGER PRIMARY KEY)")
        connection.exec_driver_sql("CREATE TABLE child (id INTEGER REFERENCES parent DEFERRABLE INITIALLY DEFERRED)")
        connection.commit()
        outbox.add(connection, Event(OrderCreated(Decimal(1)), aggregate=("order", 1)), to="orders")
        connection.exec_driver_sql("INSERT INTO child VALUES (1)")
        with pytest.raises(Exception, match="FOREIGN KEY"):
            connection.commit()
    assert len(pillarbox_outbox.committed()) == 0


def _ignore(event: Received[OrderCreated]) -> None: ...


def test_scheduled_events_are_delivered_when_they_are_due_unless_they_are_canceled(
    engine: Engine, consumer: Consumer, pillarbox_outbox: OutboxRecorder
) -> None:
    outbox, tomorrow = Outbox(), datetime.now(UTC) + timedelta(days=1)
    events = [Event(OrderCreated(Decimal(1)), aggregate=("order", number)) for number in (1, 2)]
    with engine.begin() as connection:
        first, _ = outbox.add_all(connection, events, to="orders", available_at=tomorrow)
    with engine.begin() as connection:
        outbox.cancel(connection, first.id)
    assert pillarbox_outbox.deliver_to(consumer).applied == 0
    assert pillarbox_outbox.deliver_to(consumer, at=tomorrow).applied == 1


def test_outboxes_with_a_table_prefix_are_recorded(engine: Engine, pillarbox_outbox: OutboxRecorder) -> None:
    install(engine, table_prefix="shop_")
    shop, tomorrow, handled = Outbox(table_prefix="shop_"), datetime.now(UTC) + timedelta(days=1), list[int]()
    with engine.begin() as connection:
        for number, outbox in enumerate((shop, Outbox(), shop)):
            outbox.add(connection, Event({"n": number}, type="counted"), to="orders")
        scheduled = shop.add(connection, Event({"n": 3}, type="counted"), to="orders", available_at=tomorrow)
    with engine.begin() as connection:
        assert shop.cancel(connection, scheduled.id)
    consumer = Consumer("counter", database=engine, broker="kafka://kafka", sources=["orders"])

    @consumer.on("counted")
    def count(event: Received) -> None:
        handled.append(event.payload["n"])

    pillarbox_outbox.deliver_to(consumer, at=tomorrow + timedelta(days=1))
    assert handled == [0, 1, 2]


def test_an_application_with_a_prefix_and_an_async_session_is_recorded(
    pillarbox_outbox: OutboxRecorder, tmp_path: Path
) -> None:
    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/shop.db")
    app = Pillarbox(engine, broker="database", table_prefix="shop_")
    app.install()

    async def place_order() -> None:
        async with AsyncSession(engine) as session, session.begin():
            await app.add(session, Event(OrderCreated(Decimal(1))), to="orders")
        await engine.dispose()

    asyncio.run(place_order())
    assert pillarbox_outbox.one(OrderCreated).payload.total == 1


def test_events_that_cannot_be_read_are_reported(
    pillarbox_outbox: OutboxRecorder, engine: Engine, caplog: pytest.LogCaptureFixture
) -> None:
    with engine.begin() as connection:
        connection.execute(text("DROP TABLE pillarbox_parked"))
        Outbox().add(connection, Event(OrderCreated(Decimal(1))), to="orders")
    assert "not recorded, because they cannot be read: no such table: pillarbox_parked" in caplog.text


@pytest.mark.parametrize("given", [None, UUID(EVENT_ID), EVENT_ID, EVENT_ID.upper()], ids=repr)
def test_an_event_has_the_same_id_everywhere(
    engine: Engine, pillarbox_outbox: OutboxRecorder, given: UUID | str | None
) -> None:
    consumer = Consumer("audit", database=engine, broker="database", sources=["orders"])
    received_ids: list[str] = []
    consumer.on("order.placed")(lambda event: received_ids.append(event.id))

    with engine.begin() as connection:
        queued = Outbox().add(connection, Event({}, type="order.placed", id=given), to="orders")
        stored_id = connection.scalar(text("SELECT event_id FROM pillarbox_event"))
    pillarbox_outbox.deliver_to(consumer)

    assert [queued.id, pillarbox_outbox.one().id, *received_ids] == [stored_id] * 3
    assert given is None or stored_id == EVENT_ID


def test_an_id_that_is_given_as_a_uuid_is_read_as_a_string() -> None:
    assert Event({}, id=UUID(EVENT_ID)).id == EVENT_ID
    assert Received({}, id=UUID(EVENT_ID)).id == EVENT_ID  # type: ignore[arg-type]


@pytest.mark.parametrize(("version", "names_upcaster"), [(1, True), (2, False)])
def test_only_the_error_for_an_old_version_names_an_upcaster(
    engine: Engine, consumer: Consumer, pillarbox_outbox: OutboxRecorder, version: int, names_upcaster: bool
) -> None:
    with engine.begin() as connection:
        Outbox().add(connection, Event({"amount": 1}, type="order.created", version=version), to="orders")

    with pytest.raises(DeserializationError, match="total") as caught:
        pillarbox_outbox.deliver_to(consumer)

    assert ("@upcaster(OrderCreated, version=1)" in str(caught.value)) == names_upcaster


@pytest.mark.timeout(60)
def test_events_are_added_and_delivered_while_freezegun_stops_the_time(
    engine: Engine, consumer: Consumer, pillarbox_outbox: OutboxRecorder
) -> None:
    with freeze_time("2024-05-01") as clock:
        now = clock().replace(tzinfo=UTC)
        with engine.begin() as connection:
            Outbox().add(connection, Event({"at": datetime.now(UTC)}, type="noted"), to="notes")
            reminder = Event(OrderCreated(Decimal(1)), aggregate=("order", 2))
            Outbox().add(connection, reminder, to="orders", available_at=now + timedelta(days=3))

        create_order(engine, 1)
        assert pillarbox_outbox.deliver_to(consumer).applied == 1
        clock.tick(timedelta(days=4))
        assert pillarbox_outbox.deliver_to(consumer).applied == 1

    assert pillarbox_outbox.one("noted").payload == {"at": "2024-05-01T00:00:00Z"}


def test_one_names_the_events_that_lack_a_commit(engine: Engine, pillarbox_outbox: OutboxRecorder) -> None:
    create_order(engine, 1)
    with Session(engine) as session:
        Outbox().add(session, Event({}, type="order.paid"), to="orders")
        with pytest.raises(AssertionError, match=r"order.created; added, but not committed: order.paid$"):
            pillarbox_outbox.one("order.paid")

        session.commit()
        with pytest.raises(AssertionError, match=r"found 2; committed types: order.created, order.paid$"):
            pillarbox_outbox.one()
