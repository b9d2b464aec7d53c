"""Consumer strategies C0, C1, C2 and CA, which insert a row for each event.

C0, C1 and CA use the loop that most services have: fetch, handle, acknowledge. CA acknowledges before it handles.
C2 uses Pillarbox's consumer, which writes the inbox record and the row in one transaction.

`reach` marks a named step (a *fault point*) at which the lab can inject a fault. `plans` gives the fault and expected
outcome of two tests: W4 kills the consumer, and W4r suspends it while a second consumer handles the same event.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final

from sqlalchemy import Engine, exists, insert, select
from sqlalchemy.orm import Session

from pillarbox import Received
from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.support.faultpoints import reach
from pillarbox.support.text.i18n import gettext
from pillarbox_lab.alarms import AlarmRaised, create_plain_engine, lab_notification
from pillarbox_lab.brokers import make_source
from pillarbox_lab.consumers.strategy import ConsumerConfig, ConsumerStrategy
from pillarbox_lab.model import FaultResult, Freeze, Impossible, Kill
from pillarbox_lab.plans import planned
from pillarbox_lab.processes.child import LabConnection, event_context, set_current_event

Handler = Callable[[Engine, str, str], None]
"""Applies one event. The arguments are the consumer's engine, the consumer's name and the event ID."""


def insert_notification(engine: Engine, consumer: str, event_id: str) -> None:
    """Insert a notification without checking for duplicates."""
    with Session(engine) as session, session.begin():
        session.execute(insert(lab_notification).values(consumer=consumer, event_id=event_id))


def _insert_notification_if_missing(engine: Engine, consumer: str, event_id: str) -> None:
    """Insert a notification unless it exists. Two concurrent transactions can both pass this check."""
    matches_event = (lab_notification.c.consumer == consumer) & (lab_notification.c.event_id == event_id)
    with Session(engine) as session, session.begin():
        if session.scalar(select(exists().where(matches_event))):
            return
        reach("c1.looked")
        session.execute(insert(lab_notification).values(consumer=consumer, event_id=event_id))


def _consume(
    config: ConsumerConfig, lab: LabConnection, *, prefix: str, handle: Handler, auto_ack: bool = False
) -> None:
    """Handle messages and then acknowledge them, so that a crash in between causes a redelivery.

    With ``auto_ack``, messages are acknowledged before they are handled. Fault point names start with `prefix`.
    """
    engine = create_plain_engine(config.database, connections=config.workers)
    source = None

    def process_delivery(delivery: IncomingMessage) -> None:
        with event_context(delivery.headers["id"]):
            if not auto_ack:
                reach(f"{prefix}.received")
            handle(engine, config.name, delivery.headers["id"])
            reach(f"{prefix}.committed")

    with ThreadPoolExecutor(config.workers) as pool:
        while lab.keep_running:
            if source is None:
                source = make_source(config.broker_or_reader, config.name, [config.source], config.options)
                source.open()

            deliveries = source.poll(0.1, config.limit)
            # Collect all pending messages so that one fault affects them all.
            # A Kafka fetch can take 0.5 s, so each poll waits slightly longer than that.
            while deliveries and (more := source.poll(0.6, config.limit - len(deliveries))):
                deliveries += more
            if auto_ack and deliveries:
                source.acknowledge(deliveries)
                source.close()  # Closing waits until the broker has received the acknowledgment.
                source = None
                for delivery in deliveries:
                    with event_context(delivery.headers["id"]):
                        reach(f"{prefix}.acknowledged")

            list(pool.map(process_delivery, deliveries))
            if deliveries and source is not None:  # With auto_ack, the source was closed above.
                source.acknowledge(deliveries)
                reach(f"{prefix}.acknowledged")

    if source is not None:
        source.close()
    engine.dispose()


def _consume_with_inbox(config: ConsumerConfig, lab: LabConnection) -> None:
    """Run Pillarbox's consumer as an application would. On a stop request, it finishes the events in flight."""
    consumer = config.create_inbox_consumer()

    @consumer.on(AlarmRaised)
    def apply(event: Received[AlarmRaised], session: Session) -> None:
        set_current_event(event.id)
        session.execute(insert(lab_notification).values(consumer=config.name, event_id=event.id))

    lab.on_stop_request(consumer.stop)
    consumer.run()


_FREEZE_BEFORE_COMMIT: Final = Freeze("consumer.after-handler")

APPLYING_STRATEGIES: Final = (
    ConsumerStrategy(
        id="C0",
        name=gettext("no idempotency"),
        summary=gettext("INSERT the notification, COMMIT, acknowledge."),
        run=partial(_consume, prefix="c0", handle=insert_notification),
        plans={
            "W4": planned(
                Kill("c0.committed"),
                FaultResult.APPLIED_TWICE,
                why=gettext("The event was applied but not acknowledged, so it is delivered and applied again."),
            ),
            "W4r": planned(
                Freeze("c0.received"),
                FaultResult.APPLIED_TWICE,
                why=gettext("Both deliveries are applied, because the consumer does not check for duplicates."),
            ),
        },
    ),
    ConsumerStrategy(
        id="C1",
        name=gettext("SELECT exists() first"),
        summary=gettext("Check whether the notification exists; if not, INSERT it, COMMIT, acknowledge."),
        run=partial(_consume, prefix="c1", handle=_insert_notification_if_missing),
        plans={
            "W4": planned(
                Kill("c1.committed"),
                why=gettext("The event is delivered again, and the check finds the committed notification."),
            ),
            "W4r": planned(
                Freeze("c1.looked"),
                FaultResult.APPLIED_TWICE,
                why=gettext("Both consumers check before either has committed, so both insert the notification."),
            ),
        },
    ),
    ConsumerStrategy(
        id="C2",
        name=gettext("inbox"),
        summary=gettext("INSERT the inbox record and the notification, COMMIT, acknowledge."),
        run=_consume_with_inbox,
        uses_inbox=True,
        plans={
            "W4": planned(
                Kill("consumer.after-commit"),
                why=gettext("The event is delivered again, but skipped because its inbox record is committed."),
            ),
            "W4r": planned(
                _FREEZE_BEFORE_COMMIT,
                why=gettext("The second inbox INSERT waits for the first transaction, then finds a duplicate key."),
            ),
            "W4r on sqlite": planned(
                _FREEZE_BEFORE_COMMIT,
                why=gettext("SQLite allows one writer, so the second consumer waits and then finds the inbox record."),
            ),
        },
    ),
    ConsumerStrategy(
        id="CA",
        name=gettext("acknowledge before handling"),
        summary=gettext("Acknowledge on delivery, then INSERT the notification and COMMIT."),
        run=partial(_consume, prefix="ca", handle=insert_notification, auto_ack=True),
        plans={
            "W4": planned(
                Kill("ca.acknowledged"),
                FaultResult.NOT_APPLIED,
                why=gettext("The event was acknowledged but never applied, and the broker will not deliver it again."),
            ),
            "W4r": Impossible(gettext("A message acknowledged on delivery never reaches a second consumer.")),
        },
    ),
)
