"""The mistakes, as people make them. ``wrong`` is all that tells each from its correction."""

from __future__ import annotations

from contextlib import closing, suppress
from dataclasses import replace
from typing import Final
from uuid import uuid4

from sqlalchemy import insert, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session

from pillarbox.consumer import Received
from pillarbox.errors import TransactionTooLargeError
from pillarbox.events.event import Event
from pillarbox.outbox import Outbox
from pillarbox_lab.alarms import Alarm, AlarmRaised, lab_alarm, lab_notification
from pillarbox_lab.clients import open_sender
from pillarbox_lab.mistakes.setup import Counted, Setup
from pillarbox_lab.model import EventId, Row
from pillarbox_lab.processes.child import InjectedError
from pillarbox_lab.strategies.strategy import Shop

PIECE: Final = 500


def ddl(setup: Setup, wrong: bool) -> Counted:
    """A table is made where it is first needed. Every second request fails, and believes that it has rolled back."""
    outbox, create = Outbox(bind=setup.shop), text("CREATE TABLE IF NOT EXISTS lab_today (celsius INTEGER)")
    with setup.shop.begin() as connection:
        connection.execute(create)

    def request(alarm: Alarm) -> None:
        with Session(setup.shop) as session, session.begin():
            session.execute(insert(lab_alarm).values(alarm.row))
            if wrong:
                session.execute(create)  # MySQL commits here, even though the table exists
            outbox.add(session, alarm.event, to=setup.broker.destination)
            setup.fault(alarm)

    setup.serve(request)
    return setup.count(setup.database)


def other_database(setup: Setup, wrong: bool) -> Counted:
    """The outbox has a database of its own. Every second request fails right after the row's commit."""
    outbox, home = Outbox(), setup.database.downstream() if wrong else setup.database

    def request(alarm: Alarm) -> None:
        with Session(setup.shop) as session, Session(setup.elsewhere) as other:
            session.execute(insert(lab_alarm).values(alarm.row))
            outbox.add(other if wrong else session, alarm.event, to=setup.broker.destination)
            session.commit()
            setup.fault(alarm)
            other.commit()

    setup.serve(request)
    return setup.count(home)


def new_ids(setup: Setup, wrong: bool) -> Counted:
    """Whoever sends makes the id. Every second confirmation is thrown away, so the alarm is sent again."""
    sender = setup.enter_context(closing(open_sender(setup.broker.url, setup.broker.destination)))
    shop = Shop(setup.shop, setup.broker.destination, sender)

    def request(alarm: Alarm) -> None:
        with setup.shop.begin() as connection:
            connection.execute(insert(lab_alarm).values(alarm.row))
        for _attempt in range(2):
            with suppress(InjectedError):
                shop.send(replace(alarm, event_id=str(uuid4())) if wrong else alarm)
                setup.fault(alarm)
                return

    setup.serve(request)
    return setup.count(setup.database)


def swallow(setup: Setup, wrong: bool) -> Counted:
    """For every second alarm nobody is on duty at the first attempt, and the database refuses the NULL."""
    outbox = Outbox(bind=setup.shop)

    def request(alarm: Alarm) -> None:
        with Session(setup.shop) as session, session.begin():
            session.execute(insert(lab_alarm).values(alarm.row))
            outbox.add(session, alarm.event, to=setup.broker.destination)

    def handle(event: Received[AlarmRaised], session: Session) -> None:
        on_duty = None if event.id in setup.unlucky else "night shift"
        setup.unlucky.discard(event.id)
        try:
            with session.begin_nested():
                session.execute(insert(lab_notification).values(consumer=on_duty, event_id=event.id))
        except IntegrityError:  # "a duplicate, surely"
            if not wrong:
                raise

    setup.serve(request)
    return setup.count(setup.database, handle)


def huge(setup: Setup, wrong: bool) -> Counted:
    """An import of 1,000 events for each round, with the limits raised; then one alarm. Times are the database's."""
    total, to = 1_000 * len(setup.alarms), setup.broker.destination
    piece = [Event(AlarmRaised("imported", 20), key=str(number)) for number in range(PIECE)]
    refused = _refusal(setup, piece * (total // PIECE if wrong else 1))
    outbox = Outbox(bind=setup.shop, max_events=total)
    setup.start_relay(setup.database)
    added = []
    with Session(setup.shop) as session:
        for _ in range(total // PIECE):
            added += outbox.add_all(session, piece, to)
            if not wrong:
                session.commit()
                setup.drain(setup.database)
        session.commit()
        alarm = outbox.add(session, setup.alarms[0].event, to)
        session.commit()
    setup.drain(setup.database)
    (begun, first_sent), (ended, _), (raised, alarm_sent) = (
        _written_and_sent(setup, str(one.id)) for one in (added[0], added[-1], alarm)
    )
    figures: dict[str, float | str] = {
        "messages": len(setup.broker.records()),
        "the first event waits, s": round(first_sent - begun, 2),
        "the next alarm waits, s": round(alarm_sent - raised, 2),
        "Pillarbox raises": refused,
    }
    return Counted(figures, "nothing sent until the end" if first_sent > ended else "")


def _refusal(setup: Setup, events: list[Event[AlarmRaised]]) -> str:
    """What an outbox with the default limits says to these in one transaction, which is rolled back."""
    with Session(setup.shop) as session:
        try:
            Outbox(bind=setup.shop).add_all(session, events, setup.broker.destination)
        except TransactionTooLargeError as error:
            return f"{error.code}, by default"
    return "nothing"


def _written_and_sent(setup: Setup, event_id: str) -> tuple[float, float]:
    (facts,) = setup.database.facts([EventId(event_id)], ())
    assert isinstance(facts.outbox, Row)
    written, sent = facts.outbox.at, facts.history[-1].at
    assert written is not None
    assert sent is not None
    return written, sent
