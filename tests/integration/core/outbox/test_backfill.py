"""After a backfill of SQLAlchemy rows, each row's newest event has its current value."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from sqlalchemy import REAL, Engine, Enum, Float, event, insert, select, text, update
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from pillarbox import BackfillProgress, Event, Outbox, backfill
from pillarbox.errors import ConfigError
from services.access import unique
from tests.support.outbox.shop import Order, installed, on_drivers

outbox = Outbox(routes={"order.changed": "orders"})
on_databases = pytest.mark.parametrize("database_name", ["sqlite", "postgres", "mysql", "mysql57"], indirect=True)


@pytest.fixture
def shop(database_url: str) -> Any:
    with installed(database_url) as engine:
        with engine.begin() as connection:
            connection.execute(insert(Order), [{"id": key, "name": "old"} for key in range(1, 8)])
        yield engine


def to_event(order: Order) -> Event[Any]:
    return Event({}, type="order.changed", aggregate=(order.name, order.id), key=str(order.id))


def read_events(engine: Engine) -> list[tuple[int, str]]:
    with engine.connect() as connection:
        rows = connection.execute(text("SELECT aggregate_id, aggregate_type FROM pillarbox_event ORDER BY id"))
        return [(int(key), name) for key, name in rows]


def run(engine: Engine, rows: Any = Order, describe: Any = to_event, **options: Any) -> BackfillProgress:
    with Session(engine) as session:
        return backfill(session, outbox, rows, describe, **options)


@on_databases
def test_a_failed_backfill_resumes_after_its_last_batch(shop: Engine, capsys: pytest.CaptureFixture[str]) -> None:
    def fail_at_five(order: Order) -> Event[Any]:
        if order.id == 5:
            raise InterruptedError
        return to_event(order)

    with pytest.raises(InterruptedError):
        run(shop, describe=fail_at_five, batch_size=3)
    assert capsys.readouterr().err == "Backfilled 3 rows. To resume, pass after=3\n"

    assert run(shop, after=3, batch_size=3) == BackfillProgress(rows=4, after=7)
    assert read_events(shop) == [(key, "old") for key in range(1, 8)]


@on_databases
def test_the_statements_do_not_grow_with_the_selected_rows(shop: Engine) -> None:
    statements: list[object] = []
    event.listen(shop, "before_cursor_execute", lambda *arguments: statements.append(arguments))

    def count_statements(last: int) -> int:
        statements.clear()
        assert run(shop, select(Order).where(Order.id <= last)).rows == last
        return len(statements)

    count_statements(1)  # The first call also inspects the outbox.
    assert count_statements(2) == count_statements(7)


@pytest.mark.parametrize("database_name", ["postgres", "mysql"], indirect=True)
def test_a_backfill_waits_for_a_live_change_without_holding_other_rows(shop: Engine) -> None:
    is_waiting = threading.Event()

    @event.listens_for(shop, "before_cursor_execute")
    def notice(_connection: object, _cursor: object, sql: str, *_: object) -> None:
        if "FROM orders" in sql and "UPDATE" in sql and "SKIP LOCKED" not in sql:
            is_waiting.set()

    def rename(key: int) -> None:
        session.execute(update(Order).where(Order.id == key).values(name="new"))
        outbox.add(session, to_event(Order(id=key, name="new")))

    with ThreadPoolExecutor() as pool, Session(shop) as session, session.begin():
        rename(2)
        running = pool.submit(run, shop)
        assert is_waiting.wait(20)
        rename(1)

    assert running.result().rows == 7
    assert dict(read_events(shop)) == dict.fromkeys(range(3, 8), "old") | {1: "new", 2: "new"}


@on_databases
def test_a_key_of_two_columns_pages_through_every_row(shop: Engine) -> None:
    class Base(DeclarativeBase):
        pass

    class Line(Base):
        __tablename__ = "order_lines"
        order_id: Mapped[int] = mapped_column(primary_key=True)
        number: Mapped[int] = mapped_column(primary_key=True)

    Base.metadata.create_all(shop)
    with shop.begin() as connection:
        connection.execute(insert(Line), [{"order_id": key // 3, "number": key % 3} for key in range(7)])

    done = run(shop, Line, lambda line: to_event(Order(id=line.order_id * 3 + line.number, name="line")), batch_size=2)
    assert done == BackfillProgress(rows=7, after=(2, 0))
    assert [key for key, _ in read_events(shop)] == list(range(7))


@pytest.mark.matrix("each_case_and_database")
@pytest.mark.parametrize("database_name", ["mysql", "mariadb"], indirect=True)
def test_a_key_of_two_columns_does_not_make_each_batch_read_the_earlier_rows(shop: Engine) -> None:
    class Base(DeclarativeBase):
        pass

    class Line(Base):
        __tablename__ = "order_lines"
        order_id: Mapped[int] = mapped_column(primary_key=True)
        number: Mapped[int] = mapped_column(primary_key=True)

    Base.metadata.create_all(shop)
    with shop.begin() as connection:
        connection.execute(insert(Line), [{"order_id": key // 3, "number": key % 3} for key in range(3_000)])
        connection.execute(text("ANALYZE TABLE order_lines"))

    with shop.connect() as connection, Session(connection) as session:

        def count_reads() -> int:
            with connection.begin():
                return int(connection.execute(text("SHOW SESSION STATUS LIKE 'Handler_read_next'")).one()[1])

        reads_before = count_reads()
        done = backfill(session, outbox, Line, lambda _: to_event(Order(id=1, name="line")), after=(996, 1))
        assert done.rows == 10
        assert count_reads() - reads_before < 1_000


@pytest.mark.matrix("each_combination")
@pytest.mark.parametrize("database_name", ["sqlite", "postgres", "mysql"], indirect=True)
@pytest.mark.parametrize(
    ("key_type", "keys", "refused_on"),
    [
        (Enum("web", "store", "phone", name="channel"), ["web", "store", "phone"], {"mysql"}),
        (Float().with_variant(REAL(), "postgresql"), [0.1, 0.7, 0.9], {"mysql", "postgresql"}),
    ],
    ids=["enum", "float"],
)
def test_a_key_type_is_refused_only_where_its_comparisons_disagree_with_its_order(
    shop: Engine, key_type: Any, keys: list[Any], refused_on: set[str]
) -> None:
    class Base(DeclarativeBase):
        pass

    class Price(Base):
        __tablename__ = "prices"
        key = mapped_column(key_type, primary_key=True)

    Base.metadata.create_all(shop)
    with shop.begin() as connection:
        connection.execute(insert(Price), [{"key": key} for key in keys])

    def fill() -> BackfillProgress:
        return run(shop, Price, lambda price: to_event(Order(id=keys.index(price.key), name="price")), batch_size=1)

    if shop.name in refused_on:
        with pytest.raises(ConfigError, match=r"cannot page through prices\.key"):
            fill()
        assert read_events(shop) == []
    else:
        assert fill().rows == 3


@pytest.mark.parametrize("database_name", ["mysql"], indirect=True)
def test_a_model_of_an_existing_table_need_not_give_the_length_of_its_key(shop: Engine) -> None:
    class Base(DeclarativeBase):
        pass

    class Country(Base):
        __tablename__ = "countries"
        code: Mapped[str] = mapped_column(primary_key=True)

    with shop.begin() as connection:
        connection.execute(text("CREATE TABLE countries (code varchar(2) PRIMARY KEY)"))
        connection.execute(insert(Country), [{"code": "de"}, {"code": "fr"}])

    assert run(shop, Country, lambda country: to_event(Order(id=1, name=country.code)), batch_size=1).rows == 2


@on_drivers("sqlite-aiosqlite", "postgres-asyncpg", fixture="async_engine")
def test_an_async_session_backfills_through_run_sync(async_engine: AsyncEngine) -> None:
    name = unique("order")

    async def fill() -> int:
        async with AsyncSession(async_engine) as session:
            session.add(Order(name=name))
            await session.commit()
            await session.run_sync(backfill, outbox, select(Order).where(Order.name == name), to_event)
            query = text("SELECT count(*) FROM pillarbox_event WHERE aggregate_type = :name")
            return int(await session.scalar(query, {"name": name}))

    assert asyncio.run(fill()) == 1


@pytest.mark.parametrize("database_name", ["sqlite"], indirect=True)
def test_a_backfill_refuses_what_it_cannot_do(shop: Engine) -> None:
    wrong_arguments: list[dict[str, Any]] = [
        {"rows": select(Order).limit(1)},
        {"rows": select(Order.name)},
        {"batch_size": 0},
        {"session": AsyncSession()},
    ]
    with Session(shop) as session:
        arguments: dict[str, Any] = {"session": session, "outbox": outbox, "rows": Order, "to_event": to_event}
        for wrong in wrong_arguments:
            with pytest.raises(ConfigError):
                backfill(**arguments | wrong)

        with session.begin(), pytest.raises(ConfigError, match="not in a transaction"):
            backfill(**arguments)

    assert read_events(shop) == []
