"""The session that a handler gets: of the application's own class, and for functions that commit by themselves."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from sqlalchemy import Engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from pillarbox import Received
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness, Thing, write_effect
from tests.conformance.shared_database import shared_database
from tests.conformance.test_consumer_in_memory import InMemory


@pytest.fixture(scope="module", params=["sqlite", "postgres", "mysql"])
def direct(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, request.param, tmp_path_factory) as engine:
        yield engine


class OwnSession(Session):
    def note(self, event_id: str) -> None:
        write_effect(self, event_id)


class OwnAsyncSession(AsyncSession):
    sync_session_class = OwnSession


def application_function(session: Session, event_id: str, then: Exception | None = None) -> None:
    """One that was written for requests: it commits, and goes on."""
    write_effect(session, event_id, "first")
    session.commit()
    write_effect(session, event_id, "undone")
    session.rollback()
    write_effect(session, event_id, "second")
    session.commit()
    if then is not None:
        raise then


def test_a_handler_gets_a_session_of_the_class_that_it_names(direct: Engine) -> None:
    harness = ConsumerHarness(InMemory(), direct)
    consumer = harness.consumer()

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: OwnSession) -> None:
        session.note(event.id)

    @consumer.on("thing.happened")
    def beside(event: Received[Thing], session: Session) -> None:
        assert isinstance(session, OwnSession)

    harness.send(harness.message())
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.acknowledged == 1)
    assert (consumer.stats.applied, len(harness.effects()), harness.inbox_count(consumer)) == (1, 1, 1)


@pytest.mark.parametrize("direct", ["postgres"], indirect=True)
def test_an_async_handler_does_too(direct: Engine) -> None:
    harness = ConsumerHarness(InMemory(), direct)
    consumer = harness.consumer(database=create_async_engine(direct.url))

    @consumer.on("thing.happened")
    async def handle(event: Received[Thing], session: OwnAsyncSession) -> None:
        await session.run_sync(lambda sync: sync.note(event.id))  # type: ignore[attr-defined]

    harness.send(harness.message())
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.acknowledged == 1)
    assert (consumer.stats.applied, len(harness.effects())) == (1, 1)


@pytest.mark.parametrize("fails", [False, True], ids=["succeeds", "fails"])
def test_a_function_that_commits_by_itself_works_in_a_savepoint_and_leaves_the_last_word_to_the_consumer(
    direct: Engine, fails: bool
) -> None:
    harness = ConsumerHarness(InMemory(), direct)
    consumer = harness.consumer()

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        with Session(session.connection(), join_transaction_mode="create_savepoint") as own:
            application_function(own, event.id, ValueError("after its commits") if fails else None)

    harness.send(harness.message())
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.acknowledged == 1)
    assert harness.notes() == ([] if fails else ["first", "second"])
    assert (consumer.stats.applied, consumer.stats.dead) == ((0, 1) if fails else (1, 0))
