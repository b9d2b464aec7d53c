"""The guide's recipe puts code that commits and its event into one transaction."""

import asyncio
from contextlib import nullcontext

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient
from sqlalchemy import create_engine, event, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from pillarbox import Event, Pillarbox, after_commit, sqlite_engine
from tests.support.docs.code_blocks import blocks
from tests.support.paths import ROOT

pytestmark = [
    pytest.mark.matrix("each_case_and_database"),
    pytest.mark.filterwarnings("error::pillarbox.PillarboxWarning"),
]


class Shop:
    """An application with the guide's functions, and a helper that commits and rolls back."""

    def __init__(self, url):
        self.engine = sqlite_engine(url) if url.startswith("sqlite") else create_engine(url)
        sessions = sessionmaker(self.engine)
        self.box = Pillarbox(sessions, broker="database")
        self.box.install()
        with self.engine.begin() as connection:
            connection.execute(text("CREATE TABLE page (slug VARCHAR(20) PRIMARY KEY)"))

        self.guide = {"engine": self.engine, "SessionLocal": sessions}
        for _, code in blocks(ROOT / "docs" / "guides" / "adding-events.md"):
            if "one_transaction" in code or "one_async_transaction" in code:
                exec(code.partition("\nwith one_transaction")[0], self.guide)

    def create_pages(self, session):
        for slug in ("first", "first", "second"):
            try:
                session.execute(text("INSERT INTO page VALUES (:slug)"), {"slug": slug})
                session.commit()
            except IntegrityError:
                session.rollback()
        self.box.add(session, Event({}, type="pages.added"), to="pages")

    def count_pages_and_events(self):
        with self.engine.connect() as connection:
            return [connection.scalar(text(f"SELECT COUNT(*) FROM {table}")) for table in ("page", "pillarbox_event")]


@pytest.fixture
def shop(database_url):
    shop = Shop(database_url)
    yield shop
    shop.engine.dispose()


@pytest.mark.parametrize(("fails", "counts"), [(False, [2, 1]), (True, [0, 0])])
def test_the_rows_and_the_event_commit_together(shop, fails, counts):
    with pytest.raises(KeyError) if fails else nullcontext(), shop.guide["one_transaction"]() as session:
        shop.create_pages(session)
        if fails:
            raise KeyError

    assert shop.count_pages_and_events() == counts


def test_listeners_run_before_the_real_commit(shop):
    calls = []
    with shop.guide["one_transaction"]() as session:
        event.listen(session, "after_commit", lambda _: calls.append("listener"))
        session.execute(text("INSERT INTO page VALUES ('first')"))
        after_commit(session, lambda: calls.append("function"))
        session.commit()
        assert calls == ["listener"]

    assert "function" not in calls


def test_a_request_whose_commit_fails_does_not_report_success(shop):
    app, errors = FastAPI(), [ConnectionError]
    db_session = shop.guide["DbSession"]

    @app.post("/")
    def create_pages(session: db_session):
        shop.create_pages(session)

    @event.listens_for(shop.engine, "commit")
    def fail_once(connection):
        if errors:
            connection.invalidate()
            raise errors.pop()

    with TestClient(app, raise_server_exceptions=False) as client:
        assert (client.post("/").status_code, shop.count_pages_and_events()) == (500, [0, 0])
        assert (client.post("/").status_code, shop.count_pages_and_events()) == (200, [2, 1])


@pytest.mark.parametrize("database_name", ["postgres"], indirect=True)
@pytest.mark.parametrize(("fails", "counts"), [(False, [1, 1]), (True, [0, 0])])
def test_the_async_form_commits_the_rows_and_the_event_together(shop, fails, counts):
    async def place_order():
        engine = create_async_engine(shop.engine.url.set(drivername="postgresql+asyncpg"))
        sessions = async_sessionmaker(engine)
        shop.guide.update(async_engine=engine, AsyncSessionLocal=sessions)
        with pytest.raises(KeyError) if fails else nullcontext():
            async with shop.guide["one_async_transaction"]() as session:
                await session.execute(text("INSERT INTO page VALUES ('first')"))
                await session.commit()
                await Pillarbox(sessions, broker="database").add(session, Event({}, type="t"), to="pages")
                if fails:
                    raise KeyError
        await engine.dispose()

    asyncio.run(place_order())

    assert shop.count_pages_and_events() == counts
