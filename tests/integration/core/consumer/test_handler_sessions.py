"""The session that a handler receives: custom session classes, and application code that calls `commit()`."""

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
def database(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, request.param, tmp_path_factory) as engine:
        yield engine


class CustomSession(Session):
    def record_effect(self, event_id: str) -> None:
        write_effect(self, event_id)


class CustomAsyncSession(AsyncSession):
    sync_session_class = CustomSession


def application_function(session: Session, event_id: str, error: Exception | None = None) -> None:
    """Commit and roll back several times, like code that was written for a web request."""
    write_effect(session, event_id, "first")
    session.commit()
    write_effect(session, event_id, "undone")
    session.rollback()
    write_effect(session, event_id, "second")
    session.commit()
    if error is not None:
        raise error


def test_handler_receives_the_session_class_of_its_annotation(database: Engine) -> None:
    harness = ConsumerHarness(InMemory(), database)
    consumer = harness.consumer()

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: CustomSession) -> None:
        session.record_effect(event.id)

    @consumer.on("thing.happened")
    def second_handler(event: Received[Thing], session: Session) -> None:
        assert isinstance(session, CustomSession)

    harness.send(harness.message())
    with consumer.start() as running:
        harness.wait_until_finished(running, consumer, 1)
    assert (consumer.stats.applied, len(harness.effects()), harness.inbox_count(consumer)) == (1, 1, 1)


@pytest.mark.parametrize("database", ["postgres"], indirect=True)
def test_async_handler_receives_the_session_class_of_its_annotation(database: Engine) -> None:
    harness = ConsumerHarness(InMemory(), database)
    consumer = harness.consumer(database=create_async_engine(database.url))

    @consumer.on("thing.happened")
    async def handle(event: Received[Thing], session: CustomAsyncSession) -> None:
        await session.run_sync(lambda sync: sync.record_effect(event.id))  # type: ignore[attr-defined]

    harness.send(harness.message())
    with consumer.start() as running:
        harness.wait_until_finished(running, consumer, 1)
    assert (consumer.stats.applied, len(harness.effects())) == (1, 1)


@pytest.mark.parametrize("fails", [False, True], ids=["succeeds", "fails"])
def test_commits_inside_a_savepoint_session_take_effect_only_if_the_handler_succeeds(
    database: Engine, fails: bool
) -> None:
    harness = ConsumerHarness(InMemory(), database)
    consumer = harness.consumer()

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        with Session(session.connection(), join_transaction_mode="create_savepoint") as nested:
            application_function(nested, event.id, ValueError("after its commits") if fails else None)

    harness.send(harness.message())
    with consumer.start() as running:
        harness.wait_until_finished(running, consumer, 1)
    assert harness.notes() == ([] if fails else ["first", "second"])
    assert (consumer.stats.applied, consumer.stats.dead) == ((0, 1) if fails else (1, 0))
