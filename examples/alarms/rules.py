"""The rule engine: a second alarm of one device within a minute escalates, through an outbox of its own.

``python -m examples.alarms.rules``. Without the inbox, an alarm delivered twice would be its own second alarm.
"""

from uuid import UUID, uuid5

from sqlalchemy import func, insert, select
from sqlalchemy.orm import Session

from pillarbox import Consumer, ConsumerSettings, Event, Outbox, Received, relay_for

from . import settings
from .events import AlarmChanged, AlarmEscalated
from .tables import decisions

WINDOW_SECONDS = 60

engine = settings.engine()
outbox = Outbox(bind=engine, table_prefix="rules_", routes={AlarmEscalated: settings.named("escalations")})
consumer = Consumer(
    settings.named("rules"),
    database=engine,
    broker=settings.kafka(),
    sources=[settings.named("alarms")],
    broker_options=settings.MEMBER,
    settings=ConsumerSettings(batch=500),
)


@consumer.on_batch(AlarmChanged)
def escalate(events: list[Received[AlarmChanged]], session: Session) -> None:
    """Inbox marks, decisions and escalations commit together. The alarms' times count, so a backlog changes nothing."""
    raised = {one.id: one.payload for one in events if one.payload.state == "raised"}
    if not raised:
        return
    last = _last_raised(session, {alarm.device for alarm in raised.values()})
    rows, escalations = [], []
    for key, alarm in raised.items():
        again = alarm.at - last.get(alarm.device, 0) <= WINDOW_SECONDS
        last[alarm.device] = alarm.at
        rows.append({"alarm": key, "device": alarm.device, "at": alarm.at, "escalated": again})
        if again:
            derived = uuid5(UUID(key), "escalated")
            escalations.append(Event(AlarmEscalated(alarm.device), id=derived, aggregate=("device", alarm.device)))
    session.execute(insert(decisions), rows)
    if escalations:
        outbox.add_all(session, escalations)


def _last_raised(session: Session, devices: set[int]) -> dict[int, float]:
    query = select(decisions.c.device, func.max(decisions.c.at)).where(decisions.c.device.in_(devices))
    return {device: float(at) for device, at in session.execute(query.group_by(decisions.c.device))}


def main() -> None:
    """Run until SIGTERM."""
    with relay_for(engine, settings.kafka(), settings.RELAY, table_prefix="rules_").started() as relay:
        outbox.wake_on_commit(relay.wake)  # each commit wakes the relay
        consumer.run()


if __name__ == "__main__":
    main()
