"""``deliver_to`` delivers scheduled events and follow-up events in the order that production would."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from sqlalchemy.orm import Session, sessionmaker

from pillarbox import Event, Pillarbox, Received, sqlite_engine
from pillarbox.testing import OutboxRecorder
from services.waiting import wait_until


def in_minutes(minutes: float) -> datetime:
    return datetime.now(UTC) + timedelta(minutes=minutes)


class Shop:
    """Handles the events of one order. `follow_ups` maps a type to the type that its handler adds, and the delay."""

    def __init__(self, box: Pillarbox, sessions: sessionmaker[Session]) -> None:
        self.box = box
        self.sessions = sessions
        self.handled: list[str] = []
        self.follow_ups: dict[str, tuple[str, float | None]] = {}
        self.consumer = box.consumer("billing", sources=["orders"])
        for event_type in ("placed", "paid", "reminded", "expired"):
            self.consumer.on(event_type)(self._handle)

    def commit(self, event_type: str, minutes: float | None = None, **options: Any) -> str:
        with self.sessions.begin() as session:
            return self._add(session, event_type, minutes, **options)

    def _add(self, session: Session, event_type: str, minutes: float | None, **options: Any) -> str:
        event = Event({"id": 1}, type=event_type, aggregate=("order", 1), **options)
        due = None if minutes is None else in_minutes(minutes)
        return self.box.add(session, event, to="orders", available_at=due).id

    def _handle(self, event: Received, session: Session) -> None:
        self.handled.append(event.type)
        if event.type in self.follow_ups:
            self._add(session, *self.follow_ups[event.type])


@pytest.fixture(params=["commits", "rolls back"])
def shop(request: pytest.FixtureRequest, sqlite_url: str) -> Iterator[Shop]:
    engine = sqlite_engine(sqlite_url)
    box = Pillarbox(engine, broker="database")
    box.install()

    if request.param == "commits":
        yield Shop(box, sessionmaker(engine))
    else:
        with engine.connect() as connection:
            connection.begin()
            yield Shop(box, sessionmaker(connection, join_transaction_mode="create_savepoint"))

    engine.dispose()


def test_events_are_delivered_by_due_time(shop: Shop, pillarbox_outbox: OutboxRecorder) -> None:
    shop.commit("expired", minutes=15)
    shop.commit("reminded", minutes=5)
    shop.commit("paid")

    pillarbox_outbox.deliver_to(shop.consumer, at=in_minutes(60))

    assert shop.handled == ["paid", "reminded", "expired"]


def test_events_that_are_due_at_once_keep_their_commit_order(shop: Shop, pillarbox_outbox: OutboxRecorder) -> None:
    shop.commit("placed", occurred_at=in_minutes(5))
    shop.commit("expired", minutes=-15)
    shop.commit("paid", occurred_at=in_minutes(-60))

    pillarbox_outbox.deliver_to(shop.consumer)

    assert shop.handled == ["placed", "expired", "paid"]


def test_a_timer_comes_before_an_event_that_commits_after_it_is_due(
    shop: Shop, pillarbox_outbox: OutboxRecorder
) -> None:
    shop.commit("expired", minutes=0.002)
    due = in_minutes(0.002)
    wait_until(lambda: datetime.now(UTC) > due)
    shop.commit("paid")

    pillarbox_outbox.deliver_to(shop.consumer)

    assert shop.handled == ["expired", "paid"]


def test_follow_up_events_come_before_a_later_timer(shop: Shop, pillarbox_outbox: OutboxRecorder) -> None:
    shop.follow_ups = {"placed": ("reminded", 5), "reminded": ("paid", None)}
    shop.commit("expired", minutes=15)
    shop.commit("placed")

    assert pillarbox_outbox.deliver_to(shop.consumer, at=in_minutes(60)).applied == 4
    assert pillarbox_outbox.deliver_to(shop.consumer, at=in_minutes(60), again=True).duplicates == 4
    assert shop.handled == ["placed", "reminded", "paid", "expired"]


def test_a_timer_that_a_handler_cancels_is_not_delivered(shop: Shop, pillarbox_outbox: OutboxRecorder) -> None:
    timer_id = shop.commit("expired", minutes=15)
    shop.commit("paid")

    @shop.consumer.on("paid")
    def cancel_timer(event: Received, session: Session) -> None:
        assert shop.box.cancel(session, timer_id)

    pillarbox_outbox.deliver_to(shop.consumer, at=in_minutes(60))

    assert shop.handled == ["paid"]


def test_a_timer_that_schedules_itself_again_repeats_in_the_next_call(
    shop: Shop, pillarbox_outbox: OutboxRecorder
) -> None:
    shop.follow_ups = {"reminded": ("reminded", 5)}
    shop.commit("reminded", minutes=5)
    shop.commit("reminded", minutes=6)

    for _ in range(2):
        assert pillarbox_outbox.deliver_to(shop.consumer, at=in_minutes(60)).applied == 2


@pytest.mark.parametrize(
    "follow_ups",
    [{"reminded": ("expired", 1)}, {"reminded": ("placed", None), "placed": ("expired", 1)}],
    ids=["directly", "through another event"],
)
def test_a_timer_that_follows_another_timer_waits_for_the_next_call(
    shop: Shop, pillarbox_outbox: OutboxRecorder, follow_ups: dict[str, tuple[str, float | None]]
) -> None:
    shop.follow_ups = follow_ups
    shop.commit("reminded", minutes=3)

    pillarbox_outbox.deliver_to(shop.consumer, at=in_minutes(3))
    assert shop.handled == [*follow_ups]

    pillarbox_outbox.deliver_to(shop.consumer, at=in_minutes(4))
    assert shop.handled == [*follow_ups, "expired"]


def test_endless_follow_up_events_fail_the_test(
    shop: Shop, pillarbox_outbox: OutboxRecorder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pillarbox.testing.delivery_order.MAX_CHAIN_LENGTH", 5)
    shop.follow_ups = {"paid": ("paid", None)}
    shop.commit("paid")

    with pytest.raises(AssertionError, match=r"chain of more than 5 follow-up events.*'paid'"):
        pillarbox_outbox.deliver_to(shop.consumer)
