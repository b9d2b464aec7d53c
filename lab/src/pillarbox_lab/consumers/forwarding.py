"""C3 to C5: consumers that answer each event with one of their own, in a Kafka transaction or by inbox and outbox."""

from __future__ import annotations

from functools import partial
from typing import Final

from sqlalchemy import insert
from sqlalchemy.orm import Session

from pillarbox.consumer import Received
from pillarbox.events.destination import Destination
from pillarbox.events.event import Event
from pillarbox.faultpoints import reach
from pillarbox.outbox import Outbox
from pillarbox_lab.alarms import SECONDS, AlarmRaised, lab_notification, plain_engine
from pillarbox_lab.consumers.applying import notify
from pillarbox_lab.consumers.way import Consuming, Way
from pillarbox_lab.model import Freeze, Kill, Outcome
from pillarbox_lab.plans import planned
from pillarbox_lab.processes.child import LabConnection, event_context, set_current_event

CAUSE: Final = "cause"
"""The header by which an output names the event that it answers."""

SMS: Final = "gateway.called"
"""The lab plays the SMS gateway: it counts this point, which no transaction takes back."""


def _in_kafka_transaction(what: Consuming, lab: LabConnection, *, side_effects: bool) -> None:
    """Output and offsets commit together. Nothing else between begin and commit is part of it."""
    from pillarbox.brokers.kafka.reader import text_headers
    from pillarbox_lab.clients.kafka import processor

    engine, output = plain_engine(what.database), Destination(*what.output).name
    with processor(what.broker, what.name, what.source, what.options["config"]) as (consumer, producer):
        while lab.keep_running:
            if not (messages := consumer.consume(what.limit, 1.0)):
                continue
            while len(messages) < what.limit and (more := consumer.consume(what.limit - len(messages), 1.0)):
                messages += more  # a fault is to meet them together
            producer.begin_transaction()
            for message in messages:
                if message.error():
                    raise RuntimeError(message.error())
                with event_context(event_id := text_headers(message)["id"]):
                    producer.produce(output, message.value(), message.key(), headers={CAUSE: event_id})
                    producer.flush(SECONDS)
                    if side_effects:
                        notify(engine, what.name, event_id)
                        reach(SMS)
                    reach("c3.produced")
            offsets = consumer.position(consumer.assignment())
            producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata(), SECONDS)
            producer.commit_transaction(SECONDS)
            reach("c3.committed")


def _with_inbox_and_outbox(what: Consuming, lab: LabConnection) -> None:
    """Mark, row and output are one transaction of the database; a relay sends the output."""
    consumer, outbox = what.with_inbox(), Outbox()

    @consumer.on(AlarmRaised)
    def forward(event: Received[AlarmRaised], session: Session) -> None:
        set_current_event(event.id)
        session.execute(insert(lab_notification).values(consumer=what.name, event_id=event.id))
        outbox.add(session, Event(event.payload, key=event.key, headers={CAUSE: event.id}), Destination(*what.output))

    lab.on_stop_request(consumer.stop)
    consumer.run()


_OUTSIDE: Final = "Kafka takes back its own output, but neither the row nor the SMS; the next one does them again."
_ONE_TRANSACTION: Final = "Mark, row and output commit together, so the second delivery adds none of them."

FORWARDING: Final = (
    Way(
        id="C3",
        name="Kafka transaction, to a topic",
        summary="Begin, produce the output, commit it together with the offsets.",
        run=partial(_in_kafka_transaction, side_effects=False),
        effects=("output",),
        needs="kafka",
        plans={
            "W4": planned(
                Kill("c3.produced"), why="The dead one's output is aborted; the next one's commits with the offsets."
            ),
            "W4r": planned(
                Freeze("c3.produced"), why="The second one fences the first, whose transaction can no longer commit."
            ),
        },
    ),
    Way(
        id="C4",
        name="Kafka transaction, with row and SMS",
        summary="Begin, produce the output, INSERT and COMMIT the notification, send an SMS, commit with the offsets.",
        run=partial(_in_kafka_transaction, side_effects=True),
        effects=("row", "output", "sms"),
        needs="kafka",
        plans={
            "W4": planned(Kill("c3.produced"), Outcome.APPLIED_TWICE, why=_OUTSIDE),
            "W4r": planned(Freeze("c3.produced"), Outcome.APPLIED_TWICE, why=_OUTSIDE),
        },
    ),
    Way(
        id="C5",
        name="inbox and outbox",
        summary="INSERT the mark, the notification and the output, COMMIT, acknowledge; a relay sends the output.",
        run=_with_inbox_and_outbox,
        effects=("row", "output"),
        inbox=True,
        plans={
            "W4": planned(Kill("consumer.after-commit"), why=_ONE_TRANSACTION),
            "W4r": planned(Freeze("consumer.after-handler"), why=_ONE_TRANSACTION),
        },
    ),
)
