"""Some frameworks publish what a handler returns. Pillarbox does not, so such an attempt fails."""

from dataclasses import replace

import pytest
from sqlalchemy import Connection, NullPool, create_engine, text
from sqlalchemy.ext.asyncio import AsyncConnection, create_async_engine

from pillarbox import Event, FailurePolicy, Pillarbox, Received
from pillarbox.errors import ReturnedEventError
from pillarbox.testing import OutboxRecorder
from services.waiting import wait_until

REPLY = Event({"id": 1}, type="stock.reserved")
OTHER = Event({"id": 2}, type="stock.reserved")


@pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
@pytest.mark.parametrize(
    ("added", "result", "fails"),
    [
        ([], REPLY, True),
        ([], Event(object()), True),
        ([REPLY], [REPLY, OTHER], True),
        ([REPLY, OTHER], [REPLY, OTHER], False),
        ([replace(REPLY, headers={"tenant": "a"})], REPLY, False),
        ([], ["text"], False),
    ],
)
def test_an_attempt_fails_if_it_returns_an_event_that_it_has_not_added(
    sqlite_url: str,
    pillarbox_outbox: OutboxRecorder,
    is_async: bool,
    added: list[Event[object]],
    result: object,
    fails: bool,
) -> None:
    def reserve(event: Received, connection: Connection) -> object:
        box.add_all(connection, added, to="stock")
        return result

    async def reserve_async(event: Received, connection: AsyncConnection) -> object:
        await box.add_all(connection, added, to="stock")
        return result

    engine = create_engine(sqlite_url, poolclass=NullPool)
    async_engine = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"), poolclass=NullPool)
    box = Pillarbox(async_engine if is_async else engine, broker="database")
    box.install()
    stock = box.consumer("stock", sources=["orders"])
    stock.on("order.placed")(reserve_async if is_async else reserve)

    with engine.begin() as connection:
        box.add(connection, Event({}, type="order.placed"), to="orders")

    if fails:
        with pytest.raises(ReturnedEventError, match="call add"):
            pillarbox_outbox.deliver_to(stock)
    else:
        assert pillarbox_outbox.deliver_to(stock).applied == 1

    with engine.connect() as connection:
        replies = connection.scalar(text("SELECT COUNT(*) FROM pillarbox_event WHERE destination = 'stock'"))
    assert replies == (0 if fails else len(added))


def test_a_finished_handler_without_a_transaction_is_neither_repeated_nor_dropped(sqlite_url: str) -> None:
    engine = create_engine(sqlite_url, poolclass=NullPool)
    box = Pillarbox(engine, broker="database", run_relay=True, run_consumers=True)
    box.install()
    mail = box.consumer("mail", sources=["orders"], failures=FailurePolicy(on_error={Exception: "drop"}))
    sent: list[str] = []

    @mail.on("order.placed")
    def send(event: Received) -> object:
        sent.append(event.id)
        return REPLY

    with engine.begin() as connection:
        box.add(connection, Event({}, type="order.placed"), to="orders")
    with box.running():
        wait_until(lambda: mail.stats.dead, what="the dead letter")

    assert len(sent) == 1
