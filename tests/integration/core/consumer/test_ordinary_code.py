"""Code that works in a request works in a handler: it asks for its engine, rolls back, or is async."""

import asyncio
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session
from sqlalchemy.pool import NullPool

from pillarbox import ConsumerSettings, Event, FailurePolicy, Pillarbox, Received, RetryPolicy, install
from pillarbox.errors import HandlerEndedTransactionError, InvalidHandlerError, UncommittedWritesError
from services.waiting import wait_until
from tests.support.deadlines import FOREVER

QUICK_RETRIES = FailurePolicy(retry=RetryPolicy(base=0.01, cap=0.01))


@contextmanager
def open_box(url):
    """Yield an application with a synchronous engine, whose outbox has one event."""
    engine = create_engine(url)
    box = Pillarbox(engine, broker="database", run_relay=True, run_consumers=True)
    box.install()
    with engine.begin() as connection:
        box.add(connection, Event({}, type="page.wanted"), to="pages")
    yield box
    engine.dispose()


@pytest.fixture
def box(sqlite_url):
    with open_box(sqlite_url) as box:
        yield box


def test_the_bind_of_a_session_has_the_name_and_the_url_of_the_engine(box):
    pages, seen = box.consumer("pages", sources=["pages"]), []

    @pages.on("page.wanted")
    def handle(event: Received, session: Session):
        seen.extend((bind.name, bind.url) for bind in (session.get_bind(), session.bind))

    with box.running():
        wait_until(lambda: pages.stats.applied or pages.stats.retried)
    assert seen == [("sqlite", box.database.url)] * 2


def test_the_bind_of_an_async_session_has_them_too(sqlite_url, pillarbox_outbox):
    install(sqlite_url)
    engine = create_async_engine(sqlite_url.replace("sqlite", "sqlite+aiosqlite", 1), poolclass=NullPool)
    pages, seen = Pillarbox(engine, broker="database").consumer("pages", sources=["pages"]), []

    @pages.on("page.wanted")
    async def handle(event: Received, session: AsyncSession):
        seen.extend((bind.name, bind.url) for bind in (session.get_bind(), session.bind))

    pillarbox_outbox.deliver_to(pages, Event({}, type="page.wanted"))
    assert seen == [("sqlite", engine.url)] * 2


@pytest.mark.matrix("once")
def test_code_that_rolls_back_writes_once_in_the_session_that_PB_043_recommends(database_url):
    remedy = 'Session(session.connection(), join_transaction_mode="create_savepoint")'
    assert remedy in HandlerEndedTransactionError.fix

    def create(session, slug):
        session.execute(text("INSERT INTO page VALUES (:slug)"), {"slug": slug})
        box.add(session, Event({}, type="page.added"), to="added")
        session.commit()

    with open_box(database_url) as box:
        with box.database.begin() as connection:
            connection.execute(text("CREATE TABLE page (slug VARCHAR(20) PRIMARY KEY)"))
        pages = box.consumer("pages", sources=["pages"], failures=QUICK_RETRIES)

        @pages.on("page.wanted")
        def handle(event: Received, session: Session):
            with Session(session.connection(), join_transaction_mode="create_savepoint") as inner:
                create(inner, "first")
                try:
                    create(inner, "first")
                except IntegrityError:
                    inner.rollback()
                    create(inner, "second")
            if event.attempt == 1:
                raise ConnectionError

        with box.running():
            wait_until(lambda: pages.stats.applied or pages.stats.retried > 1)

        with box.database.connect() as connection:
            assert sorted(connection.scalars(text("SELECT slug FROM page"))) == ["first", "second"]
            assert connection.scalar(text("SELECT COUNT(*) FROM pillarbox_event")) == 3
        assert pages.stats.retried == 1


def test_an_async_handler_shares_the_loop_with_its_resource_and_the_application(box):
    pages, seen = box.consumer("pages", sources=["pages"]), []
    tenant = ContextVar("tenant")

    @pages.add_middleware
    @contextmanager
    def select_tenant(call):
        tenant.set("acme")
        yield

    @pages.add_resource
    @asynccontextmanager
    async def client():
        yield asyncio.get_running_loop()

    @pages.on("page.wanted")
    async def fetch(event: Received):
        await asyncio.sleep(0)
        seen.append((tenant.get(), client.value, asyncio.get_running_loop()))

    async def serve():
        async with box.lifespan():
            await asyncio.to_thread(wait_until, lambda: pages.stats.applied or pages.stats.retried)
        return asyncio.get_running_loop()

    loop = asyncio.run(serve())
    assert seen == [("acme", loop, loop)]


def test_an_async_handler_that_times_out_has_ended_before_its_retry(box):
    settings = ConsumerSettings(handler_timeout=0.2)
    pages, steps = box.consumer("pages", sources=["pages"], settings=settings, failures=QUICK_RETRIES), []

    @pages.on("page.wanted")
    async def fetch(event: Received):
        steps.append("started")
        if event.attempt == 1:
            try:
                await asyncio.sleep(FOREVER)
            finally:
                await asyncio.sleep(0.5)
                steps.append("cleaned up")

    with box.running():
        wait_until(lambda: pages.stats.applied)
    assert steps[:3] == ["started", "cleaned up", "started"]


@pytest.mark.parametrize("error", [ValueError, SystemExit, asyncio.CancelledError])
def test_an_async_handler_that_fails_is_not_recorded(box, pillarbox_outbox, error):
    pages, errors = Pillarbox(lambda: box.database, broker="database").consumer("pages", sources=["pages"]), [error]

    @pages.on("page.wanted")
    async def fetch(event: Received):
        if errors:
            raise errors.pop()

    with pytest.raises((ValueError, RuntimeError)):
        pillarbox_outbox.deliver_to(pages, Event({}, type="page.wanted"))
    assert pillarbox_outbox.deliver_to(pages, Event({}, type="page.wanted")).applied == 1


def test_an_async_handler_cannot_leave_uncommitted_writes(box, pillarbox_outbox):
    pages = box.consumer("pages", sources=["pages"])

    @pages.on("page.wanted")
    async def fetch(event: Received):
        Session(box.database).execute(text("DELETE FROM pillarbox_event"))

    with pytest.raises(UncommittedWritesError):
        pillarbox_outbox.deliver_to(pages, Event({}, type="page.wanted"))


def test_an_async_function_that_needs_a_transaction_still_needs_an_async_engine(box):
    pages = box.consumer("pages", sources=["pages"])

    async def with_session(event: Received, session: Session): ...

    async def without_session(event): ...

    for register, function in [
        (pages.on("page.wanted"), with_session),
        (pages.on("page.wanted", atomic=True), without_session),
        (pages.on_dead_letter, without_session),
    ]:
        with pytest.raises(InvalidHandlerError, match="is async, but the consumer's engine is not"):
            register(function)
