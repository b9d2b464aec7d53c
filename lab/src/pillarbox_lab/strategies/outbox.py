"""Strategies S5, S6 and S6d: the application stores the event in an outbox, and a relay or connector publishes it."""

from __future__ import annotations

from typing import Final

from sqlalchemy import insert
from sqlalchemy.orm import Session

from pillarbox.faultpoints import reach
from pillarbox_lab.alarms import Alarm, lab_alarm
from pillarbox_lab.model import Fail, Freeze, Kill, LoseResponse, Outcome, Plan
from pillarbox_lab.plans import planned
from pillarbox_lab.strategies.strategy import ONE_COMMIT, Shop, Strategy


def _with_outbox(shop: Shop, alarm: Alarm) -> None:
    """Write the alarm and the event in one transaction. The application does not connect to the broker."""
    assert shop.outbox is not None
    with Session(shop.engine) as session, session.begin():
        session.execute(insert(lab_alarm).values(alarm.row))
        shop.outbox.add(session, alarm.event, to=shop.destination)
        reach("s5.added")
    reach("s5.committed")


_SENT_AGAIN: Final = "The relay cannot know and sends again: twice on the wire, once in the inbox."
_RESPONSES_LOST: Final = LoseResponse("relay.after-claim", "broker")

OUTBOX_POLLING: Final = Strategy(
    id="S5",
    name="outbox by polling",
    summary="INSERT alarm and event, COMMIT; a relay sends, and keeps the order of each key.",
    program=_with_outbox,
    needs_relay=True,
    plans={
        "W1": planned(
            Fail("s5.added"),
            why="The event is a row of the same transaction; a relay sees it only once it is committed.",
        ),
        "W2": planned(
            Kill("s5.committed"),
            why="What is to be told was committed with the alarm; the relay needs nothing of the dead process.",
        ),
        "W3": planned(_RESPONSES_LOST, Outcome.DUPLICATE, why=_SENT_AGAIN),
        # RabbitMQ has no offsets, so the relay keeps a key's order by waiting for each confirm before the next send.
        "W3 on rabbitmq": planned(
            _RESPONSES_LOST, Outcome.DUPLICATE, why=f"{_SENT_AGAIN} Of each key only the first was on its way."
        ),
        "W3r": planned(
            Kill("relay.after-confirm"),
            Outcome.DUPLICATE,
            why="What the dead relay knew is gone; the next one sends again: twice on the wire, once in the inbox.",
        ),
        "B1": planned(Kill("s5.added"), why="Alarm and event end with the process, both."),
        "B2": planned(
            LoseResponse("outbox.before-commit", "database"),
            why="The commit stands, whoever knows of it, and the relay reads what stands.",
        ),
        "B3": planned(
            Freeze("relay.after-claim"),
            Outcome.DUPLICATE,
            why="Both relays send, since the first cannot know. Only the second one's settlement counts.",
        ),
        "B4": ONE_COMMIT,
    },
)


_ONLY_COMMITTED: Final = "The log has only what was committed."
_ALL_COMMITTED: Final = "What is committed is in the log, whoever is dead."
_CDC_PLANS: Final[dict[str, Plan]] = {
    "W1": planned(Fail("s5.added"), why=_ONLY_COMMITTED),
    "W2": planned(Kill("s5.committed"), why=_ALL_COMMITTED),
    "B1": planned(Kill("s5.added"), why=_ONLY_COMMITTED),
    "B2": planned(LoseResponse("outbox.before-commit", "database"), why=_ALL_COMMITTED),
    "B4": ONE_COMMIT,
}

OUTBOX_CDC: Final = Strategy(
    id="S6",
    name="outbox from the log",
    summary="INSERT alarm and event, COMMIT; a relay reads the database's log and sends.",
    program=_with_outbox,
    needs_relay=True,
    needs_log=True,
    plans={**OUTBOX_POLLING.plans, **_CDC_PLANS},
)

OUTBOX_DEBEZIUM: Final = Strategy(
    id="S6d",
    name="outbox by Debezium",
    summary="INSERT alarm and event, COMMIT; a connector on Kafka Connect reads the log and sends.",
    program=_with_outbox,
    needs_relay=True,
    needs_log=True,
    plans={
        **_CDC_PLANS,
        "W3": planned(
            LoseResponse("connector.sending", "broker"),
            why="Its producer is idempotent and never gives up: the broker knows the repetition and drops it.",
        ),
        "W3r": planned(
            Kill("connector.confirmed"),
            Outcome.DUPLICATE,
            why="The next worker goes on from the last stored offset, and sends again all that was sent since.",
        ),
        "B3": planned(
            Freeze("connector.confirmed"),
            Outcome.DUPLICATE,
            why="Another worker takes the task from the last stored offset; nothing fences the first when it wakes.",
        ),
    },
)
