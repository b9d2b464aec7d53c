"""One program per common outbox mistake. The `wrong` argument switches between the mistake and its correction.

Each request stores a sample row (an *alarm*) in the application's database, `harness.shop`, and emits one event for it.
"""

from __future__ import annotations

from contextlib import closing, suppress
from dataclasses import replace
from typing import Final
from uuid import uuid4

from sqlalchemy import insert, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session

from pillarbox import Outbox, Received
from pillarbox.events.event import Event
from pillarbox_lab.alarms import Alarm, AlarmRaised, lab_alarm, lab_notification
from pillarbox_lab.clients import open_sender
from pillarbox_lab.mistakes.harness import Harness, Measurements
from pillarbox_lab.model import EventId, Row
from pillarbox_lab.processes.child import InjectedError
from pillarbox_lab.strategies.strategy import Application

CHUNK_SIZE: Final = 500


def run_ddl_in_transaction(harness: Harness, wrong: bool) -> Measurements:
    """Create a table inside the transaction. Every second request fails and should roll back completely."""
    outbox = Outbox(bind=harness.shop)
    create = text("CREATE TABLE IF NOT EXISTS lab_today (celsius INTEGER)")
    with harness.shop.begin() as connection:
        connection.execute(create)

    def request(alarm: Alarm) -> None:
        with Session(harness.shop) as session, session.begin():
            session.execute(insert(lab_alarm).values(alarm.row))
            if wrong:
                session.execute(create)  # MySQL commits implicitly here, even though the table exists.
            outbox.add(session, alarm.event, to=harness.broker.destination)
            harness.inject_fault(alarm)

    harness.serve(request)
    return harness.deliver_and_measure(harness.database)


def use_other_database(harness: Harness, wrong: bool) -> Measurements:
    """Keep the outbox in a separate database. Every second request fails right after it commits its row."""
    outbox = Outbox()
    # The mistake uses the consumers' database as the separate database.
    outbox_database = harness.database.install_consumer_outbox() if wrong else harness.database

    def request(alarm: Alarm) -> None:
        with Session(harness.shop) as session, Session(harness.consumer_engine) as other:
            session.execute(insert(lab_alarm).values(alarm.row))
            outbox.add(other if wrong else session, alarm.event, to=harness.broker.destination)
            session.commit()
            harness.inject_fault(alarm)
            other.commit()

    harness.serve(request)
    return harness.deliver_and_measure(outbox_database)


def send_with_new_ids(harness: Harness, wrong: bool) -> Measurements:
    """Generate a new event ID for each send. Every second alarm is sent again because its acknowledgment is lost."""
    sender = harness.enter_context(closing(open_sender(harness.broker.url, harness.broker.destination)))
    app = Application(harness.shop, harness.broker.destination, sender)

    def request(alarm: Alarm) -> None:
        with harness.shop.begin() as connection:
            connection.execute(insert(lab_alarm).values(alarm.row))

        for _attempt in range(2):
            with suppress(InjectedError):
                app.send(replace(alarm, event_id=str(uuid4())) if wrong else alarm)
                harness.inject_fault(alarm)
                return

    harness.serve(request)
    return harness.deliver_and_measure(harness.database)


def swallow_errors(harness: Harness, wrong: bool) -> Measurements:
    """Treat every ``IntegrityError`` as a duplicate. Every second notification initially violates NOT NULL."""
    outbox = Outbox(bind=harness.shop)

    def request(alarm: Alarm) -> None:
        with Session(harness.shop) as session, session.begin():
            session.execute(insert(lab_alarm).values(alarm.row))
            outbox.add(session, alarm.event, to=harness.broker.destination)

    def handle(event: Received[AlarmRaised], session: Session) -> None:
        recipient = None if event.id in harness.pending_faults else "night shift"  # None violates NOT NULL.
        harness.pending_faults.discard(event.id)
        try:
            with session.begin_nested():
                session.execute(insert(lab_notification).values(consumer=recipient, event_id=event.id))
        except IntegrityError:  # The mistake is to assume that this must be a duplicate.
            if not wrong:
                raise

    harness.serve(request)
    return harness.deliver_and_measure(harness.database, handle)


def add_huge_transaction(harness: Harness, wrong: bool) -> Measurements:
    """Add many events in one transaction, and then add one alarm in a second transaction.

    The program adds 1,000 events for each alarm in the harness.
    The correction commits each chunk and waits until it is published. Delays are measured with the database's clock.
    """
    total = 1_000 * len(harness.alarms)
    to = harness.broker.destination
    chunk = [Event(AlarmRaised("imported", 20), key=str(number)) for number in range(CHUNK_SIZE)]
    outbox = Outbox(bind=harness.shop)
    harness.start_relay(harness.database)
    added = []
    with Session(harness.shop) as session:
        for _ in range(total // CHUNK_SIZE):
            added += outbox.add_all(session, chunk, to)
            if not wrong:
                session.commit()
                harness.drain(harness.database)
        session.commit()
        alarm = outbox.add(session, harness.alarms[0].event, to)
        session.commit()

    harness.drain(harness.database)
    (first_added, first_sent), (last_added, _), (alarm_added, alarm_sent) = (
        _added_and_sent_at(harness, queued.id) for queued in (added[0], added[-1], alarm)
    )
    figures: dict[str, float | str] = {
        "messages": len(harness.broker.records()),
        "delay of the first event (s)": round(first_sent - first_added, 2),
        "delay of the next alarm (s)": round(alarm_sent - alarm_added, 2),
    }
    return Measurements(figures, "nothing sent until the end" if first_sent > last_added else "")


def _added_and_sent_at(harness: Harness, event_id: str) -> tuple[float, float]:
    (facts,) = harness.database.facts([EventId(event_id)], ())
    assert isinstance(facts.outbox, Row)
    written = facts.outbox.at
    sent = facts.history[-1].at
    assert written is not None
    assert sent is not None
    return written, sent
