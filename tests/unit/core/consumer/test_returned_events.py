"""Some frameworks publish what a handler returns. Pillarbox does not, and says so."""

import pytest
from sqlalchemy import NullPool, create_engine
from sqlalchemy.ext.asyncio import create_async_engine

from pillarbox import Event, Pillarbox, Received
from pillarbox.testing import OutboxRecorder

REPLY = Event({"id": 1}, type="stock.reserved")


@pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
@pytest.mark.parametrize(("result", "warnings"), [(REPLY, 1), ([REPLY, REPLY], 1), (["text"], 0)])
def test_a_handler_that_returns_an_event_succeeds_with_one_warning(
    sqlite_url: str,
    pillarbox_outbox: OutboxRecorder,
    caplog: pytest.LogCaptureFixture,
    is_async: bool,
    result: object,
    warnings: int,
) -> None:
    def reserve(event: Received) -> object:
        return result

    async def reserve_async(event: Received) -> object:
        return result

    engine = create_engine(sqlite_url, poolclass=NullPool)
    async_engine = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"), poolclass=NullPool)
    box = Pillarbox(async_engine if is_async else engine, broker="database")
    box.install()
    stock = box.consumer("stock", sources=["orders"])
    stock.on("order.placed")(reserve_async if is_async else reserve)

    with engine.begin() as connection:
        box.add_all(connection, [Event({}, type="order.placed")] * 3, to="orders")

    assert pillarbox_outbox.deliver_to(stock).applied == 3
    assert len(pillarbox_outbox.committed("stock.reserved")) == 0
    assert caplog.text.count("call add()") == warnings
