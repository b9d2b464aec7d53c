"""Consumer strategies C3 to C5, which publish an output event for each input event.

C3 and C4 use a Kafka transaction. C5 uses an inbox and an outbox. `reach` marks a named step (a *point*) at which the
lab can inject a fault. Each strategy's `plans` gives the fault and the expected outcome for two failure scenarios. In
W4, the consumer is killed. In W4r, it is suspended while a second consumer handles the same event.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from sqlalchemy import insert
from sqlalchemy.orm import Session

from pillarbox import Outbox, Received
from pillarbox.events.destination import Destination
from pillarbox.events.event import Event
from pillarbox.support.faultpoints import reach
from pillarbox.support.text.i18n import gettext
from pillarbox_lab.alarms import CLIENT_TIMEOUT, AlarmRaised, create_plain_engine, lab_notification
from pillarbox_lab.consumers.applying import insert_notification
from pillarbox_lab.consumers.strategy import ConsumerConfig, ConsumerStrategy
from pillarbox_lab.model import FaultResult, Freeze, Kill
from pillarbox_lab.plans import planned
from pillarbox_lab.processes.child import LabConnection, event_context, set_current_event

CAUSE_HEADER: Final = "cause"
"""The header of an output event that holds the ID of its input event."""

SMS_POINT: Final = "gateway.called"
"""Reaching this point simulates sending an SMS, which a rollback cannot undo. The lab counts one SMS per visit."""


def _forward_in_kafka_transaction(config: ConsumerConfig, lab: LabConnection, *, side_effects: bool) -> None:
    """Commit the output and the offsets in one Kafka transaction. Other side effects are not part of it."""
    from pillarbox.brokers.kafka.reader import text_headers
    from pillarbox_lab.clients.kafka import open_transactional_clients

    engine = create_plain_engine(config.database)
    output = Destination(*config.output).name
    with open_transactional_clients(config.broker, config.name, config.source, config.options["config"]) as (
        consumer,
        producer,
    ):
        while lab.keep_running:
            if not (messages := consumer.consume(config.limit, 1.0)):
                continue

            while len(messages) < config.limit and (more := consumer.consume(config.limit - len(messages), 1.0)):
                messages += more  # Fill the batch so that one fault affects as many messages as possible.

            producer.begin_transaction()
            for message in messages:
                if message.error():
                    raise RuntimeError(message.error())

                event_id = text_headers(message)["id"]
                with event_context(event_id):
                    producer.produce(output, message.value(), message.key(), headers={CAUSE_HEADER: event_id})
                    producer.flush(CLIENT_TIMEOUT)
                    if side_effects:
                        insert_notification(engine, config.name, event_id)
                        reach(SMS_POINT)
                    reach("c3.produced")

            offsets = consumer.position(consumer.assignment())
            producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata(), CLIENT_TIMEOUT)
            producer.commit_transaction(CLIENT_TIMEOUT)
            reach("c3.committed")


def _forward_with_inbox_and_outbox(config: ConsumerConfig, lab: LabConnection) -> None:
    """Write the inbox record, the notification and the output event in one transaction. A relay publishes later."""
    consumer = config.create_inbox_consumer()
    outbox = Outbox()

    @consumer.on(AlarmRaised)
    def forward(event: Received[AlarmRaised], session: Session) -> None:
        set_current_event(event.id)
        session.execute(insert(lab_notification).values(consumer=config.name, event_id=event.id))
        outbox.add(
            session, Event(event.payload, key=event.key, headers={CAUSE_HEADER: event.id}), Destination(*config.output)
        )

    lab.on_stop_request(consumer.stop)
    consumer.run()


_WHY_APPLIED_TWICE: Final = gettext(
    "Kafka aborts the output but cannot undo the row or the SMS, so the next consumer repeats them."
)
_WHY_APPLIED_ONCE: Final = gettext(
    "The inbox record, row and output commit together, so a second delivery adds nothing."
)

FORWARDING_STRATEGIES: Final = (
    ConsumerStrategy(
        id="C3",
        name=gettext("Kafka transaction, to a topic"),
        summary=gettext("Begin, produce the output, commit it together with the offsets."),
        run=partial(_forward_in_kafka_transaction, side_effects=False),
        effects=("output",),
        required_broker="kafka",
        plans={
            "W4": planned(
                Kill("c3.produced"),
                why=gettext("The killed consumer's output is aborted, and its successor commits output and offsets."),
            ),
            "W4r": planned(
                Freeze("c3.produced"),
                why=gettext("The second consumer fences the first, whose transaction can no longer commit."),
            ),
        },
    ),
    ConsumerStrategy(
        id="C4",
        name=gettext("Kafka transaction, with row and SMS"),
        summary=gettext(
            "Begin, produce the output, INSERT and COMMIT the notification, send an SMS, commit with the offsets."
        ),
        run=partial(_forward_in_kafka_transaction, side_effects=True),
        effects=("row", "output", "sms"),
        required_broker="kafka",
        plans={
            "W4": planned(Kill("c3.produced"), FaultResult.APPLIED_TWICE, why=_WHY_APPLIED_TWICE),
            "W4r": planned(Freeze("c3.produced"), FaultResult.APPLIED_TWICE, why=_WHY_APPLIED_TWICE),
        },
    ),
    ConsumerStrategy(
        id="C5",
        name=gettext("inbox and outbox"),
        summary=gettext(
            "INSERT the inbox record, notification and output, COMMIT, acknowledge; a relay sends the output."
        ),
        run=_forward_with_inbox_and_outbox,
        effects=("row", "output"),
        uses_inbox=True,
        plans={
            "W4": planned(Kill("consumer.after-commit"), why=_WHY_APPLIED_ONCE),
            "W4r": planned(Freeze("consumer.after-handler"), why=_WHY_APPLIED_ONCE),
        },
    ),
)
