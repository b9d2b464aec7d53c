"""Tells the person on call: once, and in a storm by one text for hundreds of alarms.

``python -m examples.alarms.notification``. There are two steps, because a batch is cut differently when it is
delivered again: an idempotency key made from it would change, and the phone would ring twice. So the group is first
committed as an event of its own, and that event's id is the key.
"""

from urllib.request import Request, urlopen

import msgspec
from sqlalchemy.orm import Session

from pillarbox import Consumer, ConsumerSettings, Event, FailurePolicy, Outbox, Received, relay_for

from . import settings
from .events import AlarmChanged, AlarmEscalated, SmsRequested

SPELLED_OUT = 2
"""Alarms that a text names; it only counts the others."""

engine = settings.engine()
outbox = Outbox(bind=engine, table_prefix="sms_", routes={SmsRequested: settings.named("sms")})
grouper = Consumer(
    settings.named("notification"),
    database=engine,
    broker=settings.kafka(),
    sources=[settings.named("alarms"), settings.named("escalations")],
    broker_options=settings.MEMBER,
    settings=ConsumerSettings(batch=500),
)
sender = Consumer(
    settings.named("sender"),
    database=engine,
    broker=settings.kafka(),
    sources=[settings.named("sms")],
    broker_options=settings.MEMBER,
    settings=ConsumerSettings(batch=20),
    failures=FailurePolicy(retry=settings.PATIENT),
)


@grouper.on_batch(AlarmChanged)
def group_alarms(events: list[Received[AlarmChanged]], session: Session) -> None:
    """What arrives together is told together; a lone alarm waits for nothing."""
    _request(session, {one.id: f"device {one.payload.device} {one.payload.state}" for one in events})


@grouper.on_batch(AlarmEscalated)
def group_escalations(events: list[Received[AlarmEscalated]], session: Session) -> None:
    """Escalations get a text of their own."""
    _request(session, {one.id: f"device {one.payload.device} ESCALATED" for one in events})


def _request(session: Session, lines: dict[str, str]) -> None:
    more = f" and {len(lines) - SPELLED_OUT} more" if len(lines) > SPELLED_OUT else ""
    text = ", ".join(list(lines.values())[:SPELLED_OUT]) + more
    outbox.add(session, Event(SmsRequested(text, about=list(lines)), key="on-call"))  # one key: texts stay in order


@sender.on(SmsRequested)
def send(event: Received[SmsRequested]) -> None:
    """No rollback takes a text back. After a crash the call is made again, and the gateway knows its key."""
    headers = {"Idempotency-Key": event.id, "Content-Type": "application/json"}
    urlopen(Request(settings.sms(), msgspec.json.encode(event.payload), headers), timeout=5).close()


def main() -> None:
    """Run until SIGTERM."""
    relay = relay_for(engine, settings.kafka(), settings.RELAY, table_prefix="sms_")
    outbox.wake_on_commit(relay.wake)  # each commit wakes the relay
    with relay.started(), grouper.start(timeout=0):  # both run on threads
        sender.run()


if __name__ == "__main__":
    main()
