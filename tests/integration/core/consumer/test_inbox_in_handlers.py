"""A handler must not write the inbox record that a consumer writes for the same event."""

from collections.abc import Callable
from typing import Any

import pytest
from sqlalchemy import Engine
from sqlalchemy.orm import Session

from pillarbox import AsyncInbox, FailedEvent, Inbox, Received
from pillarbox.core.inbox.once import OnceHandler
from pillarbox_lab.conformance.consumer_harness import Thing, write_effect
from services.access import unique
from tests.support.consumer import any_driver
from tests.support.consumer.any_driver import Service

driver, database, service = any_driver.driver, any_driver.database, any_driver.service

on_sync_drivers = pytest.mark.parametrize("driver", ["postgres+psycopg", "mysql+pymysql"], indirect=True)
on_async_drivers = pytest.mark.parametrize("driver", ["postgres+asyncpg", "mysql+asyncmy"], indirect=True)
on_main_drivers = pytest.mark.parametrize(
    "driver", ["postgres+psycopg", "postgres+asyncpg", "mysql+pymysql", "mysql+asyncmy"], indirect=True
)

NO_RETRY: dict[str, Any] = {"on_error": {Exception: "dead_letter"}}


def record_as_decorator(inbox: Inbox, session: Session, event_id: str) -> None:
    with OnceHandler(inbox, lambda: None).transaction(session, [event_id]):
        pass


WAYS_TO_RECORD: dict[str, Callable[[Inbox, Session, str], object]] = {
    "once": Inbox.once,
    "once_each": lambda inbox, session, event_id: inbox.once_each(session, ["another", event_id]),
    "decorator": record_as_decorator,
}


@pytest.mark.matrix("once")
@on_sync_drivers
@pytest.mark.parametrize("way", WAYS_TO_RECORD)
def test_handler_cannot_mark_its_event_as_applied_before_the_next_handler(
    service: Service, database: Engine, way: str
) -> None:
    consumer = service.harness.consumer()

    @consumer.on("thing.happened")
    def record(event: Received[Thing]) -> None:
        with Session(database) as session:
            WAYS_TO_RECORD[way](Inbox(consumer.name), session, event.id)
            session.commit()

    @consumer.on("thing.happened")
    def fail(event: Received[Thing]) -> None:
        raise TimeoutError

    (dead,) = service.harness.dead_letters(service.consume(consumer))
    assert "PB-063" in dead.error
    assert service.harness.inbox_count(consumer) == 0


@on_async_drivers
def test_async_handler_without_a_transaction_cannot_record_its_event(service: Service) -> None:
    consumer = service.harness.consumer(database=service.sessions, **NO_RETRY)

    @consumer.on("thing.happened")
    async def record(event: Received[Thing]) -> None:
        async with service.sessions.begin() as session:
            await AsyncInbox(consumer.name).once(session, event.id)

    (dead,) = service.harness.dead_letters(service.consume(consumer))
    assert "PB-063" in dead.error


@on_main_drivers
@pytest.mark.parametrize("batched", [False, True], ids=["single", "batch"])
def test_handler_cannot_make_another_consumer_skip_its_event(service: Service, batched: bool) -> None:
    other = service.harness.consumer()
    inbox = Inbox(other.name)
    consumer = service.consumer(lambda session, event: inbox.once(session, event.id), batched=batched, **NO_RETRY)
    dead_letters = service.harness.dead_letters(service.consume(consumer, 2))
    assert ["PB-063" in dead.error for dead in dead_letters] == [True, True]
    assert service.harness.inbox_count(other) == 0


@on_sync_drivers
def test_dead_letter_callback_cannot_make_a_replay_skip_its_event(service: Service) -> None:
    consumer = service.consumer(lambda _session, _event: 1 / 0, **NO_RETRY)

    @consumer.on_dead_letter
    def record(event: FailedEvent, session: Session) -> None:
        Inbox(consumer.name).once(session, event.id)

    assert len(service.harness.dead_letters(service.consume(consumer))) == 1
    assert service.harness.inbox_count(consumer) == 0


@on_main_drivers
def test_other_ids_and_other_names_are_recorded(service: Service, database: Engine) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        own, other = Inbox(consumer.name), Inbox(unique("audit"))
        are_new = own.once(session, "another"), own.once_by_key(session, event.id), other.once(session, event.id)
        write_effect(session, event.id, str(all(are_new)))

    consumer = service.consumer(work)
    service.consume(consumer)
    assert service.harness.notes() == ["True"]
    with Session(database) as session:  # Outside a handler, nothing is reserved.
        assert not Inbox(consumer.name).once(session, service.harness.effects()[0])
