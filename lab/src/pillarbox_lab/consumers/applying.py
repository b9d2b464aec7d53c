"""C0 to C2 and CA: consumers whose effect is a row.

C0, C1 and CA are the loop that most services have: fetch, handle, acknowledge, in the one order or the other. C2 is the
product's consumer, whose mark and effect are one transaction.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final

from sqlalchemy import Engine, exists, insert, select
from sqlalchemy.orm import Session

from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.brokers.registry import make_source
from pillarbox.consumer import Received
from pillarbox.faultpoints import reach
from pillarbox_lab.alarms import AlarmRaised, lab_notification, plain_engine
from pillarbox_lab.consumers.way import Consuming, Way
from pillarbox_lab.model import Freeze, Impossible, Kill, Outcome
from pillarbox_lab.plans import planned
from pillarbox_lab.processes.child import LabConnection, event_context, set_current_event

Handle = Callable[[Engine, str, str], None]
"""Applies one event: the consumers' database, the consumer's name, the event's id."""


def notify(engine: Engine, consumer: str, event_id: str) -> None:
    """What is delivered is done."""
    with Session(engine) as session, session.begin():
        session.execute(insert(lab_notification).values(consumer=consumer, event_id=event_id))


def _notify_once(engine: Engine, consumer: str, event_id: str) -> None:
    """Unless it was done: between the look and the commit nobody else can see that it is being done."""
    there = (lab_notification.c.consumer == consumer) & (lab_notification.c.event_id == event_id)
    with Session(engine) as session, session.begin():
        if session.scalar(select(exists().where(there))):
            return
        reach("c1.looked")
        session.execute(insert(lab_notification).values(consumer=consumer, event_id=event_id))


def _consume(what: Consuming, lab: LabConnection, *, way: str, handle: Handle, automatic: bool = False) -> None:
    """Handle, then acknowledge: whatever dies in between comes again. ``automatic``: acknowledged as it is delivered.

    ``way`` begins the names of the points.
    """
    engine = plain_engine(what.database, connections=what.workers)
    source = None

    def work(delivery: IncomingMessage) -> None:
        with event_context(delivery.headers["id"]):
            if not automatic:
                reach(f"{way}.received")
            handle(engine, what.name, delivery.headers["id"])
            reach(f"{way}.committed")

    with ThreadPoolExecutor(what.workers) as pool:
        while lab.keep_running:
            if source is None:
                source = make_source(what.reads_from, what.name, [what.source], what.options)
                source.open()
            deliveries = source.poll(0.1, what.limit)
            # With all that are on their way: a fault is to meet them together. A Kafka broker lets a fetch wait 0.5 s.
            while deliveries and (more := source.poll(0.6, what.limit - len(deliveries))):
                deliveries += more
            if automatic and deliveries:
                source.acknowledge(deliveries)
                source.close()  # which waits until the broker has it
                source = None
                for one in deliveries:
                    with event_context(one.headers["id"]):
                        reach(f"{way}.acknowledged")
            list(pool.map(work, deliveries))
            if deliveries and source is not None:
                source.acknowledge(deliveries)
                reach(f"{way}.acknowledged")
    if source is not None:
        source.close()
    engine.dispose()


def _consume_with_inbox(what: Consuming, lab: LabConnection) -> None:
    """As a user writes it. Told to end, it finishes what was begun."""
    consumer = what.with_inbox()

    @consumer.on(AlarmRaised)
    def apply(event: Received[AlarmRaised], session: Session) -> None:
        set_current_event(event.id)
        session.execute(insert(lab_notification).values(consumer=what.name, event_id=event.id))

    lab.on_stop_request(consumer.stop)
    consumer.run()


_MARK: Final = Freeze("consumer.after-handler")

APPLYING: Final = (
    Way(
        id="C0",
        name="no idempotency",
        summary="INSERT the notification, COMMIT, acknowledge.",
        run=partial(_consume, way="c0", handle=notify),
        plans={
            "W4": planned(
                Kill("c0.committed"),
                Outcome.APPLIED_TWICE,
                why="It was applied and not acknowledged, so it is delivered again, and applied again.",
            ),
            "W4r": planned(
                Freeze("c0.received"),
                Outcome.APPLIED_TWICE,
                why="Both deliveries are applied; nothing tells that they are one event.",
            ),
        },
    ),
    Way(
        id="C1",
        name="SELECT exists() first",
        summary="Look for the notification; if there is none INSERT it, COMMIT, acknowledge.",
        run=partial(_consume, way="c1", handle=_notify_once),
        plans={
            "W4": planned(
                Kill("c1.committed"), why="It is delivered again, and the look finds what was committed before."
            ),
            "W4r": planned(
                Freeze("c1.looked"),
                Outcome.APPLIED_TWICE,
                why="Both look before either has committed, and both find nothing.",
            ),
        },
    ),
    Way(
        id="C2",
        name="inbox",
        summary="INSERT the mark (consumer, event) and the notification, COMMIT, acknowledge.",
        run=_consume_with_inbox,
        inbox=True,
        plans={
            "W4": planned(
                Kill("consumer.after-commit"),
                why="It is delivered again, and the mark that was committed with the effect refuses it.",
            ),
            "W4r": planned(
                _MARK,
                why="The second one's mark waits for the first one's transaction, and is refused when it commits.",
            ),
            "W4r on sqlite": planned(
                _MARK, why="SQLite has one writer: the second one waits for the first one's commit, and finds the mark."
            ),
        },
    ),
    Way(
        id="CA",
        name="acknowledged before it is handled",
        summary="The client acknowledges what it has delivered; then INSERT the notification, COMMIT.",
        run=partial(_consume, way="ca", handle=notify, automatic=True),
        plans={
            "W4": planned(
                Kill("ca.acknowledged"),
                Outcome.NOT_APPLIED,
                why="The broker has its acknowledgement and will not deliver it again; nobody has applied it.",
            ),
            "W4r": Impossible("What is acknowledged on delivery is not delivered to a second one."),
        },
    ),
)
